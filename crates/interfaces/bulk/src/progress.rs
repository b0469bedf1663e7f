//! Import checkpointing: progress is saved in a small file next to the input, so that an
//! interrupted import can resume.

use crate::complaints::Complaints;
use crate::plan::{Deal, RunId};
use crate::source::Format;
use serde::{Deserialize, Serialize};
use skein_files::{FileError, Kind};
use skein_model::TxClock;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The format of the progress file, whose body is JSON. The size limit leaves room for the longest
/// possible lists of invalid lines.
const PROGRESS_KIND: Kind = Kind { name: "skein-import", format: 2, bytes_max: 64 << 20 };
/// The minimum time for which a cell remembers the outcome of a transaction.
const REMEMBERED: Duration = Duration::from_secs(24 * 3600);
/// The number of bytes sampled from each end of a file to fingerprint it.
const SAMPLE_BYTES: u64 = 1 << 20;

/// The parameters that must match for an import to resume. A separate check verifies that the table
/// still contains the imported rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The table.
    pub table: String,
    /// The [fingerprint](crate::options::ReadOptions::fingerprint) of the options. Skein 0.9 stored
    /// the key's field here, so it starts over instead of resuming with other rows.
    pub key: Option<String>,
    /// The kind of rows in the file.
    pub format: Format,
    /// Whether `--numbers` was given.
    pub numbers: bool,
    /// Identifies the input file.
    pub file: FileFacts,
}

impl Job {
    /// Returns the name of a parameter that differs from the earlier import, if any.
    pub fn difference(&self, earlier: &Job) -> Option<&'static str> {
        [
            ("the table", self.table != earlier.table),
            ("--key or another option", self.key != earlier.key),
            ("the format", self.format != earlier.format || self.numbers != earlier.numbers),
            ("the file's content", self.file != earlier.file),
        ]
        .into_iter()
        .find_map(|(name, differs)| differs.then_some(name))
    }
}

/// Identifies a file and its version.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileFacts {
    /// Length in bytes.
    pub bytes: u64,
    /// Checksum of the first and the last MiB, or of the whole file.
    checksum: u32,
    /// The modification time in nanoseconds since the Unix epoch, used to detect changes in the
    /// middle of the file. Zero if the checksum covers the whole file.
    modified: u64,
}

impl FileFacts {
    /// Fingerprints a local regular file, and rewinds it to the start.
    pub fn of(file: &mut File) -> io::Result<FileFacts> {
        let about = file.metadata()?;
        let bytes = about.len();
        let mut checksum = 0;
        for start in [0, bytes.saturating_sub(SAMPLE_BYTES)] {
            file.seek(SeekFrom::Start(start))?;
            let mut buffer = Vec::new();
            io::Read::by_ref(file).take(SAMPLE_BYTES).read_to_end(&mut buffer)?;
            checksum = crc32c::crc32c_append(checksum, &buffer);
        }
        file.rewind()?;
        let modified = about.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let modified = modified.map_or(0, |time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
        Ok(FileFacts { bytes, checksum, modified })
    }

    /// Fingerprints a file by its contents, so that all copies of the file have the same
    /// fingerprint. Reads the whole file.
    pub fn of_all_copies(file: &mut File) -> io::Result<FileFacts> {
        let (mut bytes, mut checksum) = (0, 0);
        let mut buffer = vec![0; SAMPLE_BYTES as usize];
        file.rewind()?;
        loop {
            match file.read(&mut buffer)? {
                0 => break,
                length => {
                    bytes += length as u64;
                    checksum = crc32c::crc32c_append(checksum, &buffer[..length]);
                }
            }
        }
        file.rewind()?;
        Ok(FileFacts { bytes, checksum, modified: 0 })
    }
}

/// The contents of the progress file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The ID from which all transaction IDs are derived.
    pub run: RunId,
    /// The parameters of the import.
    pub job: Job,
    /// How rows are partitioned into batches.
    pub deal: Deal,
    /// The timestamp at which the import began. All imported rows have later timestamps.
    pub began: TxClock,
    /// When the progress was saved, in seconds since the Unix epoch.
    saved: u64,
    /// How far the import has progressed.
    pub reached: Reached,
}

/// The progress of an import.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reached {
    /// The progress of each lane.
    pub lanes: Vec<Lane>,
    /// The number of rows written.
    pub rows: u64,
    /// Rows that the server rejected.
    pub refused: Complaints,
    /// Rows that replaced an earlier row.
    pub repeated: Complaints,
}

/// The progress of one lane.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lane {
    /// The number of batches written.
    pub done: u64,
    /// A row from the last batch written. A resumed run checks that it still exists.
    pub last: Option<Witness>,
}

/// A row written by the import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// The row's key.
    pub key: Vec<u8>,
    /// The timestamp of the write.
    pub time: TxClock,
}

/// Why the progress cannot be loaded or saved.
#[derive(Debug, thiserror::Error)]
pub enum ProgressError {
    /// The file cannot be read, written or removed, or is damaged.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file is not a valid import progress file.
    #[error("{path} is not an import progress file: {detail}")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// A description of the error.
        detail: String,
    },
    /// The progress could not be saved in the catalog.
    #[error("cannot save progress to the catalog: {why}")]
    Catalog {
        /// The cause.
        why: String,
    },
    /// Another peer has taken over the import.
    #[error("another peer in the cell has taken over the import")]
    TakenOver,
}

impl Progress {
    /// The progress of a new import.
    pub fn new(run: RunId, job: Job, deal: Deal, began: TxClock) -> Progress {
        let reached = Progress::nothing_reached(deal);
        Progress { run, job, deal, began, saved: now(), reached }
    }

    /// The initial state of [`Reached`].
    pub fn nothing_reached(deal: Deal) -> Reached {
        Reached { lanes: vec![Lane::default(); usize::from(deal.lanes)], ..Reached::default() }
    }

    /// Returns a copy with updated progress.
    pub fn at(&self, reached: Reached) -> Progress {
        Progress { reached, saved: now(), ..self.clone() }
    }

    /// Whether the cell may have forgotten the outcome of the batches that were in flight.
    pub fn is_old(&self) -> bool {
        self.saved.saturating_add(REMEMBERED.as_secs()) < now()
    }

    /// Loads the progress saved by an earlier run, if any.
    pub fn load(path: &Path) -> Result<Option<Progress>, ProgressError> {
        let Some(body) = skein_files::read(path, PROGRESS_KIND)? else { return Ok(None) };
        let malformed = |detail| ProgressError::Malformed { path: path.to_owned(), detail };
        let found: Progress = serde_json::from_slice(&body).map_err(|e| malformed(e.to_string()))?;
        if found.reached.lanes.len() != usize::from(found.deal.lanes) {
            return Err(malformed("the number of parallel streams does not match".to_owned()));
        }
        Ok(Some(found))
    }

    /// Durably replaces the progress file.
    pub fn save(&self, path: &Path) -> Result<(), ProgressError> {
        let body = serde_json::to_vec(self)
            .map_err(|e| ProgressError::Malformed { path: path.to_owned(), detail: e.to_string() })?;
        Ok(skein_files::replace(path, PROGRESS_KIND, &body)?)
    }

    /// Removes the progress file of a completed import.
    pub fn remove(path: &Path) -> Result<(), ProgressError> {
        match fs::remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                let file = path.display().to_string();
                Err(FileError::Io { verb: "remove", file, source: e }.into())
            }
            _ => Ok(()),
        }
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::complaints::BadLine;

    fn job() -> Job {
        let file = FileFacts { bytes: 10, checksum: 7, modified: 9 };
        Job { table: "t".into(), key: Some("id".into()), format: Format::Jsonl, numbers: false, file }
    }

    skein_testkit::golden_layout!(golden_import_progress, PROGRESS_KIND.format, Progress);

    #[test]
    fn notes_come_back_as_they_were() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.skein-progress");
        assert_eq!(Progress::load(&path).unwrap(), None);
        let deal = Deal { table: skein_model::TableId(u64::MAX), cohorts: 4, lanes: 2, batch: 500 };
        let mut notes = Progress::new(RunId(u128::MAX - 1), job(), deal, TxClock(5));
        notes.reached.lanes[1] =
            Lane { done: 3, last: Some(Witness { key: b"k\xff".to_vec(), time: TxClock(8) }) };
        notes.reached.refused.add(BadLine { line: 7, reason: "it is too long".to_owned() });
        notes.save(&path).unwrap();
        assert_eq!(Progress::load(&path).unwrap(), Some(notes.clone()));
        assert!(!notes.is_old());
        notes.saved -= REMEMBERED.as_secs() + 60;
        assert!(notes.is_old());
        Progress::remove(&path).unwrap();
        Progress::remove(&path).unwrap();
        assert_eq!(Progress::load(&path).unwrap(), None);
    }

    #[test]
    fn another_import_is_told_by_what_differs() {
        assert_eq!(job().difference(&job()), None);
        let edited = FileFacts { modified: 10, ..job().file };
        assert_eq!(Job { file: edited, ..job() }.difference(&job()), Some("the file's content"));
        assert_eq!(Job { key: None, ..job() }.difference(&job()), Some("--key or another option"));
    }

    #[test]
    fn a_file_that_holds_something_else_is_not_taken_for_notes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        fs::write(&path, "{\"id\":1}\n").unwrap();
        assert!(matches!(Progress::load(&path), Err(ProgressError::File(FileError::Damaged { .. }))));
        skein_files::replace(&path, PROGRESS_KIND, b"{\"id\":1}").unwrap();
        assert!(matches!(Progress::load(&path), Err(ProgressError::Malformed { .. })));
    }

    #[test]
    fn a_change_at_either_end_changes_the_facts_of_a_file_and_one_in_the_middle_those_of_its_copies() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let facts_of = |at: Option<usize>| {
            let mut text = vec![b'a'; 3 << 20];
            at.iter().for_each(|at| text[*at] = b'b');
            fs::write(&path, text).unwrap();
            let mut file = File::open(&path).unwrap();
            (FileFacts::of(&mut file).unwrap().checksum, FileFacts::of_all_copies(&mut file).unwrap())
        };
        let [whole, head, middle, tail] = [None, Some(0), Some(3 << 19), Some((3 << 20) - 1)].map(facts_of);
        assert_eq!(whole.1.bytes, 3 << 20);
        assert!(whole.0 != head.0 && head.0 != tail.0 && whole.0 != tail.0);
        assert!(whole.1 != head.1 && whole.1 != middle.1 && whole.1 != tail.1);
    }
}
