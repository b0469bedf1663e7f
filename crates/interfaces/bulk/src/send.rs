//! Sends batches to the cell: one reader distributes them to several lanes, and each lane has one
//! batch in flight.
//!
//! The client routes each batch to its leader and retries on failure. A batch keeps its transaction
//! ID when the import is resumed, so no batch is applied twice.

use crate::complaints::BadLine;
use crate::meter::{BatchEnd, Meter, repeats};
use crate::plan::{Batch, Deal, Planner, RunId};
use crate::progress::Witness;
use crate::resume::{self, Found};
use crate::seen::SeenKeys;
use crate::source::{Ahead, Part, Row, Source};
use crate::upload::{self, PartReader, PartSender};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use skein_client::{Client, Error, Table};
use skein_model::TxClock;
use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// The maximum number of queued batches per lane. A lane holds about 1 MiB, so this bounds the
/// import's memory use.
const WAITING_PER_LANE: usize = 2;

/// The shortest outage during which the server could have been restored to an older state. The
/// server cannot restart in less time than this.
const OUTAGE: Duration = Duration::from_millis(50);

/// A batch and, if its only row begins a large value, all bytes of that value.
type Work = (Batch, Option<PartReader>);

/// Configuration shared by all lanes.
#[derive(Debug, Clone)]
pub struct Run {
    /// Client for the cell. Its deadline limits the time spent on one batch.
    pub client: Client,
    /// The table.
    pub table: Table,
    /// How rows are partitioned into batches.
    pub deal: Deal,
    /// The ID from which all of this import's transaction IDs are derived.
    pub run: RunId,
    /// Start of the import. A row with a later timestamp may have been written by this import.
    pub began: TxClock,
    /// The start time of the current run, if it resumes an earlier run. Batches committed at or
    /// before this time were written by the earlier run, and the lanes check that their rows still
    /// exist. `None` disables the check.
    pub resumed: Option<TxClock>,
    /// Length of the input in bytes; 0 if it is unknown, or if the input is compressed.
    pub file_bytes: u64,
}

/// The reason that an import did not complete. All batches counted by the [`Meter`] were written.
/// Each lane may also have written one additional batch.
#[derive(Debug, thiserror::Error)]
pub enum LaneError {
    /// The input could not be read.
    #[error("cannot read the file")]
    Read(#[from] io::Error),
    /// The server rejected a batch. A retry would also fail.
    #[error("the server rejected a batch: {0}")]
    Refused(String),
    /// No peer was able to accept a batch, so the batch was not written.
    #[error("cannot write a batch: {0}")]
    GaveUp(String),
    /// The outcome of a batch is unknown.
    #[error("it is unknown whether a batch of {rows} rows, starting at line {line}, was written: {why}")]
    Unknown {
        /// Number of rows in the batch.
        rows: usize,
        /// The line number of the batch's first row.
        line: u64,
        /// The last error.
        why: String,
    },
    /// The server was restored to an older state during an outage.
    #[error("row {key:?} was just written but is now missing: the database was restored to an older state")]
    PutBack {
        /// Key of a missing row.
        key: String,
    },
    /// An earlier run wrote the batch, and its rows have since been deleted.
    #[error("row {key:?}, which an earlier run wrote, has since been deleted")]
    Deleted {
        /// Key of a missing row.
        key: String,
    },
    /// The import was asked to stop.
    #[error("the import was interrupted")]
    Stopped,
    /// One of the import's tasks panicked.
    #[error("internal error: {0}")]
    Internal(String),
}

/// Sends all rows from `source`. Stops early when `stop` becomes true or its sender is dropped.
pub fn send_all(
    run: Run,
    source: Ahead,
    meter: Arc<Meter>,
    stop: watch::Receiver<bool>,
) -> BoxFuture<'static, Result<(), LaneError>> {
    Box::pin(send_rows(run, Box::new(source), meter, stop))
}

async fn send_rows(
    run: Run,
    source: Box<dyn Source>,
    meter: Arc<Meter>,
    mut stop: watch::Receiver<bool>,
) -> Result<(), LaneError> {
    let (halt, halted) = watch::channel(false);
    let mut lanes = JoinSet::new();
    let mut doors = Vec::new();
    for _ in 0..run.deal.lanes {
        let (door, batches) = mpsc::channel(WAITING_PER_LANE);
        doors.push(door);
        lanes.spawn(lane(run.clone(), batches, meter.clone(), halted.clone()));
    }
    let reader = tokio::task::spawn_blocking(move || deal(&run, source, &doors, &meter));

    let mut first_error = None;
    loop {
        let ended = tokio::select! {
            ended = lanes.join_next() => ended,
            _ = stop.wait_for(|stop| *stop), if first_error.is_none() => {
                first_error = Some(LaneError::Stopped);
                halt.send_replace(true);
                continue;
            }
        };
        let error = match ended {
            None => break,
            Some(Ok(Ok(()))) => continue,
            Some(Ok(Err(error))) => error,
            Some(Err(e)) => LaneError::Internal(e.to_string()),
        };
        // Report the first error only. The other lanes stop because of it.
        first_error.get_or_insert(error);
        halt.send_replace(true);
    }
    match first_error {
        // Do not wait for the reader: it may be blocked on input that never arrives.
        Some(error) => Err(error),
        // Lanes end without an error only after the reader has dropped their channels.
        None => reader.await.unwrap_or_else(|e| Err(LaneError::Internal(e.to_string()))),
    }
}

/// Reads rows and passes batches to the lanes. Returns `Ok` if a lane has stopped, because that
/// lane reports its own error.
fn deal(
    run: &Run,
    mut source: Box<dyn Source>,
    doors: &[mpsc::Sender<Work>],
    meter: &Meter,
) -> Result<(), LaneError> {
    let mut planner = Planner::new(run.deal, SeenKeys::new(run.file_bytes));
    let hand_over = |batch: Batch, large| {
        meter.is_done(&batch) || doors[batch.lane].blocking_send((batch, large)).is_ok()
    };
    let mut upload: Option<PartSender> = None;
    while let Some(next) = source.next()? {
        let row = match next {
            Ok(row) if upload.as_mut().is_some_and(|upload| upload.offer(&row)) => continue,
            Ok(row) => row,
            Err(bad) => {
                meter.bad_line(bad);
                continue;
            }
        };
        // If the value lacks parts, this ends its upload with an error.
        upload = None;
        let is_running = match row.part {
            None => planner.push(row).is_none_or(|batch| hand_over(batch, None)),
            Some(Part { offset: 0, size }) => {
                let (sender, reader) = upload::channel(&row, size);
                upload = Some(sender);
                let (earlier, batch) = planner.push_alone(row);
                earlier.is_none_or(|earlier| hand_over(earlier, None)) && hand_over(batch, Some(reader))
            }
            Some(_) => {
                let reason = "the previous part of this large value is missing".to_owned();
                meter.bad_line(BadLine { line: row.line, reason });
                true
            }
        };
        if !is_running {
            return Ok(());
        }
    }
    drop(upload);
    for batch in planner.finish() {
        if !hand_over(batch, None) {
            return Ok(());
        }
    }
    Ok(())
}

async fn lane(
    run: Run,
    mut batches: mpsc::Receiver<Work>,
    meter: Arc<Meter>,
    mut halted: watch::Receiver<bool>,
) -> Result<(), LaneError> {
    let mut last: Option<Witness> = None;
    loop {
        let batch = tokio::select! {
            biased;
            _ = halted.wait_for(|halted| *halted) => return Err(LaneError::Stopped),
            batch = batches.recv() => batch,
        };
        let Some((batch, large)) = batch else { return Ok(()) };
        let write = async {
            let began = Instant::now();
            let end = match large {
                Some(value) => write_large(&run, &batch, value).await?,
                None => write_batch(&run, &batch).await?,
            };
            if let Some(last) = last.as_ref().filter(|_| OUTAGE <= began.elapsed()) {
                check_is_there(&run, last).await?;
            }
            if let Some(last) = end.last.as_ref().filter(|last| Some(last.time) <= run.resumed) {
                check_is_kept(&run, last).await?;
            }
            Ok::<_, LaneError>(end)
        };
        // Abandoning a request is as safe as retrying it: only confirmed batches count as written.
        let end = tokio::select! {
            end = write => end?,
            _ = halted.wait_for(|halted| *halted) => return Err(LaneError::Stopped),
        };
        last = end.last.clone().or(last);
        meter.batch_done(&batch, end);
    }
}

/// After an outage, checks that the last row written by this lane still exists.
async fn check_is_there(run: &Run, row: &Witness) -> Result<(), LaneError> {
    match resume::look(&run.client, &run.table, row).await {
        Ok(Found::Missing) => Err(LaneError::PutBack { key: String::from_utf8_lossy(&row.key).into_owned() }),
        Ok(_) => Ok(()),
        Err(error) => Err(LaneError::GaveUp(error.to_string())),
    }
}

/// Checks that a row has not been deleted. Used for rows that an earlier run wrote but did not
/// record in the saved progress.
async fn check_is_kept(run: &Run, row: &Witness) -> Result<(), LaneError> {
    match resume::look(&run.client, &run.table, row).await {
        Ok(Found::There) => Ok(()),
        Ok(_) => Err(LaneError::Deleted { key: String::from_utf8_lossy(&row.key).into_owned() }),
        Err(error) => Err(LaneError::GaveUp(error.to_string())),
    }
}

/// Writes a batch. If the server rejects it, sends the rows individually, and reports those that
/// are still rejected as bad lines.
async fn write_batch(run: &Run, batch: &Batch) -> Result<BatchEnd, LaneError> {
    // A row that may expire cannot later serve as proof of the write.
    let witness =
        |row: &Row, time| row.ttl.flatten().is_none().then(|| Witness { key: row.key.to_vec(), time });
    let earlier = find_repeated(run, batch).await?;
    let (mut end, mut written) = (BatchEnd::default(), HashSet::new());
    let mut replaces = |row: &Row, time| {
        // An earlier run may have written this same batch without receiving the response. The
        // stored timestamp then equals `time`, and the row does not count as a duplicate.
        let is_repeated = earlier.get(&row.key).is_some_and(|stored: &Option<TxClock>| {
            !written.insert(row.key.clone()) || stored.is_some_and(|stored| stored < time)
        });
        is_repeated.then(|| repeats(row.line, &row.key))
    };
    let first_refusal = match write(run, batch, None).await? {
        Ok(time) => {
            end.last = batch.last_rows().into_iter().rev().find_map(|row| witness(row, time));
            end.repeated = batch.rows.iter().filter_map(|row| replaces(row, time)).collect();
            return Ok(end);
        }
        Err(reason) => reason,
    };
    for (at, row) in batch.rows.iter().enumerate() {
        match write(run, batch, Some(at)).await? {
            Ok(time) => {
                end.last = witness(row, time).or(end.last.take().filter(|last| last.key != row.key));
                end.repeated.extend(replaces(row, time));
            }
            Err(reason) => {
                let reason = format!("the server rejected the row: {reason}");
                end.refused.push(BadLine { line: row.line, reason });
            }
        }
    }
    if end.refused.len() == batch.rows.len() && run.client.get(&run.table, &batch.rows[0].key).await.is_err()
    {
        // Reads also fail, so the rows are not at fault. Either the table does not exist yet, or
        // this is not a Skein server.
        return Err(LaneError::Refused(first_refusal));
    }
    Ok(end)
}

/// Uploads the large value of a batch's only row. The row is no witness, because a large value
/// cannot be read back cheaply.
async fn write_large(run: &Run, batch: &Batch, value: PartReader) -> Result<BatchEnd, LaneError> {
    let (row, mut end) = (&batch.rows[0], BatchEnd::default());
    let earlier = find_repeated(run, batch).await?;
    match upload::write(&run.client, &run.table, row, value).await {
        Ok(_) if earlier.values().any(Option::is_some) => end.repeated.push(repeats(row.line, &row.key)),
        Ok(_) => {}
        Err(error) => end.refused.push(BadLine { line: row.line, reason: rejection(error, &[row])? }),
    }
    Ok(end)
}

/// For each possible duplicate key in the batch, returns the timestamp at which this import wrote
/// it, if any. The lane's earlier batches have already committed, so their rows can be read from
/// the server.
async fn find_repeated(run: &Run, batch: &Batch) -> Result<HashMap<Bytes, Option<TxClock>>, LaneError> {
    let mut asked = JoinSet::new();
    for key in batch.repeated.iter().map(|at| batch.rows[*at].key.clone()).collect::<HashSet<_>>() {
        let (client, table) = (run.client.clone(), run.table.clone());
        asked.spawn(async move {
            let written = match client.get(&table, &key).await {
                Err(Error::Refused(refused)) if refused.kind == "too-large" => {
                    client.download(&table, &key, None).await?.map(|large| large.time)
                }
                found => found.map(|found| found.value.is_some().then_some(found.time))?,
            };
            Ok::<_, Error>((key, written))
        });
    }
    let mut repeated = HashMap::new();
    while let Some(response) = asked.join_next().await {
        match response {
            Ok(Ok((key, written))) => _ = repeated.insert(key, written.filter(|time| run.began < *time)),
            Ok(Err(error)) => return Err(LaneError::GaveUp(error.to_string())),
            Err(error) => return Err(LaneError::Internal(error.to_string())),
        }
    }
    Ok(repeated)
}

/// Writes a batch, or only one of its rows. Returns the commit timestamp, or the reason if the rows
/// themselves are invalid.
async fn write(run: &Run, batch: &Batch, alone: Option<usize>) -> Result<Result<TxClock, String>, LaneError> {
    let rows = alone.map_or_else(|| batch.last_rows(), |at| vec![&batch.rows[at]]);
    let put = |writes: skein_client::Batch, row: &Row| match row.ttl {
        Some(ttl) => writes.put_with_ttl(&run.table, &row.key, row.value.clone(), ttl),
        None => writes.put(&run.table, &row.key, row.value.clone()),
    };
    let mut writes = rows.iter().copied().fold(skein_client::Batch::new(), put);
    for aborted in 0..=u8::MAX {
        writes = writes.id(run.run.transaction(run.deal, batch, alone, aborted));
        return match run.client.commit(&writes).await {
            Ok(written) => Ok(Ok(written.time)),
            // Another process may abort a transaction whose coordinator was lost. The abort is
            // final, so the batch is sent again under the next ID. A later run goes through the
            // same sequence of IDs.
            Err(Error::Aborted { .. }) => continue,
            Err(error) => rejection(error, &rows).map(Err),
        };
    }
    Err(LaneError::GaveUp("the transaction was aborted repeatedly".to_owned()))
}

/// Returns the reason if a write failed because of its rows, and otherwise the error that stops the
/// import.
fn rejection(error: Error, rows: &[&Row]) -> Result<String, LaneError> {
    match error {
        Error::Refused(refused)
            if matches!(refused.status, 400 | 413 | 415) || refused.kind == "duplicate" =>
        {
            Ok(refused.to_string())
        }
        Error::Invalid { .. } => Ok(error.to_string()),
        Error::Unknown { .. } => {
            Err(LaneError::Unknown { rows: rows.len(), line: rows[0].line, why: error.to_string() })
        }
        Error::Unavailable { .. } => Err(LaneError::GaveUp(error.to_string())),
        Error::Refused(refused) => Err(LaneError::Refused(refused.to_string())),
        error => Err(LaneError::Refused(error.to_string())),
    }
}
