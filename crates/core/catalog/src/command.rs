//! The commands of the catalog, and their results.
//!
//! Commands are compare-and-set: each states what it expects, and changes nothing if that is not
//! the case. Messages between peers and log entries have the same form:
//!
//! ```text
//! | version u8 | Request, in postcard's encoding |
//! ```

use crate::state::BootstrapId;
use serde::{Deserialize, Serialize};
use skein_model::access::{AccessRefusal, NewToken, TokenId};
use skein_model::limits::{ATLAS_BYTES_MAX, CONTENT_TYPE_BYTES_MAX, SCHEMA_BYTES_MAX};
use skein_model::{Cohort, HostId, PeerKey, RaftGroupId, StoreId, TxClock, Value};
use std::collections::{BTreeMap, BTreeSet};

/// The version of entries that this build writes and reads.
pub const REQUEST_VERSION: u8 = 4;
/// The maximum key length in the users' store, in bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 512;
/// The maximum value size in the users' store, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 << 10;
/// The maximum total size of all keys, values and media types in the users' store, in bytes.
pub const KEYS_BYTES_MAX: usize = 16 << 20;
/// The maximum number of keys in the users' store.
pub const KEYS_MAX: usize = 1 << 16;
/// The longest encoded request. An atlas of the largest allowed text is shorter in binary.
pub const REQUEST_BYTES_MAX: usize = ATLAS_BYTES_MAX + SCHEMA_BYTES_MAX;

/// A command with an ID. It takes effect once, however often it is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// A random number that the sender chose.
    pub id: u128,
    /// An index of the catalog's log that the sender knew to be committed before it sent this
    /// request for the first time. If the catalog still remembers all requests after that index, it
    /// can tell whether this one was carried out.
    pub after: u64,
    /// Whether the request may be a retry. The rejection of a retry is permanent, so a delayed
    /// earlier copy has no effect either.
    pub again: bool,
    /// The user who requested the change. `None` if the cell initiated it.
    pub by: Option<Requester>,
    /// The command.
    pub command: Command,
}

/// A user that changes the cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requester {
    /// The user's name.
    pub user: String,
    /// When it asked for the change, by the cell's clock.
    pub time: TxClock,
}

/// A change of the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Bootstraps the cell. This is the first command of every catalog, and is rejected afterwards.
    Bootstrap(Bootstrap),
    /// Sets target hosts without changing the number of cohorts; a different number is rejected.
    /// Logs may contain this command, but peers no longer send it.
    PutAtlas {
        /// The cohorts. Only their target hosts are used.
        targets: Vec<Cohort>,
        /// The expected atlas version.
        if_version: Option<u64>,
    },
    /// Replaces the schema. With `if_version`, only while the schema has that version.
    PutSchema {
        /// The whole text.
        text: String,
        /// The expected schema version.
        if_version: Option<u64>,
        /// The cell's current timestamp, recorded when a name is reassigned to another table.
        now: TxClock,
    },
    /// Registers a host's directory. Changes nothing if that is known.
    Join {
        /// The host.
        host: HostId,
        /// Its directory.
        store: StoreId,
    },
    /// An operator declares the host's directory permanently lost. In a cell with certificates, a
    /// host that has never joined is [revoked](Command::Revoke) instead.
    Forget {
        /// The host.
        host: HostId,
    },
    /// The supervisor reports the progress of cohorts. Steps that do not start from the current
    /// state are ignored.
    Advance {
        /// The Raft groups that have been initialised.
        opened: Vec<RaftGroupId>,
        /// Cohorts that reach their next state.
        steps: Vec<Step>,
    },
    /// Writes a key of the users' store.
    PutKey {
        /// The key.
        key: String,
        /// Its new value.
        value: Value,
        /// The condition.
        expect: KeyExpect,
    },
    /// Removes a key of the users' store. Changes nothing if the key is absent and `expect` allows
    /// that.
    DeleteKey {
        /// The key.
        key: String,
        /// The condition.
        expect: KeyExpect,
    },
    /// Sets target cohorts, by the rules of [`skein_model::Atlas::next`], or of a
    /// [resharding](crate::state::resharding) if their number changes. With `if_version`, only
    /// while the atlas has that version.
    PutCohorts {
        /// The cohorts. Only their target hosts are used.
        targets: Vec<Cohort>,
        /// The expected atlas version.
        if_version: Option<u64>,
    },
    /// The supervisor reports progress of a resharding.
    Reshard(ReshardStep),
    /// Changes users or tokens.
    ChangeAccess {
        /// The change.
        change: AccessChange,
        /// The cell's current timestamp.
        now: TxClock,
    },
    /// A member reports the key in its certificate. Changes nothing if that is known.
    Present {
        /// The host.
        host: HostId,
        /// The key.
        key: PeerKey,
    },
    /// Changes the backup metadata.
    Backups(crate::backups::BackupChange),
    /// Changes a replication group.
    Geo {
        /// The group's name.
        group: String,
        /// The change.
        change: crate::geo::state::GeoChange,
    },
    /// Changes the apps.
    Apps(skein_model::apps::AppChange),
    /// Records an operator's forced recovery, before it can lose any write.
    Recover(RecoveryRecord),
    /// The leader of groups that a resharding has replaced reports their committed entries.
    Ended(BTreeMap<RaftGroupId, skein_raft::Lineage>),
    /// Forgets a host and permanently rejects its ID, whichever certificate it presents.
    Revoke(HostId),
}

/// The catalog's record of a forced recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// The directories that can never rejoin the cell, and their hosts.
    pub excluded: BTreeMap<StoreId, HostId>,
    /// The text for the audit trail.
    pub description: String,
}

/// A change of users or tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Replaces the access list. With `if_version`, only while the list has that version.
    PutList {
        /// The whole text.
        text: String,
        /// The expected version of the list.
        if_version: Option<u64>,
    },
    /// Adds a token.
    AddToken {
        /// The token.
        token: NewToken,
        /// The user's rules in the access list, if the user is also new.
        rules: Option<String>,
    },
    /// Revokes all of a user's tokens.
    RevokeUser {
        /// The user's name.
        user: String,
    },
    /// Revokes one token.
    RevokeToken {
        /// Its ID.
        id: TokenId,
    },
    /// Removes the tokens that have expired.
    Expire,
    /// Puts the first administrator into an access list that has never been changed. Otherwise
    /// changes nothing, so that an administrator who was removed does not come back.
    AddFirstAdmin {
        /// The administrator's token.
        token: NewToken,
    },
    /// Assigns a number to a user authenticated by an issuer. Does nothing if the user already has
    /// one.
    NumberUser {
        /// The user's name; see [`Login::user`](skein_model::access::Login::user).
        name: String,
    },
}

/// The initial content of a catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bootstrap {
    /// The ID of the bootstrap.
    pub bootstrap_id: BootstrapId,
    /// The first cohorts, in the state given here.
    pub cohorts: Vec<Cohort>,
    /// The version of the first atlas.
    pub atlas_version: u64,
    /// The version of the first schema.
    pub schema_version: u64,
    /// The schema's text; may be empty.
    pub schema: String,
    /// The known hosts and their directories.
    pub members: BTreeMap<HostId, StoreId>,
    /// Whether the cohorts' Raft groups are already initialised.
    pub opened: bool,
}

/// One cohort reaches its next state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The cohort's group.
    pub group: RaftGroupId,
    /// When the cohort entered the state that it leaves: [`crate::CohortFacts::since`].
    pub since: u64,
    /// The state that it leaves.
    pub from: StepFrom,
}

/// The states that a cohort leaves without an administrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepFrom {
    /// A majority of every cohort knows of the move, so it may begin.
    Issuing,
    /// The replicas are on the target hosts.
    Moving,
}

/// The condition of a change to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyExpect {
    /// No condition.
    Anything,
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The key has a value of this version.
    Version(u64),
}

/// The result of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The new version of what was changed: the atlas, the schema, or the key (0 if it is absent).
    /// For other commands, that of the catalog.
    pub version: u64,
    /// Whether the command changed anything.
    pub changed: bool,
    /// The index of the log entry that decided it.
    pub index: u64,
}

/// The subject of a version conflict.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    /// The atlas.
    Atlas,
    /// The schema.
    Schema,
    /// A key of the users' store.
    Key(String),
    /// The document of a group.
    Group(String),
    /// An app.
    App(String),
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Subject::Atlas => f.write_str("the atlas"),
            Subject::Schema => f.write_str("the schema"),
            Subject::Key(key) => write!(f, "key {key:?}"),
            Subject::Group(name) => write!(f, "group {name}"),
            Subject::App(name) => write!(f, "app {name}"),
        }
    }
}

/// Why a command changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// The expected version is not the current version.
    #[error("{subject} is at version {current}, not {expected}; read it again, then repeat the change")]
    Stale {
        /// The subject.
        subject: Subject,
        /// The current version; 0 for an absent key.
        current: u64,
        /// The version that was expected.
        expected: u64,
    },
    /// The key has a value, and the command requires that it has none.
    #[error("key {key:?} exists already, at version {version}")]
    Exists {
        /// The key.
        key: String,
        /// The version of its value.
        version: u64,
    },
    /// The key has no value, and the command requires one.
    #[error("key {key:?} does not exist")]
    Missing {
        /// The key.
        key: String,
    },
    /// The cell has not been bootstrapped yet.
    #[error("this cell has no atlas yet: PUT /atlas, or start one peer with --solo")]
    NotBootstrapped,
    /// The cell has already been bootstrapped.
    #[error("the cell exists already, with bootstrap ID {bootstrap_id}")]
    AlreadyBootstrapped {
        /// The ID of that bootstrap.
        bootstrap_id: BootstrapId,
    },
    /// The cohorts break a rule of the atlas.
    #[error("{detail}")]
    BadAtlas {
        /// The rule.
        detail: String,
    },
    /// The atlas names hosts that never joined the cell.
    #[error(
        "the cell does not know {}; start each with --hail and the address of a peer of this cell, then repeat the change",
        list(hosts)
    )]
    UnknownHosts {
        /// The hosts.
        hosts: BTreeSet<HostId>,
    },
    /// [`Command::PutAtlas`] would change the number of cohorts.
    #[error(
        "the atlas has {current} cohorts and {submitted} were submitted; this peer runs an older release, which cannot change the number: send the request to another peer"
    )]
    CohortCount {
        /// The current number of cohorts.
        current: usize,
        /// The submitted number.
        submitted: usize,
    },
    /// The schema's text has errors.
    #[error("{detail}")]
    BadSchema {
        /// The errors.
        detail: String,
    },
    /// The host's directory differs from the registered one.
    #[error(
        "host {host} is registered with store {known}, but its directory holds store {joining}: if the old directory is lost, run `skein forget {host}` against any peer, and start the host again; otherwise start it in the old directory"
    )]
    OtherStore {
        /// The host.
        host: HostId,
        /// The known directory.
        known: StoreId,
        /// The directory that the host has now.
        joining: StoreId,
    },
    /// Another host has the same directory.
    #[error(
        "store {store} belongs to host {host} already: a directory cannot be copied to make another peer; run `skein init` in a fresh one"
    )]
    StoreTaken {
        /// The directory.
        store: StoreId,
        /// The host that has it.
        host: HostId,
    },
    /// Without the host, a cohort would have no majority and would lose its rows permanently.
    #[error(
        "cohort {cohort} would have no majority without the directory of host {host}: bring that host back, or move the cohort elsewhere first with PUT /atlas"
    )]
    LastCopies {
        /// The host.
        host: HostId,
        /// The position of a cohort that needs the host.
        cohort: usize,
    },
    /// No step starts from the current state of its cohort.
    #[error("the cohorts have changed since; read the atlas again")]
    NothingToAdvance,
    /// The key is empty or too long.
    #[error("a key has 1 to {KEY_BYTES_MAX} bytes of UTF-8; this one has {bytes}")]
    KeyLength {
        /// Its length.
        bytes: usize,
    },
    /// The value is too long.
    #[error(
        "a value of the catalog has at most {VALUE_BYTES_MAX} bytes; this one has {bytes}; larger ones belong in a table"
    )]
    ValueTooLong {
        /// Its length.
        bytes: usize,
    },
    /// The media type is too long.
    #[error("a media type has at most {CONTENT_TYPE_BYTES_MAX} bytes; this one has {bytes}")]
    ContentTypeTooLong {
        /// Its length.
        bytes: usize,
    },
    /// The users' store is full.
    #[error(
        "the catalog's keys and values would take {bytes} bytes, and at most {KEYS_BYTES_MAX} are allowed; delete some, or use a table"
    )]
    Full {
        /// The size that the store would have.
        bytes: usize,
    },
    /// The users' store has too many keys.
    #[error("the catalog has {KEYS_MAX} keys, and that is the most it holds; delete some, or use a table")]
    TooManyKeys,
    /// The request is too old: the catalog does not remember whether it was carried out. Nothing
    /// was done *now*.
    #[error(
        "the request was first sent when entry {after} was the last known, and requests are remembered since entry {since}"
    )]
    TooOld {
        /// The index in the request.
        after: u64,
        /// Requests after this index are remembered.
        since: u64,
    },
    /// The request was rejected earlier, and the rejection is permanent.
    #[error("this request was refused before")]
    Withdrawn,
    /// Users or tokens cannot be changed in this way.
    #[error(transparent)]
    Access(#[from] AccessRefusal),
    /// The request is too long.
    #[error("the change takes {bytes} bytes, and at most {REQUEST_BYTES_MAX} are allowed")]
    TooLarge {
        /// Its length.
        bytes: usize,
    },
    /// The host was forgotten, and its certificate with it.
    #[error("{}", barred(*host))]
    Barred {
        /// The host.
        host: HostId,
    },
    /// A moving cohort may still count on the host's vote.
    #[error(
        "host {host} may still be a voter of cohort {cohort}, which is moving: forget the host once the atlas is settled (see `skein atlas watch`); if the atlas cannot settle without the host, restart the host, or move the cohort to running hosts with PUT /atlas"
    )]
    MayVote {
        /// The host.
        host: HostId,
        /// The position of that cohort.
        cohort: usize,
    },
    /// A group cannot be changed in this way.
    #[error("{detail}")]
    BadGroup {
        /// The reason and the remedy.
        detail: String,
    },
    /// An app cannot be changed in this way.
    #[error("{detail}")]
    BadApp {
        /// The reason and the remedy.
        detail: String,
    },
    /// A forced recovery has excluded the directory.
    #[error(
        "the directory of host {host} (store {store}) was excluded by `skein recover` and can never rejoin; it may have writes that the cell has lost, so keep it if you need them, and start the host with an empty directory"
    )]
    Excluded {
        /// The host.
        host: HostId,
        /// Its directory.
        store: StoreId,
    },
}

/// The error message for a host whose certificate is barred.
pub(crate) fn barred(host: HostId) -> String {
    format!(
        "the certificate of host {host} is barred, because the host was forgotten or excluded: make a new one with \
         `skein tickets` or `skein cert`, and start the host with an empty directory; if it was revoked, it also \
         needs a new ID (`skein tickets --new-id`)"
    )
}

fn list(hosts: &BTreeSet<HostId>) -> String {
    let words: Vec<String> = hosts.iter().map(|host| format!("host {host}")).collect();
    words.join(", ")
}

/// Why bytes are not a valid request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestFault {
    /// The request was encoded by a different release.
    #[error(
        "the catalog's log holds an entry of version {found}, and this release reads version {REQUEST_VERSION} only; start the release that wrote it"
    )]
    OtherVersion {
        /// The format version found.
        found: u8,
    },
    /// The request cannot be decoded.
    #[error("an entry of the catalog's log is malformed: {0}")]
    Malformed(String),
}

/// Progress of a resharding.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReshardStep {
    /// The catalog version at which this step's phase began.
    pub since: u64,
    /// The Raft groups that have been initialised.
    pub begun: Vec<RaftGroupId>,
    /// Whether a majority of every cohort knows of the resharding.
    pub known: bool,
    /// Slices that their new cohorts have taken over.
    pub opened: Vec<u32>,
    /// The Raft groups that have stopped importing.
    pub dropped: Vec<RaftGroupId>,
}

impl Request {
    /// Encodes the request for the log and for peers.
    ///
    /// # Errors
    ///
    /// [`Refusal::TooLarge`] if the encoded request exceeds the size limit.
    pub fn encode(&self) -> Result<Vec<u8>, Refusal> {
        // Writing to memory does not fail, and all our types have a length that postcard can
        // compute.
        let bytes = postcard::to_extend(self, vec![REQUEST_VERSION]).unwrap_or_default();
        match bytes.len() {
            1..=REQUEST_BYTES_MAX => Ok(bytes),
            bytes => Err(Refusal::TooLarge { bytes }),
        }
    }

    /// Decodes what [`Request::encode`] wrote. Accepts any bytes, and returns an error for invalid
    /// ones.
    pub fn decode(bytes: &[u8]) -> Result<Request, RequestFault> {
        match bytes.split_first() {
            None => Err(RequestFault::Malformed("it is empty".into())),
            Some((&REQUEST_VERSION, body)) => match postcard::take_from_bytes(body) {
                Ok((request, [])) => Ok(request),
                Ok((_, rest)) => Err(RequestFault::Malformed(format!("{} bytes follow it", rest.len()))),
                Err(error) => Err(RequestFault::Malformed(error.to_string())),
            },
            Some((&found, _)) => Err(RequestFault::OtherVersion { found }),
        }
    }
}
