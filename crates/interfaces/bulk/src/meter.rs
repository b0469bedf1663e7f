//! Tracks an import's progress and invalid lines. This state is shared by the file reader, the
//! parallel senders (lanes) and the progress display.

use crate::complaints::{BadLine, Complaints};
use crate::plan::Batch;
use crate::progress::{Reached, Witness};
use crate::source::clip;
use skein_model::locked;
use std::sync::Mutex;

/// The maximum length of a key that is saved for later verification, in bytes.
const WITNESS_KEY_MAX: usize = 1024;

/// The result of an import.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Summary {
    /// Rows written by this run.
    pub rows: u64,
    /// Rows written by earlier runs.
    pub rows_before: u64,
    /// Lines that were not imported.
    pub bad: Complaints,
    /// Lines whose rows replaced earlier rows with the same key.
    pub repeated: Complaints,
}

impl Summary {
    /// Whether every line in the file became a row in the table.
    pub fn is_complete(&self) -> bool {
        self.bad.total == 0 && self.repeated.total == 0
    }
}

/// The result of writing a batch.
#[derive(Debug, Default)]
pub struct BatchEnd {
    /// Rows that the server rejected.
    pub refused: Vec<BadLine>,
    /// Rows that replaced an earlier row.
    pub repeated: Vec<BadLine>,
    /// One of the rows that the batch wrote, kept so that the write can be verified later.
    pub last: Option<Witness>,
}

/// The progress of an import.
#[derive(Debug)]
pub struct Meter {
    /// Progress of this run and earlier ones.
    reached: Mutex<Reached>,
    /// Invalid lines in the file. They are not saved, because a resumed run detects them again.
    file: Mutex<Complaints>,
    rows_before: u64,
}

/// The report for a row that replaced an earlier one with the same key.
pub fn repeats(line: u64, key: &[u8]) -> BadLine {
    let reason = format!("key {:?} also appears on an earlier line", clip(&String::from_utf8_lossy(key)));
    BadLine { line, reason }
}

impl Meter {
    /// Creates a meter that starts from the progress saved by earlier runs.
    pub fn new(reached: Reached) -> Meter {
        Meter { rows_before: reached.rows, reached: Mutex::new(reached), file: Mutex::default() }
    }

    /// The current progress.
    pub fn reached(&self) -> Reached {
        locked(&self.reached).clone()
    }

    /// Number of rows written by this run.
    pub fn rows(&self) -> u64 {
        locked(&self.reached).rows - self.rows_before
    }

    /// Records a line that is not a valid row.
    pub fn bad_line(&self, line: BadLine) {
        locked(&self.file).add(line);
    }

    /// Records a written batch.
    pub fn batch_done(&self, batch: &Batch, end: BatchEnd) {
        let mut reached = locked(&self.reached);
        reached.rows += (batch.rows.len() - end.refused.len()) as u64;
        end.refused.into_iter().for_each(|line| reached.refused.add(line));
        end.repeated.into_iter().for_each(|line| reached.repeated.add(line));
        let lane = &mut reached.lanes[batch.lane];
        lane.done = batch.number + 1;
        // Long keys are left out to keep the saved progress small.
        lane.last = end.last.filter(|last| last.key.len() <= WITNESS_KEY_MAX).or(lane.last.take());
    }

    /// Whether this run or an earlier one has written the batch.
    pub fn is_done(&self, batch: &Batch) -> bool {
        batch.number < locked(&self.reached).lanes[batch.lane].done
    }

    /// Returns a summary of the import so far.
    pub fn summary(&self) -> Summary {
        let reached = locked(&self.reached);
        let (mut bad, repeated) = (locked(&self.file).clone(), reached.repeated.clone());
        bad.merge(&reached.refused);
        Summary { rows: reached.rows - self.rows_before, rows_before: self.rows_before, bad, repeated }
    }
}
