//! A simulated operator who keeps replacing the drives of a peer, so that faults occur while
//! replicas move between drives.

use super::machine::Machine;
use super::rng::Rng;
use skein_cell::{Cell, DirectoryRecovery, DriveChange};
use skein_storage::drives::{MemDrives, Mounts};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The path of every peer's data directory.
pub const DATA_DIRECTORY: &str = "/simulated";

/// Attaches, drains and rebalances drives until fault injection ends.
pub async fn shuffle(cell: Cell, machine: Machine, seed: u64) {
    let mut rng = Rng::new(seed).fork("drives", 0);
    loop {
        tokio::time::sleep(Duration::from_millis(rng.between(500, 6000))).await;
        if !machine.changes_drives() {
            return;
        }
        let drives = cell.admin().drives().await;
        let mut change = DriveChange { rebalance: rng.one_in(3), ..DriveChange::default() };
        if drives.len() < 3 {
            change.attach.push((PathBuf::from(format!("/mnt/{:x}", rng.draw())), None));
        }
        for drive in drives {
            if drive.draining && rng.one_in(2) {
                change.attach.push((drive.path.into(), None));
            } else if !drive.draining && 0 < drive.replicas && change.drain.is_empty() {
                change.drain.push(drive.path.into());
            }
        }
        // A rejected change has no effect.
        let _ = cell.admin().change_drives(change).await;
    }
}

/// A stopped machine's drives after an operator has replaced its failed data directory. Returns
/// `None` if no additional drive has a copy of the directory.
pub fn recovered(old: &MemDrives) -> Option<MemDrives> {
    let new = MemDrives::new();
    new.additional().clone_from(&old.additional());
    let paths: Vec<PathBuf> = new.additional().keys().cloned().collect();
    let find = |path: &PathBuf| DirectoryRecovery::find(path, &[], |it| Mounts::files(&new, it)).ok();
    paths.iter().find_map(find)?.write(&new, Path::new(DATA_DIRECTORY)).ok()?;
    Some(new)
}
