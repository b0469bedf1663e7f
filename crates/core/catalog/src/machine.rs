//! The state machine of the catalog's Raft group. The state is held in memory and written to a file
//! at each checkpoint.

use crate::command::{Outcome, Refusal, Request, RequestFault};
use crate::content::Content;
use crate::file::{self, FILE_BYTES_MAX, FileError, REPLICA, Saved};
use crate::state::CatalogState;
use bytes::{Bytes, BytesMut};
use skein_model::{CellVersion, binary, locked};
use skein_raft::{Chunk, CommittedEntry, Machine, MachineError, Staging, View};
use skein_storage::disk::Disk;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;

/// The number of entry results to retain. The proposer reads its result as soon as the entry is
/// applied, so only a few are needed.
const RESULTS_MAX: usize = 256;

/// The result of applying a log entry.
pub(crate) type Applied = Result<Outcome, Refusal>;

/// The content of this peer's replica and its position in the log.
pub struct CatalogMachine {
    disk: Arc<dyn Disk>,
    /// The newest cell version that this process supports.
    supported: CellVersion,
    now: Mutex<Now>,
    durable: AtomicU64,
    /// Held while the file is written, so that older content never replaces newer content.
    writing: Arc<tokio::sync::Mutex<()>>,
    state: watch::Sender<Arc<CatalogState>>,
    /// The number of applied entries. Key watches wait for this value to change.
    position: watch::Sender<u64>,
}

#[derive(Default)]
struct Now {
    saved: Saved,
    results: VecDeque<(u64, Applied)>,
}

impl CatalogMachine {
    /// Creates a machine with the content of the replica's file.
    pub(crate) fn new(disk: Arc<dyn Disk>, saved: Saved, supported: CellVersion) -> CatalogMachine {
        CatalogMachine {
            disk,
            supported,
            durable: AtomicU64::new(saved.position),
            writing: Arc::default(),
            state: watch::Sender::new(saved.content.state.clone()),
            position: watch::Sender::new(saved.position),
            now: Mutex::new(Now { saved, results: VecDeque::new() }),
        }
    }

    fn check_version(&self, version: CellVersion) -> Result<(), MachineError> {
        match version <= self.supported {
            true => Ok(()),
            false => {
                Err(MachineError::UnsupportedFormat(format!("the cell requires Skein {version} or later")))
            }
        }
    }

    fn now(&self) -> MutexGuard<'_, Now> {
        locked(&self.now)
    }

    /// Reads the content. The closure must be fast, because no entries can be applied while it
    /// runs.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&Content) -> T) -> T {
        look(&self.now().saved.content)
    }

    /// The content with its position in the log.
    pub(crate) fn saved(&self) -> Saved {
        self.now().saved.clone()
    }

    /// The state that the replica has reached. The receiver can wait for changes.
    pub(crate) fn state(&self) -> watch::Receiver<Arc<CatalogState>> {
        self.state.subscribe()
    }

    /// The number of applied entries. The receiver can wait for changes.
    pub(crate) fn position(&self) -> watch::Receiver<u64> {
        self.position.subscribe()
    }

    /// The result of the entry at `index`. `None` if the entry is not applied yet, was applied long
    /// ago, or holds no command.
    pub(crate) fn result(&self, index: u64) -> Option<Applied> {
        self.now().results.iter().rev().find(|(at, _)| *at == index).map(|(_, result)| result.clone())
    }

    /// Publishes the new content.
    fn publish(&self, state: Arc<CatalogState>, position: u64) {
        self.state.send_if_modified(|old| {
            let changes = !Arc::ptr_eq(old, &state);
            *old = state;
            changes
        });
        self.position.send_replace(position);
    }

    /// Removes the whole content, durably.
    pub(crate) async fn clear(&self) -> Result<(), MachineError> {
        self.replace(Saved::default()).await
    }

    /// Durably replaces the entire content and its log position.
    pub(crate) async fn replace(&self, saved: Saved) -> Result<(), MachineError> {
        let _one_at_a_time = self.writing.clone().lock_owned().await;
        self.write(saved.clone()).await?;
        let (state, position) = (saved.content.state.clone(), saved.position);
        self.durable.store(position, Ordering::Release);
        *self.now() = Now { saved, results: VecDeque::new() };
        self.publish(state, position);
        Ok(())
    }

    /// Writes the file on a thread where blocking is allowed.
    async fn write(&self, saved: Saved) -> Result<(), MachineError> {
        let disk = self.disk.clone();
        let written = skein_storage::blocking(move || file::write(&*disk, REPLICA, &saved)).await;
        written.map_err(|unfinished| MachineError::Failed(unfinished.to_string()))?.map_err(machine_error)
    }
}

fn machine_error(error: FileError) -> MachineError {
    match error {
        error if error.is_full() => MachineError::Full(error.to_string()),
        FileError::Io { .. } => MachineError::Failed(error.to_string()),
        FileError::Damaged { .. } => MachineError::Damaged(error.to_string()),
        FileError::UnsupportedFormat { .. } | FileError::NeedsRelease { .. } => {
            MachineError::UnsupportedFormat(error.to_string())
        }
    }
}

impl Machine for CatalogMachine {
    type View = CatalogView;
    type Staging = CatalogStaging;

    fn place(&self) -> Option<Bytes> {
        self.now().saved.place.clone()
    }

    async fn apply(&self, entries: &[CommittedEntry]) -> Result<usize, MachineError> {
        let Some(entry) = entries.first() else { return Ok(0) };
        let position = entry.position();
        let request = match &entry.command {
            Some(command) => Some(Request::decode(command).map_err(|fault| match fault {
                // Stop the replica. If it skipped an entry that it cannot decode, it would
                // permanently diverge from the other replicas.
                RequestFault::OtherVersion { .. } => MachineError::UnsupportedFormat(fault.to_string()),
                RequestFault::Malformed(_) => MachineError::Damaged(fault.to_string()),
            })?),
            None => None,
        };
        let state = {
            let mut now = self.now();
            if let Some(version) = request.as_ref().and_then(|it| now.saved.content.activated_by(&it.command))
            {
                self.check_version(version)?;
            }
            if let Some(request) = request {
                let result = now.saved.content.apply(entry.index, &request);
                now.results.push_back((entry.index, result));
                if RESULTS_MAX < now.results.len() {
                    now.results.pop_front();
                }
            }
            now.saved.place = Some(entry.place.clone());
            now.saved.position = position;
            now.saved.content.state.clone()
        };
        self.publish(state, position);
        Ok(1)
    }

    fn durable_position(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    async fn checkpoint(&self) -> Result<(), MachineError> {
        let _one_at_a_time = self.writing.clone().lock_owned().await;
        let saved = self.now().saved.clone();
        let position = saved.position;
        if position == self.durable_position() {
            return Ok(());
        }
        self.write(saved).await?;
        self.durable.store(position, Ordering::Release);
        Ok(())
    }

    async fn view(&self) -> Result<CatalogView, MachineError> {
        let saved = self.now().saved.clone();
        let place = saved.place.clone();
        Ok(CatalogView { place, bytes: file::encode(&saved).into() })
    }

    async fn stage(&self) -> Result<CatalogStaging, MachineError> {
        Ok(CatalogStaging { bytes: BytesMut::new() })
    }

    async fn promote(&self, staged: CatalogStaging, place: Bytes) -> Result<(), MachineError> {
        // In every release, a snapshot starts with its place, its position and the cell version.
        if let Ok((_, _, version)) = postcard::from_bytes::<(Option<&[u8]>, u64, _)>(&staged.bytes) {
            self.check_version(version)?;
        }
        let mut saved: Saved = postcard::from_bytes(&staged.bytes).map_err(|error| {
            MachineError::Refused(format!("catalog snapshot: {}", binary::describe(&error)))
        })?;
        let sound = saved.content.state.check();
        sound.map_err(|fault| MachineError::Refused(format!("catalog snapshot: {fault}")))?;
        saved.place = Some(place);
        self.replace(saved).await
    }
}

/// A snapshot of the catalog at a given log entry, encoded in the catalog's file format.
pub struct CatalogView {
    place: Option<Bytes>,
    bytes: Bytes,
}

impl View for CatalogView {
    fn place(&self) -> Option<Bytes> {
        self.place.clone()
    }

    fn bytes_estimate(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn chunk(&self, from: &[u8], bytes_max: usize) -> Result<Option<Chunk>, MachineError> {
        let at = match from {
            [] => 0,
            from => match <[u8; 8]>::try_from(from).map(u64::from_le_bytes).map(usize::try_from) {
                Ok(Ok(at)) if at <= self.bytes.len() => at,
                _ => return Err(MachineError::Refused("invalid position in the catalog snapshot".into())),
            },
        };
        if at == self.bytes.len() {
            return Ok(None);
        }
        let end = self.bytes.len().min(at.saturating_add(bytes_max.max(1)));
        let next = Bytes::copy_from_slice(&(end as u64).to_le_bytes());
        Ok(Some(Chunk { bytes: self.bytes.slice(at..end), next }))
    }
}

/// A snapshot that is being received. It is small, so it stays in memory.
pub struct CatalogStaging {
    bytes: BytesMut,
}

impl Staging for CatalogStaging {
    async fn write(&mut self, chunk: Bytes) -> Result<(), MachineError> {
        let bytes = self.bytes.len() as u64 + chunk.len() as u64;
        if FILE_BYTES_MAX < bytes {
            let text = format!("the catalog snapshot is too large: more than {bytes} bytes");
            return Err(MachineError::Refused(text));
        }
        self.bytes.extend_from_slice(&chunk);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
