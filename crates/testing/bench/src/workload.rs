//! Workloads as data: the share of reads, the kind of writes, and the distribution of keys.

use crate::rng::Rng;
use keys::{SCRAMBLED_RANKS, Zipfian};
use skein_model::{locked, splitmix};
use std::sync::{Arc, Mutex};

mod keys;

pub(crate) use keys::Inserts;

/// A named mix of operations, or a baseline that measures the machine itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Workload {
    /// Write one random row
    Put,
    /// Read one random row and check its length
    Get,
    /// Half put, half get
    Mixed,
    /// Write two different random rows atomically
    Batch2,
    /// Write the same row from all clients
    Hot,
    /// Each client updates its own row, on condition that it is unchanged since its last update
    Cond,
    /// Read 100 consecutive rows, starting at a random one
    Range,
    /// Read the whole table as JSON Lines
    Scan,
    /// YCSB A: 50 % reads and 50 % updates, with Zipfian keys
    YcsbA,
    /// YCSB B: 95 % reads and 5 % updates, with Zipfian keys
    YcsbB,
    /// YCSB C: only reads, with Zipfian keys
    YcsbC,
    /// YCSB D: 95 % reads that favour the latest rows, and 5 % inserts
    YcsbD,
    /// YCSB E: 95 % scans of 1 to 100 rows from a Zipfian key, and 5 % inserts
    YcsbE,
    /// YCSB F: 50 % reads and 50 % read-modify-writes, with Zipfian keys
    YcsbF,
    /// Baseline: append a value to a preallocated file and `fdatasync` it, one at a time
    Fsync,
    /// Baseline: send about 200 bytes to a TCP echo server and back
    Loopback,
    /// Baseline: send the requests of `get` to a bare HTTP server with a fixed response
    Hello,
}

/// Which keys an operation uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spread {
    /// A random key with uniform distribution.
    Uniform,
    /// Only the first key.
    One,
    /// Scrambled Zipfian: a few keys are popular, and they are scattered over the key space.
    Zipfian,
    /// Zipfian by age: the most recently inserted key is the most popular.
    Latest,
}

/// The kind of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// One row, unconditionally.
    Put,
    /// Two different rows in one atomic batch.
    Pair,
    /// The client's own row, on condition that it is unchanged since the client's last write.
    Conditional,
    /// The next row after the prefilled rows. Each run starts again at the same row.
    Insert,
    /// A read and then a write of one row, timed together. As in YCSB, the pair is not atomic.
    ReadModify,
}

/// Number of rows in one operation of [`Workload::Range`].
const RANGE_ROWS: u64 = 100;

/// The parameters of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Percentage of reads. The other operations are writes.
    pub reads_percent: u8,
    /// Number of consecutive rows per read. With Zipfian keys, the maximum of a random number.
    pub rows_per_read: u64,
    /// The kind of the writes.
    pub write: Write,
    /// The distribution of the keys.
    pub spread: Spread,
}

impl Workload {
    /// The name on the command line and in the results.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Mixed => "mixed",
            Self::Batch2 => "batch2",
            Self::Hot => "hot",
            Self::Cond => "cond",
            Self::Range => "range",
            Self::Scan => "scan",
            Self::YcsbA => "ycsb-a",
            Self::YcsbB => "ycsb-b",
            Self::YcsbC => "ycsb-c",
            Self::YcsbD => "ycsb-d",
            Self::YcsbE => "ycsb-e",
            Self::YcsbF => "ycsb-f",
            Self::Fsync => "fsync",
            Self::Loopback => "loopback",
            Self::Hello => "hello",
        }
    }

    /// The parameters of the workload's row operations. `None` if it has none.
    pub fn shape(self) -> Option<Shape> {
        let (reads_percent, write, spread) = match self {
            Self::Put => (0, Write::Put, Spread::Uniform),
            Self::Get | Self::Range | Self::Hello => (100, Write::Put, Spread::Uniform),
            Self::Mixed => (50, Write::Put, Spread::Uniform),
            Self::Batch2 => (0, Write::Pair, Spread::Uniform),
            Self::Hot => (0, Write::Put, Spread::One),
            Self::Cond => (0, Write::Conditional, Spread::One),
            Self::YcsbA => (50, Write::Put, Spread::Zipfian),
            Self::YcsbB => (95, Write::Put, Spread::Zipfian),
            Self::YcsbC => (100, Write::Put, Spread::Zipfian),
            Self::YcsbD => (95, Write::Insert, Spread::Latest),
            Self::YcsbE => (95, Write::Insert, Spread::Zipfian),
            Self::YcsbF => (50, Write::ReadModify, Spread::Zipfian),
            Self::Scan | Self::Fsync | Self::Loopback => return None,
        };
        let rows_per_read = if matches!(self, Self::Range | Self::YcsbE) { RANGE_ROWS } else { 1 };
        Some(Shape { reads_percent, rows_per_read, write, spread })
    }

    /// Whether the workload is a machine baseline and needs no database.
    pub fn is_limit(self) -> bool {
        matches!(self, Self::Fsync | Self::Loopback | Self::Hello)
    }
}

/// An operation for a client. Rows have numbers; each target maps them to its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Write row `key`.
    Put {
        /// Number of the row.
        key: u64,
    },
    /// Read row `key`.
    Get {
        /// Number of the row.
        key: u64,
    },
    /// Write both rows atomically.
    Pair {
        /// Numbers of the rows; always different.
        keys: [u64; 2],
    },
    /// Update the client's own row, on condition that it is unchanged since the client's last
    /// write.
    Conditional,
    /// Read the rows `first` to `first + count - 1`, which are consecutive in the order of keys.
    Range {
        /// Number of the first row.
        first: u64,
        /// Number of rows; at least 1.
        count: u64,
    },
    /// Read the whole table.
    Scan,
    /// Write the rows `first` to `first + count - 1` in as few requests as possible.
    Fill {
        /// Number of the first row.
        first: u64,
        /// Number of rows.
        count: u64,
    },
}

/// The sequence of operations of one client. It depends only on workload, number of keys, seed and
/// client, except that inserted keys also depend on the progress of the other clients.
#[derive(Clone, Debug)]
pub struct Ops {
    shape: Option<Shape>,
    keys: u64,
    rng: Rng,
    zipfian: Zipfian,
    inserts: Arc<Mutex<Inserts>>,
    pending_insert: Option<u64>,
    write_back: Option<Op>,
}

impl Ops {
    /// Creates the operations of client number `client` over rows `0..keys`. A two-row workload
    /// needs at least 2 rows.
    pub fn new(workload: Workload, keys: u64, seed: u64, client: u64) -> Self {
        let (shape, keys) = (workload.shape(), keys.max(1));
        let is_latest = shape.is_some_and(|shape| shape.spread == Spread::Latest);
        Ops {
            shape,
            keys,
            rng: Rng::new(seed, client),
            zipfian: Zipfian::new(if is_latest { keys } else { SCRAMBLED_RANKS }),
            inserts: Arc::default(),
            pending_insert: None,
            write_back: None,
        }
    }

    /// Shares the sequence of inserted keys with the other clients of a run.
    pub(crate) fn sharing(self, inserts: Arc<Mutex<Inserts>>) -> Self {
        Ops { inserts, ..self }
    }

    /// Returns the write that must follow, if the last operation began a read-modify-write.
    pub(crate) fn take_write_back(&mut self) -> Option<Op> {
        self.write_back.take()
    }

    fn key(&mut self, spread: Spread) -> u64 {
        match spread {
            Spread::Uniform => self.rng.below(self.keys),
            Spread::One => 0,
            Spread::Zipfian => splitmix::mix(self.zipfian.sample(&mut self.rng)) % self.keys,
            Spread::Latest => {
                let newest = self.keys - 1 + locked(&self.inserts).completed();
                newest - self.zipfian.sample(&mut self.rng)
            }
        }
    }

    /// Returns the next operation, once the previous one has ended. The sequence is infinite.
    pub fn next_op(&mut self) -> Op {
        let Some(shape) = self.shape else { return Op::Scan };
        if let Some(number) = self.pending_insert.take() {
            locked(&self.inserts).complete(number);
        }
        let reads = match shape.reads_percent {
            0 => false,
            100 => true,
            share => self.rng.below(100) < u64::from(share),
        };
        if reads && shape.rows_per_read == 1 {
            return Op::Get { key: self.key(shape.spread) };
        }
        if reads && shape.spread == Spread::Zipfian {
            let first = self.key(shape.spread);
            let count = 1 + self.rng.below(shape.rows_per_read);
            return Op::Range { first, count: count.min(self.keys - first) };
        }
        if reads {
            let count = shape.rows_per_read.min(self.keys);
            return Op::Range { first: self.rng.below(self.keys - count + 1), count };
        }
        match shape.write {
            Write::Put => Op::Put { key: self.key(shape.spread) },
            Write::Conditional => Op::Conditional,
            Write::Insert => {
                let number = locked(&self.inserts).begin();
                self.pending_insert = Some(number);
                Op::Put { key: self.keys + number }
            }
            Write::ReadModify => {
                let key = self.key(shape.spread);
                self.write_back = Some(Op::Put { key });
                Op::Get { key }
            }
            Write::Pair => {
                let first = self.key(shape.spread);
                // A step of 1 to `keys - 1` always leads to a different row.
                let step = 1 + self.rng.below(self.keys.saturating_sub(1));
                Op::Pair { keys: [first, (first + step) % self.keys] }
            }
        }
    }
}

/// Maps each random byte to one of 64 characters that need no escape in JSON: `/` to `N`, and `_`
/// to `~`.
fn characters(random: u64) -> [u8; 8] {
    const EACH_BYTE: u64 = 0x0101_0101_0101_0101;
    let gap = (random & (0x20 * EACH_BYTE)) >> 1;
    ((random & (0x3F * EACH_BYTE)) + gap + 0x2F * EACH_BYTE).to_le_bytes()
}

/// Random values of a fixed size: JSON strings, including the quotes.
///
/// Every character is drawn independently, so LZ4 and Snappy find no repetition within or across
/// values. JSON cannot hold arbitrary bytes, so an entropy coder such as zstd can still save 25 %.
#[derive(Clone, Debug)]
pub struct Values {
    value: Vec<u8>,
    rng: Rng,
}

impl Values {
    /// Shortest value: the quotes of an empty string.
    pub const BYTES_MIN: usize = 2;

    /// Creates values of `bytes` bytes (at least [`Values::BYTES_MIN`]) for client number `client`.
    pub fn new(bytes: usize, seed: u64, client: u64) -> Self {
        let bytes = bytes.max(Self::BYTES_MIN);
        Values { value: vec![b'"'; bytes], rng: Rng::new(!seed, client) }
    }

    /// Size of each value in bytes.
    pub fn bytes(&self) -> usize {
        self.value.len()
    }

    /// Returns the next value.
    pub fn next_value(&mut self) -> &[u8] {
        let end = self.value.len() - 1;
        let (words, rest) = self.value[1..end].as_chunks_mut::<8>();
        for word in words {
            *word = characters(self.rng.next_u64());
        }
        let last = characters(self.rng.next_u64());
        rest.copy_from_slice(&last[..rest.len()]);
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::ValueEnum;

    fn first_ops(workload: Workload, keys: u64, seed: u64, client: u64) -> Vec<Op> {
        let mut ops = Ops::new(workload, keys, seed, client);
        (0..500).map(|_| ops.next_op()).collect()
    }

    #[test]
    fn the_same_seed_asks_the_same_questions() {
        for workload in Workload::value_variants() {
            assert_eq!(first_ops(*workload, 1000, 5, 2), first_ops(*workload, 1000, 5, 2));
        }
    }

    #[test]
    fn another_seed_or_client_asks_other_questions() {
        assert_ne!(first_ops(Workload::Put, 1000, 5, 2), first_ops(Workload::Put, 1000, 6, 2));
        assert_ne!(first_ops(Workload::Put, 1000, 5, 2), first_ops(Workload::Put, 1000, 5, 3));
    }

    #[test]
    fn mixed_is_about_half_reads() {
        let reads =
            first_ops(Workload::Mixed, 9, 1, 0).iter().filter(|op| matches!(op, Op::Get { .. })).count();
        assert!((200..300).contains(&reads), "{reads} of 500");
    }

    #[test]
    fn ycsb_workloads_have_the_standard_mixes() {
        // Percentages of reads, updates, inserts, scans and read-modify-writes.
        for (workload, expected) in [
            (Workload::YcsbA, [50, 50, 0, 0, 0]),
            (Workload::YcsbB, [95, 5, 0, 0, 0]),
            (Workload::YcsbC, [100, 0, 0, 0, 0]),
            (Workload::YcsbD, [95, 0, 5, 0, 0]),
            (Workload::YcsbE, [0, 0, 5, 95, 0]),
            (Workload::YcsbF, [50, 0, 0, 0, 50]),
        ] {
            let mut ops = Ops::new(workload, 1000, 1, 0);
            let mut counts = [0u64; 5];
            for _ in 0..200_000 {
                let kind = match (ops.next_op(), ops.take_write_back()) {
                    (Op::Get { key }, None) if key < 1000 + counts[2] => 0,
                    (Op::Put { key }, None) if key < 1000 => 1,
                    (Op::Put { key }, None) if key == 1000 + counts[2] => 2,
                    (Op::Range { first, count: count @ 1..=100 }, None) if first + count <= 1000 => 3,
                    (Op::Get { key }, Some(Op::Put { key: written })) if key == written => 4,
                    other => panic!("{workload:?}: {other:?}"),
                };
                counts[kind] += 1;
            }
            assert_eq!(counts.map(|count| (count + 1000) / 2000), expected, "{workload:?}");
        }
    }

    #[test]
    fn the_most_popular_zipfian_key_is_scrambled_and_gets_about_four_percent() {
        let mut ops = Ops::new(Workload::YcsbC, 100_000, 1, 0);
        let popular = Op::Get { key: splitmix::mix(0) % 100_000 };
        let count = (0..10_000).filter(|_| ops.next_op() == popular).count();
        assert!((300..460).contains(&count), "{count}");
    }

    #[test]
    fn the_latest_distribution_follows_the_inserts_of_other_clients() {
        let mut writer = Ops::new(Workload::YcsbD, 1000, 1, 0);
        let mut reader = Ops::new(Workload::YcsbD, 1000, 1, 1).sharing(writer.inserts.clone());
        let inserted = (0..2000).filter(|_| matches!(writer.next_op(), Op::Put { .. })).count() as u64;
        let recent = (0..1000).filter(|_| reader.key(Spread::Latest) >= 990 + inserted).count();
        assert!((300..480).contains(&recent), "{recent}");
    }

    #[test]
    fn a_pair_never_names_one_row_twice() {
        for keys in [2, 3, 1000] {
            for op in first_ops(Workload::Batch2, keys, 11, 4) {
                let Op::Pair { keys: [a, b] } = op else { panic!("{op:?}") };
                assert!(a != b && a < keys && b < keys, "{op:?} of {keys}");
            }
        }
    }

    #[test]
    fn a_range_has_all_its_rows_within_the_spread() {
        for keys in [1, 99, 100, 101, 5000] {
            for op in first_ops(Workload::Range, keys, 3, 1) {
                let Op::Range { first, count } = op else { panic!("{op:?}") };
                assert!(count == keys.min(100) && first + count <= keys, "{op:?} of {keys}");
            }
        }
    }

    #[test]
    fn a_hot_workload_touches_one_row() {
        assert!(first_ops(Workload::Hot, 1000, 5, 2).iter().all(|op| *op == Op::Put { key: 0 }));
    }

    #[test]
    fn names_are_those_of_the_command_line() {
        for workload in Workload::value_variants() {
            assert_eq!(workload.to_possible_value().unwrap().get_name(), workload.name());
        }
    }

    #[test]
    fn values_are_json_strings_of_exactly_the_size_asked_for() {
        for bytes in [2, 3, 100, 70_000] {
            let mut values = Values::new(bytes, 1, 2);
            for _ in 0..20 {
                let value = values.next_value();
                assert_eq!(value.len(), bytes);
                let text: String = serde_json::from_slice(value).unwrap();
                assert_eq!(text.len(), bytes - 2);
            }
        }
    }

    #[test]
    fn no_substring_repeats_across_values() {
        let mut values = Values::new(1000, 1, 2);
        let block: Vec<u8> = (0..100).flat_map(|_| values.next_value().to_vec()).collect();
        let mut seen = std::collections::HashSet::new();
        assert!(block.windows(8).all(|window| seen.insert(window)));
    }

    #[test]
    fn values_differ_from_one_another_but_not_from_run_to_run() {
        let mut a = Values::new(100, 1, 2);
        let mut b = Values::new(100, 1, 2);
        let (first, second) = (a.next_value().to_vec(), a.next_value().to_vec());
        assert_ne!(first, second);
        assert_eq!(b.next_value(), first);
        assert_eq!(b.next_value(), second);
    }
}
