//! Lists, attaches and drains the drives of this peer.

use crate::cell::Admin;
use crate::peer::drives::Drive;
use crate::peer::state::PeerState;
use crate::rules::drives::{
    DriveChange, DriveChangeError, DriveEntry, DriveState, DriveStatus, Geometry, PRIMARY,
};
use futures_util::future::BoxFuture;
use skein_api::alerts::AlertKind;
use skein_cohort::SpaceUse;
use skein_model::RaftGroupId;
use skein_storage::blocking;
use skein_storage::drives::{Drives, absolute};
use skein_storage::rows::Rows;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of drives per peer.
const DRIVES_MAX: usize = 64;
/// The timeout for measuring a drive's stores when listing drives.
const MEASURED_WITHIN: Duration = Duration::from_secs(1);
/// The timeout for truncating a cohort's log during a restore.
const PURGED_WITHIN: Duration = Duration::from_secs(30);

/// A validated change to the drives.
#[derive(Default)]
struct DrivePlan {
    /// The new drives, with their free bytes.
    new: Vec<(DriveEntry, u64)>,
    /// The draining drives that will be kept in use.
    kept: BTreeMap<u64, Option<Geometry>>,
    drained: BTreeSet<u64>,
}

impl Admin {
    /// Returns the data directory, so that a restore can replace the stores after the peer shuts
    /// down.
    pub fn directory(&self) -> Arc<dyn Drives> {
        self.peer.drives.clone()
    }

    /// Checkpoints all cohorts in a single-peer cell, and returns their stores in atlas order.
    pub async fn checkpoint_stores(&self) -> Result<Vec<(RaftGroupId, Rows)>, String> {
        let mut stores = Vec::new();
        for group in self.peer.catalog_state().cohorts.iter().map(|facts| facts.group) {
            let cohort = self.peer.groups.get(group).ok_or("a cohort did not start")?;
            // The log must be truncated. Otherwise, a replica that joins later would replay the log
            // instead of receiving a snapshot of the rows. A checkpoint skips the truncation if it
            // coincides with the application of an entry.
            let deadline = Instant::now() + PURGED_WITHIN;
            loop {
                cohort.checkpoint().await.map_err(|error| error.to_string())?;
                if self.peer.log.group(group.0).state().purged.is_some() {
                    break;
                }
                if deadline <= Instant::now() {
                    return Err("the log of a cohort was not purged".to_owned());
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            stores.push((group, cohort.rows()));
        }
        Ok(stores)
    }

    /// Lists this peer's drives: the data directory first, then the others sorted by path.
    pub fn drives(&self) -> BoxFuture<'_, Vec<DriveStatus>> {
        Box::pin(async move {
            let set = &self.peer.drive_set;
            let mut entries = set.table().drives.clone();
            // A detached drive is listed until its files are closed and deleted.
            for drive in set.working() {
                let leaving =
                    DriveEntry { path: drive.path.clone(), draining: true, ..DriveEntry::default() };
                entries.entry(drive.id).or_insert(leaving);
            }
            let drives = entries.iter().map(|(id, entry)| self.peer.drive_status(*id, entry));
            let mut drives = futures_util::future::join_all(drives).await;
            drives.sort_by_key(|drive| (!drive.primary, drive.path.clone()));
            drives
        })
    }

    /// The validation errors that [`Admin::change_drives`] would report for a change.
    pub fn check_drive_change(&self, change: DriveChange) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let peer = self.peer.clone();
            blocking(move || peer.plan_drives(&change).err()).await.ok().flatten().unwrap_or_default()
        })
    }

    /// Durably applies a drive change. Attached drives are usable as soon as this call returns.
    /// Replicas move in the background, and resume moving after a restart.
    pub fn change_drives(&self, change: DriveChange) -> BoxFuture<'_, Result<(), DriveChangeError>> {
        Box::pin(async move {
            let peer = self.peer.clone();
            // Run in a separate task, so that the lock stays held if the caller is cancelled.
            let changed = tokio::spawn(async move {
                let set = peer.drive_set.clone();
                let _alone = set.drive_changes.lock().await;
                blocking(move || peer.change_drives(&change)).await
            });
            let changed = changed.await.map_err(|error| DriveChangeError::Disk(error.to_string()))?;
            changed.map_err(|error| DriveChangeError::Disk(error.to_string()))?
        })
    }
}

impl PeerState {
    async fn drive_status(&self, id: u64, entry: &DriveEntry) -> DriveStatus {
        let (set, open) = (&self.drive_set, self.replicas_on(id));
        let (table, geometry) = (set.table(), set.geometry(id));
        let failed: Vec<_> =
            self.groups.failed().keys().copied().filter(|it| table.drive_of(*it) == id).collect();
        let replicas = if id == PRIMARY { open.len() + failed.len() } else { table.groups_on(id).len() };
        let leads = open.iter().filter(|(_, cohort)| cohort.leader().borrow().leading).count();
        let rows =
            tokio::time::timeout(MEASURED_WITHIN, blocking(move || PeerState::rows_bytes(&open))).await;
        let rows = rows.ok().and_then(Result::ok).unwrap_or(0);
        let drive = match self.log.health() {
            Err(error) if id == PRIMARY => Err(error.to_string()),
            _ => set.get(id),
        };
        let log = drive.as_ref().map_or(0, |drive| drive.log.stats().bytes_on_disk);
        let live = drive.as_ref().map_or(0, |drive| drive.log.stats().live_bytes);
        let path = entry.path.display().to_string();
        let subject = format!("{path} on {}", self.me().host);
        let stuck = self
            .alerts
            .list()
            .into_iter()
            .find(|it| it.kind == AlertKind::DriveStuck && it.subject == subject);
        DriveStatus {
            path,
            geometry,
            allocated: geometry.segments(live) + geometry.segments(rows),
            draining: entry.draining,
            primary: id == PRIMARY,
            state: match &drive {
                Err(_) => DriveState::Failed,
                Ok(_) if entry.draining && id == PRIMARY && replicas == 0 => DriveState::Drained,
                Ok(_) if entry.draining => DriveState::Draining,
                Ok(drive) if drive.space.check(SpaceUse::NewData).is_err() => DriveState::Full,
                Ok(_) => DriveState::Ready,
            },
            used_bytes: log + rows,
            free_bytes: drive.as_ref().ok().and_then(|drive| drive.space.free_bytes()).unwrap_or(0),
            replicas,
            leads,
            trouble: drive
                .err()
                .or(stuck.map(|it| it.detail))
                .or_else(|| self.groups.failure(*failed.first()?)),
        }
    }

    /// Validates a change, and returns all errors found. Performs blocking I/O.
    fn plan_drives(&self, change: &DriveChange) -> Result<DrivePlan, Vec<String>> {
        let (set, table) = (&self.drive_set, self.drive_set.table());
        let find = |path: &Path| table.drives.iter().find(|(_, it)| it.path == path).map(|(id, _)| *id);
        let (mut plan, mut errors, mut seen) = (DrivePlan::default(), Vec::new(), BTreeSet::new());
        for (given, geometry) in &change.attach {
            let path = absolute(given);
            let others = table.drives.values().chain(plan.new.iter().map(|(entry, _)| entry));
            let mut others = others.map(|it| &it.path);
            let checked = match find(&path) {
                _ if !seen.insert(path.clone()) => Err(format!("Already attaching: {given:?}")),
                Some(id) if table.is_draining(id) => {
                    plan.kept.insert(id, geometry.filter(|_| id != PRIMARY));
                    continue;
                }
                Some(_) => Err(format!("Already attached: {given:?}")),
                None => match others.find(|it| it.starts_with(&path) || path.starts_with(it)) {
                    _ if path.components().any(|it| it == Component::ParentDir) => {
                        Err("the path contains `..`".into())
                    }
                    _ if DRIVES_MAX <= table.drives.len() + plan.new.len() => {
                        Err(format!("a peer can have at most {DRIVES_MAX} drives"))
                    }
                    Some(other) => Err(format!("it overlaps the drive {}", other.display())),
                    None => set.check_new(&path),
                }
                .map_err(|why| format!("Cannot open: {given:?}: {why}")),
            };
            match checked {
                Ok(free) => {
                    let free = geometry.map_or(free, |it| it.disk_bytes.min(free));
                    plan.new.push((DriveEntry { path, geometry: *geometry, ..DriveEntry::default() }, free));
                }
                Err(error) => errors.push(error),
            }
        }
        for given in &change.drain {
            match find(&absolute(given)) {
                None => errors.push(format!("Not attached: {given:?}")),
                Some(id) if table.is_draining(id) || !plan.drained.insert(id) => {
                    errors.push(format!("Already draining: {given:?}"));
                }
                Some(_) => {}
            }
        }
        if errors.is_empty() { Ok(plan) } else { Err(errors) }
    }

    /// Checks that every replica on a draining drive can be moved to another drive. Performs
    /// blocking I/O.
    fn check_places(&self, plan: &DrivePlan) -> Result<(), String> {
        let (set, table, state) = (&self.drive_set, self.drive_set.table(), self.catalog_state());
        let mut given_up =
            set.stranded().into_iter().filter(|it| plan.drained.contains(&table.drive_of(*it)));
        if let Some(group) = given_up.find(|it| state.position(*it).is_some() && self.others(*it).is_empty())
        {
            let name = state.group_name(group);
            return Err(format!(
                "The failed drive has the only copy of {name}; reconnect the drive, or restore a backup"
            ));
        }
        let drains = |id| plan.drained.contains(&id) || table.is_draining(id) && !plan.kept.contains_key(&id);
        let (leaving, staying): (Vec<_>, Vec<_>) = set.working().into_iter().partition(|it| drains(it.id));
        let free = staying.iter().map(|drive| drive.space.free_bytes().unwrap_or(u64::MAX));
        let free = free.chain(plan.new.iter().map(|(_, free)| *free));
        let room =
            free.map(|it| it.saturating_sub(self.options.disk_reserve_bytes)).reduce(u64::saturating_add);
        let needed: u64 =
            leaving.iter().map(|drive| PeerState::rows_bytes(&self.replicas_on(drive.id))).sum();
        match room {
            None => Err("No working drive would be left; attach another drive first".to_owned()),
            Some(room) if room < needed => Err(format!(
                "The other drives need {} more bytes of free space; attach another drive first",
                needed - room
            )),
            Some(_) => Ok(()),
        }
    }

    /// See [`Admin::change_drives`]. Performs blocking I/O.
    fn change_drives(&self, change: &DriveChange) -> Result<(), DriveChangeError> {
        let set = &self.drive_set;
        let plan = self.plan_drives(change).map_err(DriveChangeError::Invalid)?;
        if !plan.drained.is_empty() {
            self.check_places(&plan).map_err(DriveChangeError::NoPlace)?;
        }
        let mut created: Vec<Arc<Drive>> = Vec::new();
        for (DriveEntry { path, .. }, free) in &plan.new {
            match set.create(path, self.random_u64()) {
                Ok(drive) => {
                    drive.space.look_within(*free);
                    created.push(drive);
                }
                Err(why) => {
                    for drive in created {
                        drive.log.close();
                        set.erase(&drive.path, drive.id);
                    }
                    return Err(DriveChangeError::Invalid(vec![format!("Cannot open: {path:?}: {why}")]));
                }
            }
        }
        let changed = set.change(|table| {
            for (id, entry) in &mut table.drives {
                entry.draining |= plan.drained.contains(id);
                if let Some(geometry) = plan.kept.get(id) {
                    (entry.draining, entry.geometry) = (false, geometry.or(entry.geometry));
                }
            }
            table.drives.extend(created.iter().zip(plan.new).map(|(drive, (entry, _))| (drive.id, entry)));
            table.rebalancing |= change.rebalance;
        });
        changed.map_err(DriveChangeError::Disk)?;
        created.into_iter().for_each(|drive| set.add(drive));
        tracing::info!(attach = ?change.attach, drain = ?change.drain, change.rebalance, "changed the \
             drive configuration");
        Ok(())
    }
}
