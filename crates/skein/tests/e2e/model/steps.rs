//! The steps of a sequence: how they are generated, and how a failing sequence is shrunk.

use super::reference::{Body, Key, ON_DISK, Op, Table, Ttl, Write};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

/// The number of keys in each table. It is small, so that operations often hit the same key.
pub const KEYS: u8 = 6;
const HOUR: u64 = 3600;

/// Every step is valid in every state, so that any subsequence can be run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// A single-row write by the given user.
    Write(Op, &'static str),
    Batch(Vec<Op>, &'static str),
    Get(Key),
    BatchRead(Vec<Key>),
    /// Scans a table as it was this many scans ago.
    ReadPast(Table, usize),
    /// Deletes a half-open key range.
    DeleteRange(Table, u8, u8),
    /// Erases a half-open key range, and may wait until the rows have left the disks.
    Erase {
        table: Table,
        keys: (u8, u8),
        waits: bool,
    },
    /// A batch that deletes a half-open key range in the table of a write, and then writes.
    Replace(u8, u8, Op),
    /// Holds a half-open key range, or the rows with a tag, as they were this many scans ago.
    Hold(Table, Held, usize),
    Rewind(Table, usize),
    /// Resumes the table's watch, and compares the rows delivered so far with the model.
    Watch(Table),
    /// Waits until the triggers have seen the newest versions.
    Triggers,
    /// Waits until the second cell has the newest versions.
    Replicate,
    Empty(Table),
    DropAndRestore(Table),
    Rename(Table),
    ExportAndImport(Table),
    /// Adds a backup to the chain, and restores it into another cell.
    BackUpAndRestore,
    Reshard,
    Restart {
        kills: bool,
    },
    Wait {
        millis: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Held {
    Keys(u8, u8),
    Tag(u8),
}

struct Dice(Xoshiro256PlusPlus);

impl Dice {
    fn below(&mut self, bound: u32) -> u32 {
        self.0.random_range(0..bound)
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())].clone()
    }

    fn key(&mut self, table: Table) -> Key {
        (table, self.below(KEYS.into()) as u8)
    }

    fn op(&mut self, key: Key, serial: u32, is_alone: bool) -> Op {
        let body = match self.below(400) {
            0 if is_alone && key.0 != Table::Cache => Body::Large(format!("<{serial}>")),
            0..80 => Body::Text(format!("<{serial}>")),
            _ => Body::Json {
                n: self.below(3),
                tag: self.below(2) as u8,
                email: Some(self.below(8) as u8).filter(|email| *email < 4),
                padded: self.below(3) == 0,
            },
        };
        let write = match self.below(10) {
            0..4 => Write::Put(body),
            4 | 5 => Write::Create(body),
            6 | 7 => Write::Merge(self.below(3)),
            // A batch cannot append to a large value.
            8 if is_alone => Write::Append(format!("<{serial}>")),
            _ => return Op { key, write: Write::Delete, ttl: Ttl::Unset },
        };
        // Responses for an in-memory table do not report exactly when a sliding TTL expires.
        let idle = if key.0 == Table::Cache { HOUR } else { self.pick(&[1, 1, HOUR]) };
        let (seconds, micros) = (self.pick(&[1, HOUR]), self.pick(&[1, 20_000, 300_000]));
        let (unset, fixed) = (Ttl::Unset, Ttl::Seconds(seconds));
        let ttls = [
            unset,
            unset,
            unset,
            Ttl::Never,
            Ttl::Keep,
            fixed,
            Ttl::IfNew(seconds),
            Ttl::Idle(idle),
            Ttl::Until(micros),
        ];
        Op { key, write, ttl: self.pick(&ttls) }
    }

    fn step(&mut self, serial: u32) -> Step {
        let table = self.pick(&[Table::Docs, Table::Docs, Table::Brief, Table::Shared, Table::Cache]);
        let (key, user, back) = (self.key(table), self.pick(&["ann", "bob"]), self.below(30) as usize);
        let (on_disk, local) = (self.pick(&ON_DISK), self.pick(&[Table::Docs, Table::Docs, Table::Cache]));
        let other = self.key(on_disk);
        match self.below(1000) {
            0..520 => Step::Write(self.op(key, serial, true), user),
            520..630 if key != other => {
                Step::Batch(vec![self.op(key, serial, false), self.op(other, serial, false)], user)
            }
            520..690 => Step::Get(key),
            690..720 => Step::Hold(on_disk, Held::Keys(key.1, key.1 + 1 + other.1 / 2), back / 8),
            720..740 => Step::Hold(self.pick(&[Table::Docs, Table::Shared]), Held::Tag(key.1 % 2), back / 8),
            740..760 => match self.op(other, serial, false) {
                Op { write: Write::Merge(_), .. } => Step::Get(key),
                op => Step::Replace(key.1, key.1 + 3, op),
            },
            760..810 => Step::BatchRead(vec![other, self.key(Table::Brief)]),
            810..850 => Step::ReadPast(on_disk, back),
            850..856 => Step::Erase { table, keys: (key.1, key.1 + 1 + other.1 / 2), waits: back < 5 },
            856..870 => Step::DeleteRange(table, key.1, key.1 + 1 + other.1 / 2),
            870..910 => Step::Rewind(table, back),
            910..930 => Step::Watch(table),
            930..938 => Step::Triggers,
            938..946 => Step::Replicate,
            946..954 => Step::Empty(self.pick(&[local, Table::Brief])),
            954..962 => Step::DropAndRestore(local),
            962..970 => Step::Rename(local),
            970..978 => Step::ExportAndImport(table),
            978..981 => Step::BackUpAndRestore,
            981..985 => Step::Reshard,
            985..988 => Step::Restart { kills: self.below(2) == 0 },
            _ => Step::Wait { millis: self.pick(&[30, 200, 600]) },
        }
    }
}

pub fn draw(seed: u64, count: u32) -> Vec<Step> {
    let mut dice = Dice(Xoshiro256PlusPlus::seed_from_u64(seed));
    (0..count).map(|serial| dice.step(serial)).collect()
}

/// Applies every operation to rows with every property. Random sequences would take a long time to
/// reach the same coverage.
pub fn tour() -> Vec<Step> {
    use Table::{Brief, Cache, Docs, Shared};
    let json = Body::Json { n: 0, tag: 0, email: Some(0), padded: true };
    let write = |key, write, ttl| Step::Write(Op { key, write, ttl }, "ann");
    let small = |table| {
        let text = Write::Put(Body::Text("text".to_owned()));
        [
            write((table, 0), Write::Put(json.clone()), Ttl::Seconds(HOUR)),
            write((table, 1), text, Ttl::Idle(HOUR)),
        ]
    };
    let large = |table| write((table, 2), Write::Put(Body::Large(String::new())), Ttl::Never);
    let mut steps = [Docs, Brief, Shared, Cache].map(small).concat();
    steps.extend([Docs, Cache].map(Step::ExportAndImport));
    steps.extend([large(Docs), large(Shared), Step::ExportAndImport(Docs), Step::Triggers, Step::Replicate]);
    for table in [Docs, Cache] {
        steps.extend([Step::Watch(table), Step::Rename(table), Step::DropAndRestore(table)]);
    }
    for step in [Step::BackUpAndRestore, Step::Reshard, Step::Restart { kills: true }] {
        steps.extend(small(Cache).into_iter().chain([step]));
    }
    for (table, keys) in [(Docs, 0..3), (Cache, 0..2)] {
        let patch = |key| if key == 0 { Write::Merge(1) } else { Write::Append("more".to_owned()) };
        let put =
            |key| Op { key: (table, key), write: Write::Put(Body::Text("new".to_owned())), ttl: Ttl::Unset };
        steps.extend(small(table));
        steps.extend(keys.clone().map(|key| write((table, key), patch(key), Ttl::Unset)));
        steps.extend(keys.clone().map(|key| Step::Write(put(key), "bob")));
        steps.push(Step::Rewind(table, keys.len()));
        let batch = Step::Batch(keys.map(put).collect(), "bob");
        for step in [batch, Step::DeleteRange(table, 0, KEYS), Step::Empty(table)] {
            steps.extend([step, Step::Rewind(table, 1)]);
        }
    }
    steps.extend([Step::Erase { table: Docs, keys: (0, KEYS), waits: true }, Step::Rewind(Docs, 1)]);
    steps.extend(small(Cache).into_iter().chain([Step::Erase {
        table: Cache,
        keys: (0, KEYS),
        waits: false,
    }]));
    steps.extend([Step::Erase { table: Shared, keys: (0, 2), waits: false }, Step::ReadPast(Shared, 1)]);
    steps.extend([Step::Replicate, Step::BackUpAndRestore]);
    steps
}

/// Removes steps for as long as the sequence still fails (delta debugging: Zeller and Hildebrandt,
/// "Simplifying and Isolating Failure-Inducing Input", 2002).
pub fn shrink(mut steps: Vec<Step>, mut fails: impl FnMut(&[Step]) -> bool) -> Vec<Step> {
    let mut size = steps.len().div_ceil(2);
    while 0 < size {
        let (before, mut at) = (steps.len(), 0);
        while at < steps.len() {
            let rest = [&steps[..at], &steps[steps.len().min(at + size)..]].concat();
            if fails(&rest) { steps = rest } else { at += size }
        }
        if 1 < size || steps.len() == before {
            size /= 2;
        }
    }
    steps
}

#[test]
fn shrinking_leaves_only_the_steps_that_a_failure_needs() {
    let needed = [Step::Wait { millis: 1 }, Step::Wait { millis: 2 }];
    let mut steps = draw(1, 200);
    steps.insert(150, needed[1].clone());
    steps.insert(17, needed[0].clone());
    assert_eq!(shrink(steps, |steps| needed.iter().all(|step| steps.contains(step))), needed);
}
