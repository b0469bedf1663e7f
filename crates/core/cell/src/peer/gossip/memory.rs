//! The small files that keep gossip state across restarts.

use crate::rules::wire;
use serde::{Deserialize, Serialize};
use skein_model::HostId;
use skein_storage::disk::{Disk, MemDisk};
use skein_storage::small_file::{self, FileError, Kind};
use std::collections::BTreeMap;
use std::net::SocketAddr;

const NAME: &str = "flock";
pub(crate) const KIND: Kind = Kind { name: NAME, format: 2, bytes_max: 1 << 20 };
pub(crate) const PEER_NAMES: Kind = Kind { name: "peer-names", format: 1, bytes_max: 2 << 20 };
/// The maximum number of hosts in the saved address book. Any other hosts are rediscovered through
/// the saved ones.
pub(super) const BOOK_MAX: usize = 4096;

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Memory {
    /// The incarnation number used by the previous process run. The next run must use a higher
    /// number.
    pub(super) incarnation: u64,
    /// Whether an operator asked this peer to drain.
    pub(super) draining: bool,
    /// The addresses of peers, neighbours first.
    pub(super) addrs: Vec<SocketAddr>,
    /// The known hosts, with their peer and HTTP addresses.
    pub(super) book: Vec<(HostId, SocketAddr, Option<String>)>,
    /// The display names of other peers. They are stored in a separate file, which is ignored by
    /// builds that do not support peer names.
    #[serde(skip)]
    pub(super) names: BTreeMap<HostId, String>,
}

/// Reads the saved addresses of other peers. Works before gossip has started.
pub(crate) async fn saved_addrs(disk: std::sync::Arc<dyn Disk>) -> Vec<SocketAddr> {
    // Ignore read errors, because gossip reads the same file at startup and reports them.
    let Ok(Ok(memory)) = skein_storage::blocking(move || Memory::load(&*disk)).await else {
        return Vec::new();
    };
    memory.book.iter().map(|(_, addr, _)| *addr).chain(memory.addrs).collect()
}

impl Memory {
    /// Loads the state, which is empty if the file is missing. A corrupt file is logged and treated
    /// as missing, because this peer can relearn its contents.
    pub(super) fn load(disk: &dyn Disk) -> Result<Memory, FileError> {
        let body = match small_file::read(disk, NAME, KIND) {
            Ok(Some(body)) => body,
            Ok(None) => return Ok(Memory::default()),
            Err(error @ FileError::Damaged { .. }) => {
                tracing::warn!(%error, "the saved peer addresses are unusable; use --hail to find the \
                     peers again");
                return Ok(Memory::default());
            }
            Err(error) => return Err(error),
        };
        let memory = wire::decode("saved gossip state", &body).unwrap_or_else(|error| {
            tracing::warn!(%error, "the saved peer addresses are unusable; use --hail to find the peers \
                 again");
            Memory::default()
        });
        Ok(Memory { names: load_names(disk), ..memory })
    }

    /// Saves the state durably. Performs blocking I/O.
    pub(super) fn store(&self, disk: &dyn Disk) -> Result<(), FileError> {
        let body = wire::encode(self)
            .map_err(|error| FileError::Damaged { file: disk.describe(NAME), detail: error.to_string() })?;
        small_file::replace(disk, NAME, KIND, &body)?;
        let names: BTreeMap<HostId, String> = self.names.clone().into_iter().take(BOOK_MAX).collect();
        if names == load_names(disk) {
            return Ok(());
        }
        // Encoding a map of strings cannot fail.
        small_file::replace(disk, PEER_NAMES.name, PEER_NAMES, &wire::encode(&names).unwrap_or_default())
    }
}

/// Loads the saved peer names. An unreadable file is treated as empty, because names are only used
/// for display.
fn load_names(disk: &dyn Disk) -> BTreeMap<HostId, String> {
    let body = small_file::read(disk, PEER_NAMES.name, PEER_NAMES).ok().flatten();
    body.and_then(|body| wire::decode("saved peer names", &body).ok()).unwrap_or_default()
}

/// Loads arbitrary bytes as the file, and as the body of a file with a valid header line. No file
/// may prevent startup, unless another release wrote it.
pub(crate) fn fuzz(bytes: &[u8]) {
    let as_it_is = MemDisk::new();
    let written = as_it_is.create(NAME, bytes.len() as u64).and_then(|file| file.write_at(bytes, 0));
    assert!(written.is_ok());
    match Memory::load(&as_it_is) {
        Ok(_) | Err(FileError::UnsupportedFormat { .. }) => {}
        Err(error) => panic!("a peer failed to start: {error}"),
    }
    let behind_a_line = MemDisk::new();
    assert!(small_file::replace(&behind_a_line, NAME, KIND, bytes).is_ok());
    match Memory::load(&behind_a_line) {
        Ok(memory) => {
            assert!(memory.store(&behind_a_line).is_ok());
            assert!(Memory::load(&behind_a_line).is_ok_and(|again| again == memory));
        }
        Err(error) => panic!("a peer failed to start: {error}"),
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_gossip_file, KIND.format, Memory);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_peer_names_file() {
        let names = BTreeMap::from([(HostId(7), "seven".to_owned()), (HostId(u64::MAX), "last".to_owned())]);
        skein_testkit::golden::check_values("peer_names_file", PEER_NAMES.format, &[names], |names| {
            let disk = MemDisk::new();
            Memory { names: names.clone(), ..Memory::default() }.store(&disk).unwrap();
            bytes::Bytes::copy_from_slice(
                &small_file::read(&disk, "peer-names", PEER_NAMES).unwrap().unwrap(),
            )
        });
    }

    #[test]
    fn what_was_remembered_comes_back_and_what_is_damaged_counts_as_forgotten() {
        let disk = MemDisk::new();
        assert_eq!(Memory::load(&disk).unwrap(), Memory::default());
        let addr: SocketAddr = "10.0.0.7:6278".parse().unwrap();
        let memory = Memory {
            incarnation: 9,
            draining: true,
            addrs: vec![addr],
            book: vec![(HostId(7), addr, Some("seven:7070".into()))],
            names: BTreeMap::from([(HostId(7), "seven".to_owned())]),
        };
        memory.store(&disk).unwrap();
        assert_eq!(Memory::load(&disk.crash_losing_all()).unwrap(), memory);
        disk.flip_bit(NAME, 8 * 30).unwrap();
        assert_eq!(Memory::load(&disk).unwrap(), Memory::default());
    }
}
