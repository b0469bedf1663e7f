//! The cell's metadata, which every peer has: the atlas, the schema and the members.

pub mod additions;
pub mod peer_keys;
pub mod resharding;
pub mod table_ids;
pub mod table_names;
pub mod upgrade;

use crate::backups::BackupState;
use crate::geo::state::{Admission, GeoState};
use crate::geo::watermarks::Home;
use crate::state::additions::{Additions, Head};
use crate::state::peer_keys::PeerKeys;
use crate::state::resharding::Resharding;
use crate::state::table_ids::TableIds;
use crate::state::table_names::TableNames;
use crate::state::upgrade::VersionRecord;
use serde::{Deserialize, Serialize};
use skein_model::access::AccessState;
use skein_model::apps::AppState;
use skein_model::{Atlas, CellVersion, Cohort, HostId, RaftGroupId, Schema, SiteId, StoreId};
use skein_raft::{Lineage, ReplicaAddr};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// The maximum number of voters in the catalog's group. More would make every change slower but no
/// safer.
pub const CATALOG_HOSTS_MAX: usize = 5;

/// A random number that identifies a bootstrap. Peers with different bootstrap IDs belong to
/// different databases, even if their cell IDs match.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BootstrapId(pub u64);

impl fmt::Display for BootstrapId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for BootstrapId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Founding({self})")
    }
}

/// Cohort metadata that the catalog stores in addition to the atlas entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CohortFacts {
    /// The cohort's Raft group.
    pub group: RaftGroupId,
    /// The catalog version at which the cohort entered its current state. Reports from peers with
    /// an older catalog do not apply to this state.
    pub since: u64,
    /// The replicas that initialise the group and form its first membership.
    pub founders: BTreeMap<HostId, StoreId>,
    /// Whether the Raft group has been initialised. A group must never be initialised twice, even
    /// if its data is lost from a disk.
    pub opened: bool,
    /// Hosts that may still be voters even though they are no longer in the atlas, left over from
    /// moves cancelled since the cohort last settled. They cannot be forgotten until the cohort
    /// settles again.
    pub lingering_voters: BTreeSet<HostId>,
}

/// A Raft group that exists or is about to be initialised.
#[derive(Debug, Clone)]
pub struct KnownGroup<'a> {
    /// The Raft group ID.
    pub group: RaftGroupId,
    /// The hosts that hold the group's replicas.
    pub hosts: BTreeSet<HostId>,
    /// The group's initial members.
    pub founders: &'a BTreeMap<HostId, StoreId>,
    /// Whether the group has been initialised.
    pub begun: bool,
}

/// One version of the catalog, excluding user keys. The default value represents a peer that has
/// not received a catalog yet.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Body", into = "Body")]
pub struct CatalogState {
    /// The formats that the cell uses.
    pub cell_version: VersionRecord,
    /// The cell's bootstrap ID. `None` until the cell is bootstrapped.
    pub bootstrap_id: Option<BootstrapId>,
    /// The log index of the last change; 0 before the bootstrap.
    pub version: u64,
    /// The current atlas.
    pub atlas: Arc<Atlas>,
    /// The metadata of each cohort, in atlas order.
    pub cohorts: Vec<CohortFacts>,
    /// The number of cohorts that the administrator last asked for.
    pub cohorts_wanted: u32,
    /// The next unused group ID.
    pub next_group: RaftGroupId,
    /// The number of schema changes so far.
    pub schema_version: u64,
    /// The current schema.
    pub schema: Arc<Schema>,
    /// The users, their permissions and their tokens.
    pub access: Arc<AccessState>,
    /// The IDs of all current and former tables in the schema.
    pub table_ids: TableIds,
    /// The history of table name reassignments.
    pub table_names: Arc<TableNames>,
    /// The peers that have joined, with their registered directories.
    pub members: BTreeMap<HostId, StoreId>,
    /// The certificate keys of members and forgotten hosts.
    pub peer_keys: PeerKeys,
    /// The directories that a forced recovery has excluded, and their hosts. They can never rejoin.
    pub excluded: BTreeMap<StoreId, HostId>,
    /// The version at which the catalog's Raft group last underwent forced recovery; 0 if never.
    pub forced_at: u64,
    /// The version that recorded the last forced recovery of any Raft group; 0 if there was none.
    pub recovered_at: u64,
    /// The Raft groups replaced by recent reshardings, each with the lineage of its committed
    /// entries once its leader has reported it. Replicas are checked against this lineage before
    /// removal.
    pub ended: BTreeMap<RaftGroupId, Option<Lineage>>,
    /// The resharding in progress.
    pub resharding: Option<Resharding>,
    /// The queued target cohorts, which are applied once the current change is complete.
    pub then: Option<Vec<Cohort>>,
    /// The log index at which the mapping of rows to cohorts last changed; 0 if it has never
    /// changed. See [`Begin::division`](skein_cohort::two_phase::Begin::division).
    pub division: u64,
    /// The backup schedule, and the history retained for backups.
    pub backups: BackupState,
    /// The replication groups that this cell belongs to.
    pub geo: GeoState,
    /// The apps.
    pub apps: Arc<AppState>,
    /// The parts that cell version 0.10 adds.
    pub additions: Arc<Additions>,
}

impl Default for CatalogState {
    fn default() -> CatalogState {
        CatalogState {
            cell_version: VersionRecord::default(),
            bootstrap_id: None,
            version: 0,
            atlas: Arc::new(Atlas::empty()),
            cohorts: Vec::new(),
            cohorts_wanted: 1,
            next_group: RaftGroupId::FIRST,
            schema_version: 0,
            schema: Arc::new(Schema::default()),
            access: Arc::default(),
            table_ids: TableIds::default(),
            table_names: Arc::default(),
            members: BTreeMap::new(),
            peer_keys: PeerKeys::default(),
            excluded: BTreeMap::new(),
            forced_at: 0,
            recovered_at: 0,
            ended: BTreeMap::new(),
            resharding: None,
            then: None,
            division: 0,
            backups: BackupState::default(),
            geo: GeoState::default(),
            apps: Arc::default(),
            additions: Arc::default(),
        }
    }
}

impl fmt::Debug for CatalogState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CatalogState")
            .field("founding", &self.bootstrap_id)
            .field("version", &self.version)
            .field("atlas", &self.atlas)
            .field("cohorts", &self.cohorts)
            .field("schema_version", &self.schema_version)
            .field("members", &self.members)
            .field("resharding", &self.resharding)
            .field("then", &self.then)
            .field("division", &self.division)
            .finish_non_exhaustive()
    }
}

impl CatalogState {
    /// This cell's current site.
    pub fn site(&self) -> SiteId {
        self.bootstrap_id.map_or(SiteId::UNKNOWN, |id| SiteId(id.0))
    }

    /// A value that changes whenever acknowledged writes may have been undone, by a restore or a
    /// forced recovery.
    pub fn timeline(&self) -> (u64, u64) {
        (self.site().0, self.recovered_at)
    }

    /// Whether the cell has been restored from a backup, or has had a forced recovery.
    pub fn has_changed_timeline(&self) -> bool {
        self.backups.restored.is_some() || self.recovered_at != 0
    }

    /// This cell's current and former sites.
    pub fn home(&self) -> Home {
        // Extract the original cell's site ID from the cell name in the backup, which ends with
        // that cell's bootstrap ID.
        let former = self.backups.restored.as_ref().and_then(|restored| {
            let site = u64::from_str_radix(restored.from.rsplit('-').next()?, 16).ok()?;
            Some((SiteId(site), restored.at))
        });
        Home { site: self.site(), former }
    }

    /// Decides whether the cell's replication groups admit a transaction, and sets the fences and
    /// origins of its operations.
    #[inline]
    pub fn admit(&self, tx: &mut skein_model::Transaction) -> Admission {
        let has_groups = self.geo.version != 0 || !self.geo.former.is_empty();
        if has_groups {
            self.geo.admit_transaction(self.site(), &self.schema, tx)
        } else {
            Admission::Allowed
        }
    }

    /// The parts of an admitted operation, if it has to be divided. See [`GeoState::split`].
    #[inline]
    pub fn split(&self, op: &skein_model::RowOp) -> Option<Vec<skein_model::RowOp>> {
        self.geo.split(op)
    }

    /// Increases whenever a request that was checked against the previous catalog may no longer be
    /// permitted, or may name another table.
    pub fn authority_version(&self) -> u64 {
        self.access.version() + self.additions.name_takeovers
    }

    /// Whether the formats and commands of a cell version may be used.
    pub fn has(&self, version: CellVersion) -> bool {
        version <= self.cell_version.active
    }

    /// Whether the cell has been bootstrapped.
    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrap_id.is_some()
    }

    /// The replica on a host. `None` if the host has not joined or was forgotten.
    pub fn replica(&self, host: HostId) -> Option<ReplicaAddr> {
        self.members.get(&host).map(|store| ReplicaAddr { store: *store, host })
    }

    /// The hosts that were excluded by a forced recovery and have not since rejoined with a new
    /// directory. The atlas may still list them.
    pub fn excluded_hosts(&self) -> BTreeSet<HostId> {
        self.excluded.values().copied().filter(|host| !self.members.contains_key(host)).collect()
    }

    /// Whether a forced recovery has excluded this directory. `version` is the directory's catalog
    /// version. If the recovery reverted the catalog to an older state, directories that joined
    /// after that state cannot be listed explicitly, so any unregistered directory whose catalog
    /// predates the recovery also counts as excluded.
    pub(crate) fn excludes(&self, host: HostId, store: StoreId, version: u64) -> bool {
        let is_unknown = self.members.get(&host) != Some(&store);
        self.excluded.contains_key(&store) || is_unknown && (1..self.forced_at).contains(&version)
    }

    /// Whether a cohort's Raft group once existed but has since been retired. Group IDs are never
    /// reused.
    pub fn has_ended(&self, group: RaftGroupId) -> bool {
        (RaftGroupId::FIRST..self.next_group).contains(&group)
            && self.known_groups().all(|it| it.group != group)
    }

    /// The replicas on these hosts. Hosts without a known directory are left out.
    pub fn replicas<'a>(&self, hosts: impl IntoIterator<Item = &'a HostId>) -> BTreeSet<ReplicaAddr> {
        hosts.into_iter().filter_map(|host| self.replica(*host)).collect()
    }

    /// The desired replicas for the cohort at `position`. They are on the target hosts while the
    /// cohort is in the moving state, and on the origin hosts while it is in the issuing state.
    /// Empty if the position is out of range.
    pub fn wanted_replicas(&self, position: usize) -> BTreeSet<ReplicaAddr> {
        self.atlas.cohorts.get(position).map_or_else(BTreeSet::new, |cohort| self.replicas(wanted(cohort)))
    }

    /// All cohort Raft groups, including those created by a resharding.
    pub fn known_groups(&self) -> impl Iterator<Item = KnownGroup<'_>> {
        let old = self.atlas.cohorts.iter().zip(&self.cohorts).map(|(cohort, facts)| KnownGroup {
            group: facts.group,
            hosts: cohort.hosts().collect(),
            founders: &facts.founders,
            begun: facts.opened,
        });
        let new = self.resharding.iter().flat_map(|change| &change.cohorts).map(|it| KnownGroup {
            group: it.group,
            hosts: it.hosts.clone(),
            founders: &it.founders,
            begun: it.begun,
        });
        old.chain(new)
    }

    /// All hosts that may lead a cohort. After a move is retargeted, a host that is no longer in
    /// the atlas may still vote and lead.
    pub fn hosts_that_may_lead(&self) -> BTreeSet<HostId> {
        let lingering = self.cohorts.iter().flat_map(|facts| &facts.lingering_voters);
        self.known_groups().flat_map(|known| known.hosts).chain(lingering.copied()).collect()
    }

    /// The initialised Raft groups, including the catalog's, with their hosts.
    pub fn begun_groups(&self) -> Vec<(RaftGroupId, BTreeSet<HostId>)> {
        let groups = self.known_groups().filter(|known| known.begun).map(|known| (known.group, known.hosts));
        let catalog = self.is_bootstrapped().then(|| (RaftGroupId::CATALOG, self.catalog_hosts()));
        groups.chain(catalog).collect()
    }

    /// The name of a group in alerts.
    pub fn group_name(&self, group: RaftGroupId) -> String {
        match self.position(group) {
            _ if group == RaftGroupId::CATALOG => "catalog".to_owned(),
            Some(position) => format!("cohort {position}"),
            None if self.new_cohort(group).is_some() => format!("new cohort of group {group}"),
            None => format!("former cohort of group {group}"),
        }
    }

    /// The position of the group's cohort in the atlas. `None` for the catalog's group and for
    /// groups that have ended.
    pub fn position(&self, group: RaftGroupId) -> Option<usize> {
        self.cohorts.iter().position(|cohort| cohort.group == group)
    }

    /// The hosts that should replicate the catalog: the first N hosts in cohort 0, where N is odd
    /// and at most [`CATALOG_HOSTS_MAX`]. Empty before the bootstrap.
    pub fn catalog_hosts(&self) -> BTreeSet<HostId> {
        catalog_hosts(&self.atlas)
    }

    /// The desired catalog replicas.
    pub fn catalog_replicas(&self) -> BTreeSet<ReplicaAddr> {
        self.replicas(&self.catalog_hosts())
    }

    /// Validates the invariants of a state read from disk or received from another peer.
    pub fn check(&self) -> Result<(), StateFault> {
        if self.bootstrap_id.is_some() != (0 < self.version) {
            return Err(StateFault("bootstrap ID and version contradict each other"));
        }
        if self.atlas.is_empty() {
            let blank = self.atlas.version == 0
                && self.atlas.cohorts.len() == 1
                && self.cohorts.is_empty()
                && self.resharding.is_none()
                && self.then.is_none();
            return if blank { Ok(()) } else { Err(StateFault("an empty atlas has cohorts")) };
        }
        if self.bootstrap_id.is_none() || self.atlas.version == 0 {
            return Err(StateFault("there is an atlas but no bootstrap ID"));
        }
        if !self.atlas.cohorts.len().is_power_of_two() || self.atlas.cohorts.len() != self.cohorts.len() {
            return Err(StateFault("invalid number of cohorts"));
        }
        if self.atlas.cohorts.iter().any(|cohort| cohort.check().is_err()) {
            return Err(StateFault("invalid cohort in the atlas"));
        }
        let groups: BTreeSet<RaftGroupId> = self.cohorts.iter().map(|cohort| cohort.group).collect();
        let in_range = |group: &RaftGroupId| RaftGroupId::FIRST <= *group && *group < self.next_group;
        if groups.len() != self.cohorts.len() || !groups.iter().all(in_range) {
            return Err(StateFault("invalid Raft group IDs for the cohorts"));
        }
        if self.cohorts.iter().any(|cohort| self.version < cohort.since || cohort.founders.is_empty()) {
            return Err(StateFault("invalid cohort metadata"));
        }
        if self.version < self.division {
            return Err(StateFault("invalid partitioning of the rows"));
        }
        let settled = self.atlas.cohorts.iter().map(Cohort::is_settled);
        if settled.zip(&self.cohorts).any(|(settled, facts)| settled && !facts.lingering_voters.is_empty()) {
            return Err(StateFault("a settled cohort has lingering voters"));
        }
        let stores: BTreeSet<&StoreId> = self.members.values().collect();
        if stores.len() != self.members.len() {
            return Err(StateFault("two members have the same store"));
        }
        match &self.resharding {
            Some(change) => resharding::check(self, change),
            None => Ok(()),
        }
    }
}

/// The hosts that should replicate the catalog for the given atlas; see
/// [`CatalogState::catalog_hosts`].
pub fn catalog_hosts(atlas: &Atlas) -> BTreeSet<HostId> {
    atlas.cohorts.first().map_or_else(BTreeSet::new, |cohort| kept_by(wanted(cohort)))
}

/// The subset of cohort 0's hosts that replicate the catalog.
pub(crate) fn kept_by(hosts: &BTreeSet<HostId>) -> BTreeSet<HostId> {
    hosts.iter().copied().take(CATALOG_HOSTS_MAX).collect()
}

/// Whether the hosts in `left` form a majority of `voters`.
pub fn decide(voters: &BTreeSet<HostId>, left: &BTreeSet<HostId>) -> bool {
    voters.len() < 2 * voters.intersection(left).count()
}

/// The hosts that should hold a cohort's rows now: the origin until the move has begun, then the
/// target.
pub fn wanted(cohort: &Cohort) -> &BTreeSet<HostId> {
    match cohort {
        Cohort::Moving { target, .. } => target,
        Cohort::Empty | Cohort::Settled { .. } | Cohort::Issuing { .. } | Cohort::Returning { .. } => {
            cohort.origin()
        }
    }
}

/// A catalog read from disk or received from another peer is inconsistent, and was ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the catalog is inconsistent: {0}")]
pub struct StateFault(pub &'static str);

/// The serialised form, with full copies of the data that is shared or parsed in memory.
#[derive(Serialize, Deserialize)]
struct Body {
    cell_version: Head,
    bootstrap_id: Option<BootstrapId>,
    version: u64,
    atlas: Arc<Atlas>,
    cohorts: Vec<CohortFacts>,
    cohorts_wanted: u32,
    next_group: RaftGroupId,
    schema_version: u64,
    schema: String,
    access: Arc<AccessState>,
    table_ids: TableIds,
    table_names: Arc<TableNames>,
    members: BTreeMap<HostId, StoreId>,
    peer_keys: PeerKeys,
    excluded: BTreeMap<StoreId, HostId>,
    forced_at: u64,
    recovered_at: u64,
    ended: BTreeMap<RaftGroupId, Option<Lineage>>,
    resharding: Option<Resharding>,
    then: Option<Vec<Cohort>>,
    division: u64,
    backups: BackupState,
    geo: GeoState,
    apps: Arc<AppState>,
}

impl From<CatalogState> for Body {
    fn from(state: CatalogState) -> Body {
        Body {
            cell_version: Head { version: state.cell_version, additions: state.additions },
            bootstrap_id: state.bootstrap_id,
            version: state.version,
            atlas: state.atlas,
            cohorts: state.cohorts,
            cohorts_wanted: state.cohorts_wanted,
            next_group: state.next_group,
            schema_version: state.schema_version,
            schema: state.schema.text().to_owned(),
            access: state.access,
            table_ids: state.table_ids,
            table_names: state.table_names,
            members: state.members,
            peer_keys: state.peer_keys,
            excluded: state.excluded,
            forced_at: state.forced_at,
            recovered_at: state.recovered_at,
            ended: state.ended,
            resharding: state.resharding,
            then: state.then,
            division: state.division,
            backups: state.backups,
            geo: state.geo,
            apps: state.apps,
        }
    }
}

impl TryFrom<Body> for CatalogState {
    type Error = StateFault;

    fn try_from(body: Body) -> Result<CatalogState, StateFault> {
        let schema = Schema::parse(&body.schema).map_err(|_| StateFault("the schema cannot be read"))?;
        let state = CatalogState {
            cell_version: body.cell_version.version,
            additions: body.cell_version.additions,
            bootstrap_id: body.bootstrap_id,
            version: body.version,
            atlas: body.atlas,
            cohorts: body.cohorts,
            cohorts_wanted: body.cohorts_wanted,
            next_group: body.next_group,
            schema_version: body.schema_version,
            schema: Arc::new(schema),
            access: body.access,
            table_ids: body.table_ids,
            table_names: body.table_names,
            members: body.members,
            peer_keys: body.peer_keys,
            excluded: body.excluded,
            forced_at: body.forced_at,
            recovered_at: body.recovered_at,
            ended: body.ended,
            resharding: body.resharding,
            then: body.then,
            division: body.division,
            backups: body.backups,
            geo: body.geo,
            apps: body.apps,
        };
        state.check()?;
        Ok(state)
    }
}
