//! Rollback detection: uses random nonces (marks) to detect that this peer's data directory was
//! replaced by an older copy.
//!
//! A peer writes a numbered random mark to its directory at each startup, and every few seconds
//! while it is connected to other peers. Those peers remember the latest mark and send it back in
//! each handshake. If the directory does not contain that mark, it is an older copy, such as a
//! restored backup or machine snapshot. Its replicas may be missing entries that they acknowledged,
//! so they must not vote until they are rebuilt.
//!
//! A rollback goes undetected if no running peer knows a later mark. The rolled-back peer may then
//! form a majority with stale replicas. If a replica that has the lost entries returns later, it
//! detects the divergence, stops, and preserves its data (see `skein_raft::Lineage`).

use crate::rules::wire::{self};
use serde::{Deserialize, Serialize};
use skein_api::recovery::ReplicaCondition;
use skein_model::{HostId, RaftGroupId, StoreId, locked};
use skein_storage::blocking;
use skein_storage::disk::Disk;
use skein_storage::small_file::{self, FileError, Kind};
use skein_transport::Mark;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

pub(super) const NAME: &str = "marks";
pub(super) const KIND: Kind = Kind { name: "skein-marks", format: 2, bytes_max: 1 << 20 };
/// The number of this peer's marks to keep. If another peer knows an older mark, the directory
/// cannot be checked and is assumed to be current.
const OWN_MAX: usize = 256;
/// The maximum number of peers whose marks are kept.
const OTHERS_MAX: usize = 4096;
/// The lost history may have included marks that no running peer knows, so numbering resumes this
/// far beyond the known marks.
const GAP: u64 = 1 << 32;

/// A sentinel bound greater than every group ID.
const ALL_GROUPS: u64 = u64::MAX;

/// Why a replica must not vote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Distrust {
    pub(crate) condition: ReplicaCondition,
    /// An explanation for the operator.
    pub(crate) why: String,
}

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedMarks {
    /// The number of this peer's newest mark; 0 for none.
    last: u64,
    /// This peer's most recent marks, oldest first.
    own: VecDeque<u64>,
    /// Marks up to this number may be missing because of a rollback that has already been handled.
    settled: u64,
    /// The latest mark of each peer: directory, number and ID.
    others: BTreeMap<HostId, (StoreId, u64, u64)>,
    /// The replicas that must not vote.
    lost: BTreeMap<RaftGroupId, Distrust>,
    /// The directory may have silently lost replicas of groups with IDs below this bound. Set to
    /// [`ALL_GROUPS`] from when a rollback is detected until the newest catalog is known.
    forgotten_below: u64,
}

impl SavedMarks {
    /// Whether the directory on `disk` predates these marks. Performs blocking I/O.
    pub(crate) fn is_ahead_of(&self, disk: &dyn Disk) -> bool {
        let body = small_file::read(disk, NAME, KIND).ok().flatten();
        let there = body.and_then(|it| wire::decode::<SavedMarks>("marks", &it).ok());
        there.is_none_or(|it| it.last < self.last)
    }

    /// Replaces the marks file. Performs blocking I/O.
    pub(crate) fn write(&self, disk: &dyn Disk) -> Result<(), FileError> {
        let body = wire::encode(self)
            .map_err(|error| FileError::Damaged { file: disk.describe(NAME), detail: error.to_string() })?;
        small_file::replace(disk, NAME, KIND, &body)?;
        // Verify that the directory has not been replaced. If it had been, the mark would be
        // missing at the next startup.
        match disk.open(NAME).and_then(|file| file.is_in_place()) {
            Ok(true) => Ok(()),
            Ok(false) => Err(failed(disk, "write", io::Error::other("the directory was replaced"))),
            Err(error) => Err(failed(disk, "write", error)),
        }
    }

    fn draw(&mut self, id: u64) {
        self.last += 1;
        self.own.push_back(id);
        if OWN_MAX < self.own.len() {
            self.own.pop_front();
        }
    }

    /// Whether this mark was ever written to the directory. Returns `true` if that cannot be
    /// determined.
    fn has(&self, number: u64, id: u64) -> bool {
        if number <= self.settled {
            return true;
        }
        match self.last.checked_sub(number) {
            None => false,
            // The mark is older than all retained marks, so assume that it is valid.
            Some(back) if self.own.len() as u64 <= back => true,
            Some(back) => self.own[self.own.len() - 1 - back as usize] == id,
        }
    }

    fn distrust(&mut self, group: RaftGroupId, distrust: Distrust) {
        if self.lost.get(&group).is_none_or(|known| known.condition < distrust.condition) {
            self.lost.insert(group, distrust);
        }
    }

    /// Skips past the marks that are missing after a rollback.
    fn settle(&mut self, missing: u64) {
        self.last = self.last.max(missing).saturating_add(GAP);
        self.settled = self.last;
        self.own.clear();
        self.forgotten_below = ALL_GROUPS;
    }
}

/// The marks for this peer and for other peers.
pub(crate) struct Marks {
    me: StoreId,
    disk: Arc<dyn Disk>,
    saved: Mutex<SavedMarks>,
    /// Held while the file is written.
    writing: tokio::sync::Mutex<()>,
    /// The reason that all replicas are distrusted, held here until it is persisted.
    accused: Mutex<Option<String>>,
    /// Notified when another peer's mark needs to be saved.
    heard: Notify,
}

impl Marks {
    /// Reads the marks file, and adds a mark for this startup. A corrupt file is treated as empty,
    /// which is safe because other peers remember the marks.
    pub(crate) async fn open(disk: Arc<dyn Disk>, me: StoreId, id: u64) -> Result<Marks, FileError> {
        let from = disk.clone();
        let read = blocking(move || match small_file::read(&*from, NAME, KIND) {
            Ok(Some(body)) => Ok(wire::decode("marks", &body).map_err(|error| error.to_string())),
            Ok(None) => Ok(Ok(SavedMarks::default())),
            Err(error @ FileError::Damaged { .. }) => Ok(Err(error.to_string())),
            Err(error) => Err(error),
        });
        let read = read.await.map_err(|unfinished| failed(&*disk, "read", unfinished.into()))??;
        let saved = read.unwrap_or_else(|error| {
            tracing::warn!(
                error,
                "this directory's rollback detection marks are lost; the other peers will check whether \
                 it is the newest copy"
            );
            SavedMarks::default()
        });
        let marks = Marks {
            me,
            disk,
            saved: Mutex::new(saved),
            writing: tokio::sync::Mutex::default(),
            accused: Mutex::default(),
            heard: Notify::new(),
        };
        match marks.change(|saved| saved.draw(id)).await {
            // The disk is full, so continue with the previous mark.
            Err(error) if error.is_full() => {
                tracing::warn!(%error, "cannot write a rollback detection mark at startup; retrying when \
                     disk space is available")
            }
            done => done?,
        }
        Ok(marks)
    }

    fn saved(&self) -> MutexGuard<'_, SavedMarks> {
        locked(&self.saved)
    }

    /// The contents of the marks file, to be copied to another drive.
    pub(crate) fn copy(&self) -> SavedMarks {
        self.saved().clone()
    }

    fn accused(&self) -> MutexGuard<'_, Option<String>> {
        locked(&self.accused)
    }

    /// Changes the saved content. The change is durable before it is visible.
    async fn change(&self, change: impl Fn(&mut SavedMarks)) -> Result<(), FileError> {
        let _one_at_a_time = self.writing.lock().await;
        let mut next = self.saved().clone();
        change(&mut next);
        let disk = self.disk.clone();
        let write = blocking(move || next.write(&*disk));
        write.await.map_err(|unfinished| failed(&*self.disk, "write", unfinished.into()))??;
        // Apply the change to the current state instead of replacing that state, because marks from
        // other peers may have arrived during the write.
        change(&mut self.saved());
        Ok(())
    }

    /// Adds a mark and persists it.
    pub(crate) async fn add(&self, id: u64) -> Result<(), FileError> {
        self.change(|saved| saved.draw(id)).await
    }

    /// Waits until another peer's mark needs to be saved.
    pub(crate) async fn heard(&self) {
        self.heard.notified().await;
    }

    /// Marks all replicas as distrusted. Returns `false` if they were already distrusted.
    pub(crate) fn accuse(&self, why: &str) -> bool {
        self.accused().replace(why.to_owned()).is_none()
    }

    /// Records that the local replicas of these groups must not vote, and writes a new mark with a
    /// higher number than `missing`.
    pub(crate) async fn settle(
        &self,
        missing: Mark,
        groups: &[RaftGroupId],
        why: &str,
        id: u64,
    ) -> Result<(), FileError> {
        self.change(|saved| {
            let distrust = Distrust { condition: ReplicaCondition::RolledBack, why: why.to_owned() };
            groups.iter().for_each(|group| saved.distrust(*group, distrust.clone()));
            saved.settle(missing.number);
            saved.draw(id);
        })
        .await?;
        *self.accused() = None;
        Ok(())
    }

    /// Writes the file again, which shows whether the disk still works.
    pub(crate) async fn keep(&self) -> Result<(), FileError> {
        self.change(|_| ()).await
    }

    /// The newest mark of this directory.
    pub(crate) fn newest(&self) -> Option<Mark> {
        let saved = self.saved();
        let id = *saved.own.back()?;
        Some(Mark { store: self.me, number: saved.last, id })
    }

    /// The latest known mark of a peer.
    pub(crate) fn of(&self, host: HostId) -> Option<Mark> {
        self.saved().others.get(&host).map(|(store, number, id)| Mark {
            store: *store,
            number: *number,
            id: *id,
        })
    }

    /// Records a peer's mark. It is saved with this peer's next mark, or at once if `is_urgent`.
    pub(crate) fn learn(&self, host: HostId, mark: Mark, is_urgent: bool) {
        let mut saved = self.saved();
        let news = match saved.others.get(&host) {
            // Ignore a mark with a lower number from the same directory, because it comes from a
            // delayed message.
            Some((store, number, _)) => *store != mark.store || *number < mark.number,
            None => saved.others.len() < OTHERS_MAX,
        };
        if news {
            saved.others.insert(host, (mark.store, mark.number, mark.id));
            if is_urgent {
                self.heard.notify_one();
            }
        }
    }

    /// Whether this directory contains a mark that another peer remembers.
    pub(crate) fn has(&self, mark: Mark) -> bool {
        mark.store != self.me || self.saved().has(mark.number, mark.id)
    }

    /// The reason, if any, that a group's replica must not vote.
    pub(crate) fn distrust_of(&self, group: RaftGroupId) -> Option<Distrust> {
        let accused =
            self.accused().clone().map(|why| Distrust { condition: ReplicaCondition::RolledBack, why });
        self.saved().lost.get(&group).cloned().or(accused)
    }

    /// The replicas that must not vote, and the reasons.
    pub(crate) fn lost(&self) -> BTreeMap<RaftGroupId, Distrust> {
        self.saved().lost.clone()
    }

    /// Records that these replicas must not vote.
    pub(crate) async fn lose(&self, lost: BTreeMap<RaftGroupId, Distrust>) -> Result<(), FileError> {
        self.change(|saved| {
            lost.iter().for_each(|(group, distrust)| saved.distrust(*group, distrust.clone()))
        })
        .await
    }

    /// Whether the directory may have lost all trace of a replica of this group, by being rolled
    /// back to before the group was created. A new replica must not reuse the lost replica's ID.
    pub(crate) fn may_have_forgotten(&self, group: RaftGroupId) -> bool {
        self.accused().is_some() || group.0 < self.saved().forgotten_below
    }

    /// Whether a rollback has been detected, and [`Marks::bound_forgotten`] has not been called
    /// since.
    pub(crate) fn is_forgotten_unbounded(&self) -> bool {
        self.saved().forgotten_below == ALL_GROUPS
    }

    /// Records that groups with IDs of `next` or higher had not been created when the rollback was
    /// detected.
    pub(crate) async fn bound_forgotten(&self, next: RaftGroupId) -> Result<(), FileError> {
        self.change(|saved| saved.forgotten_below = next.0).await
    }

    /// Allows the replica of a group to vote again.
    pub(crate) async fn trust(&self, group: RaftGroupId) -> Result<(), FileError> {
        self.change(|saved| _ = saved.lost.remove(&group)).await
    }
}

fn failed(disk: &dyn Disk, verb: &'static str, source: io::Error) -> FileError {
    FileError::Io { verb, file: disk.describe(NAME), source }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_marks_file, KIND.format, SavedMarks);

#[cfg(test)]
mod tests {
    use super::*;
    use skein_storage::disk::MemDisk;

    const ME: StoreId = StoreId(1);

    async fn start(disk: &MemDisk, id: u64) -> Marks {
        Marks::open(Arc::new(disk.clone()), ME, id).await.unwrap()
    }

    #[tokio::test]
    async fn a_copy_lacks_the_marks_that_came_after_it() {
        let disk = MemDisk::new();
        start(&disk, 11).await;
        let copy = disk.crash_losing_all();
        let known = start(&disk, 12).await.newest().unwrap();
        assert_eq!(known, Mark { store: ME, number: 2, id: 12 });
        // The original directory still accepts the mark, however many times the peer restarts.
        for id in 100..100 + 2 * OWN_MAX as u64 {
            assert!(start(&disk, id).await.has(known));
        }
        // The older copy generates a different mark with the same number.
        let copied = start(&copy, 13).await;
        assert!(!copied.has(known));
        assert!(!copied.has(Mark { number: 9, ..known }));
        assert!(copied.has(Mark { store: StoreId(2), ..known }), "another directory's");
    }

    #[tokio::test]
    async fn all_marks_of_what_was_lost_count_as_known_once_that_is_noted() {
        let disk = MemDisk::new();
        let marks = start(&disk, 11).await;
        let missing = [Mark { store: ME, number: 7, id: 1 }, Mark { store: ME, number: 99, id: 2 }];
        assert!(missing.iter().all(|mark| !marks.has(*mark)));
        let distrust = |condition| Distrust { condition, why: "a copy".to_owned() };
        for condition in [ReplicaCondition::Diverged, ReplicaCondition::RolledBack] {
            marks.lose([(RaftGroupId(5), distrust(condition))].into()).await.unwrap();
        }
        let noted = marks.change(|saved| {
            saved.settle(7);
            saved.draw(12);
        });
        noted.await.unwrap();
        let again = start(&disk.crash_losing_all(), 13).await;
        assert!(missing.iter().all(|mark| again.has(*mark)));
        assert_eq!(again.distrust_of(RaftGroupId(5)), Some(distrust(ReplicaCondition::Diverged)));
        assert!(again.may_have_forgotten(RaftGroupId(9)) && again.is_forgotten_unbounded());
        again.bound_forgotten(RaftGroupId(9)).await.unwrap();
        assert!(again.may_have_forgotten(RaftGroupId(8)) && !again.may_have_forgotten(RaftGroupId(9)));
        // A subsequent rollback is also detected.
        assert!(!marks.has(again.newest().unwrap()));
        again.trust(RaftGroupId(5)).await.unwrap();
        assert_eq!(again.distrust_of(RaftGroupId(5)), None);
    }

    #[tokio::test]
    async fn the_newest_mark_of_a_peer_counts_and_another_directory_begins_anew() {
        let marks = start(&MemDisk::new(), 11).await;
        let mark = |store, number| Mark { store: StoreId(store), number, id: 3 };
        for (reported, known) in
            [(mark(8, 2), mark(8, 2)), (mark(8, 1), mark(8, 2)), (mark(9, 1), mark(9, 1))]
        {
            marks.learn(HostId(4), reported, false);
            assert_eq!(marks.of(HostId(4)), Some(known));
        }
    }

    #[tokio::test]
    async fn a_start_without_room_goes_on_under_the_last_mark() {
        let disk = MemDisk::new();
        let before = start(&disk, 11).await.newest();
        disk.set_capacity(8);
        assert_eq!(start(&disk, 12).await.newest(), before);
    }
}
