//! Model-based test of the operator's procedures for replication groups, in random sequences.
//!
//! Each procedure starts from the state left by earlier procedures, including epochs, divergent
//! writes, former sites, and backups and disk snapshots taken at any earlier point. After each
//! procedure, all cells must agree on the writer and hold exactly the writes that a second cell has
//! confirmed.

use super::ending::equal_heads;
use super::stage::{Act, CARTS, GROUP, ORDERS, Stage, soon};
use bytes::Bytes;
use skein_backup::Snapshot;
use skein_check::Row;
use skein_geo::{CopiesWanted, Geo};
use skein_model::{ContentType, RowOp, TableId, Value, WriteOp};
use skein_storage::drives::MemDrives;
use std::collections::BTreeMap;

const STEPS: usize = 6;
const KEYS: u64 = 8;

#[derive(Debug, Clone, Copy)]
enum Procedure {
    Switchover,
    Failover,
    Restore,
    Rollback,
    Outage,
}

struct Operator<'a> {
    stage: &'a Stage,
    /// The name of the writer cell for the orders table.
    writer: &'static str,
    expected: BTreeMap<Row, Bytes>,
    /// The saved backups and disk snapshots, by region. Not every region has them.
    backups: BTreeMap<usize, Snapshot>,
    disks: BTreeMap<usize, MemDrives>,
}

pub async fn run(stage: &Stage) -> Result<(), String> {
    use Procedure::*;
    let (expected, backups, disks) = Default::default();
    let mut operator = Operator { stage, writer: "ams", expected, backups, disks };
    for _ in 0..STEPS {
        operator.write_some(operator.writer()).await?;
        operator.settle().await?;
        let region = stage.pick(&[operator.writer(), stage.pick(&stage.living())]);
        operator.save(stage.pick(&stage.living())).await?;
        let procedure = stage.pick(&[Switchover, Failover, Restore, Restore, Rollback, Rollback, Outage]);
        stage.trace.say(|| format!("procedure {procedure:?} of {}", stage.regions[region].name));
        let done = async {
            match procedure {
                Switchover => operator.switchover().await?,
                Failover => operator.failover(stage.pick(&stage.others(operator.writer()))).await?,
                Restore => operator.restore(region).await?,
                Rollback => operator.rollback(region).await?,
                Outage => operator.outage(region).await?,
            }
            stage.wan.heal();
            operator.settle().await
        };
        done.await.map_err(|why| format!("{procedure:?} of {}: {why}", stage.regions[region].name))?;
    }
    operator.write_some(operator.writer()).await?;
    operator.settle().await
}

impl Operator<'_> {
    fn writer(&self) -> usize {
        self.stage.living().into_iter().find(|it| self.stage.regions[*it].name == self.writer).unwrap_or(0)
    }

    /// Writes or deletes a random row. With `is_confirmed`, waits until a second cell has it.
    async fn write(
        &self,
        region: usize,
        table: TableId,
        is_confirmed: bool,
    ) -> Result<(Row, Option<Bytes>), String> {
        let stage = self.stage;
        let row = Row { table, key: format!("k{}", stage.draw(KEYS)).into() };
        let value = (stage.draw(3) != 0).then(|| Bytes::from(stage.micros().to_string()));
        let update = |bytes| WriteOp::Update(Value { content_type: ContentType::Json, bytes });
        let ops = vec![RowOp::new(table, row.key.clone(), value.clone().map_or(WriteOp::Delete, update))];
        let write = async move |cell: Geo| {
            let plan = cell.plan_copies(&ops, CopiesWanted::Count(2)).map_err(|it| it.to_string())?;
            let outcome = cell.write_ops(ops, soon()).await.map_err(|it| it.to_string())?;
            let time = outcome.committed().ok_or("it was not committed")?;
            ensure!(!is_confirmed || cell.await_copies(&plan, time, soon()).await.reached, "it has no copy");
            Ok(())
        };
        stage.insist("a write", region, write).await?;
        stage.trace.say(|| format!("{} has written {row:?} = {value:?}", stage.regions[region].name));
        stage.count("commits");
        Ok((row, value))
    }

    fn expect(&mut self, (row, value): (Row, Option<Bytes>)) {
        match value {
            Some(value) => self.expected.insert(row, value),
            None => self.expected.remove(&row),
        };
    }

    /// Makes confirmed writes to the tables that are writable in a region.
    async fn write_some(&mut self, region: usize) -> Result<(), String> {
        for _ in 0..self.stage.draw(6) {
            let table =
                if region == self.writer() { self.stage.pick(&[ORDERS, ORDERS, CARTS]) } else { CARTS };
            let written = self.write(region, table, true).await?;
            self.expect(written);
        }
        Ok(())
    }

    async fn settle(&self) -> Result<(), String> {
        let stage = self.stage;
        // Wait for the link status to refresh, because it can be up to a second out of date.
        stage.pause(1_500).await;
        let is_settled = async || {
            for region in stage.living() {
                let status = stage.linked(region).await?;
                ensure!(
                    status.ranges[0].writer == self.writer,
                    "the writer is not {}: {status:?}",
                    self.writer
                );
                let is_close = status.links.iter().all(|it| it.lag_seconds.is_some_and(|lag| lag < 1.5));
                ensure!(is_close, "a link lags: {status:?}");
            }
            let heads = equal_heads(stage).await?;
            for row in heads.keys().chain(self.expected.keys()) {
                let (found, expected) =
                    (heads.get(row).and_then(|it| it[0].value.as_ref()), self.expected.get(row));
                ensure!(found == expected, "{row:?} is {found:?} in all cells instead of {expected:?}");
            }
            Ok(())
        };
        stage.until("the cells to have the confirmed writes", is_settled).await
    }

    /// Takes a backup and a disk snapshot of a region. An existing backup or snapshot is kept
    /// instead of being replaced.
    async fn save(&mut self, region: usize) -> Result<(), String> {
        let backup = match self.backups.remove(&region) {
            Some(older) => older,
            None => self.stage.back_up(region).await?,
        };
        self.backups.insert(region, backup);
        let machine = self.stage.regions[region].machines.start;
        self.disks.entry(region).or_insert_with(|| self.stage.machines.borrow()[machine].drives.killed());
        Ok(())
    }

    async fn switchover(&mut self) -> Result<(), String> {
        let (stage, from) = (self.stage, self.writer());
        let to = stage.regions[stage.pick(&stage.others(from))].name;
        stage
            .insist("a switchover", from, async move |cell| cell.hand_over(GROUP, to, None, soon()).await)
            .await?;
        stage.count("hand-overs");
        self.writer = to;
        Ok(())
    }

    async fn take_over(&mut self, successor: usize, lost: usize) -> Result<(), String> {
        self.stage.until("a failover", async || self.stage.take_over(successor, &[lost]).await).await?;
        self.writer = self.stage.regions[successor].name;
        Ok(())
    }

    /// Isolates the writer and fails over to `successor`. The old writer makes divergent writes,
    /// which may end up in its backup.
    async fn failover(&mut self, successor: usize) -> Result<(), String> {
        let old = self.writer();
        self.stage.isolate(old);
        match self.stage.take_over(successor, &[old]).await {
            Ok(_) => self.writer = self.stage.regions[successor].name,
            // A failover would lose confirmed writes, so the operator waits for the old writer.
            Err(why) if why.contains("no reachable cell has all") => return Ok(()),
            Err(_) => self.take_over(successor, old).await?,
        }
        for _ in 0..self.stage.draw(3) {
            self.write(old, ORDERS, false).await?;
        }
        let written = self.write(successor, ORDERS, false).await?;
        self.expect(written);
        self.save(old).await
    }

    /// Writes to a region. If there are three regions, sometimes isolates another region first so
    /// that it misses the writes, and returns the isolated region.
    async fn write_unevenly(&mut self, region: usize) -> Result<Option<usize>, String> {
        let (stage, others) = (self.stage, self.stage.others(region));
        self.save(region).await?;
        let lagging = (others.len() == 2 && stage.draw(2) == 0).then(|| stage.pick(&others));
        lagging.inspect(|it| stage.isolate(*it));
        self.write_some(region).await?;
        stage.pause(stage.pick(&[0, 5_000])).await;
        Ok(lagging)
    }

    /// Destroys and restores a region, sometimes with a failover before or during its initial sync.
    async fn restore(&mut self, region: usize) -> Result<(), String> {
        let (stage, was_writer) = (self.stage, region == self.writer());
        let Some(spare) = stage.regions.get(region + stage.plan.cells.len()) else { return Ok(()) };
        self.write_unevenly(region).await?;
        let survivors = stage.others(region);
        stage.demolish(region);
        stage.calm().await;
        stage.wan.heal();
        if was_writer && stage.draw(3) == 0 {
            self.take_over(stage.pick(&survivors), region).await?;
        }
        spare.backup.set(self.backups.remove(&region));
        spare.exists.set(true);
        stage.count("restores");
        stage.apply_document(&stage.living(), 2).await?;
        let writer = self.writer();
        match survivors.iter().find(|it| **it != writer) {
            Some(successor) if survivors.contains(&writer) && stage.draw(2) == 0 => {
                self.failover(*successor).await
            }
            _ => Ok(()),
        }
    }

    /// Rolls a region's disk back to its snapshot. The cell that can detect the rollback may
    /// initially be cut off.
    async fn rollback(&mut self, region: usize) -> Result<(), String> {
        let (stage, machine) = (self.stage, self.stage.regions[region].machines.start);
        let lagging = self.write_unevenly(region).await?;
        stage.act_in(0, Act::Stop(machine));
        stage.calm().await;
        stage.machines.borrow_mut()[machine].drives =
            self.disks.remove(&region).ok_or("there is no snapshot")?;
        stage.wan.heal();
        let informed =
            stage.others(region).into_iter().filter(|it| lagging.is_some_and(|lagging| lagging != *it));
        informed.for_each(|it| stage.isolate(it));
        stage.act_in(0, Act::Start(machine));
        stage.count("rollbacks");
        // Reapply the group document, because another cell may have been restored since the
        // snapshot was taken.
        stage.apply_document(&stage.living(), 2).await?;
        stage.pause(stage.pick(&[stage.draw(3_000), 7_000])).await;
        // Sometimes isolate the rolled-back cell, so that the other two cells sync with each other
        // before the rollback is detected.
        if lagging.is_some() && stage.draw(2) == 0 {
            stage.wan.heal();
            stage.isolate(region);
            stage.pause(7_000).await;
        }
        Ok(())
    }

    /// Makes a region unreachable, sometimes for longer than the history retention period.
    async fn outage(&mut self, region: usize) -> Result<(), String> {
        self.stage.isolate(region);
        for _ in 0..3 {
            let written = self.write(self.writer(), ORDERS, false).await?;
            self.expect(written);
        }
        self.stage.pause(7_000).await;
        Ok(())
    }
}
