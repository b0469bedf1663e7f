//! Records all requests and responses, and compares them with the data stored on the server.

use crate::torture::history::{History, Row, Versions, newest, version_at};
use crate::torture::rng::Rng;
use std::collections::BTreeMap;
use std::fmt;

/// A single write within a transaction.
#[derive(Clone)]
pub struct Change {
    /// The row.
    pub row: Row,
    /// The new value, which embeds the attempt number. `None` deletes the row.
    pub value: Option<String>,
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} := {}", self.row.0, self.row.1, brief(self.value.as_deref()))
    }
}

/// Abbreviates a value for use in messages.
pub fn brief(value: Option<&str>) -> String {
    let Some(value) = value else { return "nothing".to_owned() };
    format!("{}… ({} bytes)", value.chars().take(40).collect::<String>(), value.len())
}

/// The known outcome of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteCertainty {
    /// The server died before responding, or reported an unknown outcome.
    Unknown,
    /// Committed at this timestamp.
    Committed(u64),
    /// Not written. The decision is final.
    Dead,
    /// Not written, because the disk was full or the server was about to stop. The same ID may be
    /// tried again.
    Undecided,
    /// The outcome was unknown, and the write has not appeared so far. It has no transaction ID, so
    /// nothing prevents it from taking effect later.
    Missing,
}

/// A transaction that was sent.
#[derive(Debug, Clone)]
pub struct Attempt {
    /// The attempt number, embedded in every value that the attempt writes.
    pub number: u64,
    /// The transaction ID, if the client chose one.
    pub id: Option<String>,
    /// `PUT`, `POST` or `DELETE` for a single row, or `BATCH`.
    pub method: &'static str,
    /// The condition timestamp.
    pub condition: Option<u64>,
    /// The writes.
    pub changes: Vec<Change>,
    /// The outcome.
    pub fate: WriteCertainty,
}

/// A successful read: the newest version of a row at a given time.
#[derive(Debug, Clone)]
pub struct Seen {
    /// The row.
    pub row: Row,
    /// The read timestamp.
    pub at: u64,
    /// The timestamp of the version, or 0 if there was none.
    pub time: u64,
}

/// All attempts and reads so far.
#[derive(Clone, Default)]
pub struct Ledger {
    /// The attempts by number.
    pub attempts: BTreeMap<u64, Attempt>,
    /// The reads, unordered.
    pub seen: Vec<Seen>,
    /// Whether transactions may have equal timestamps, because several cohorts issue them
    /// independently.
    pub times_may_meet: bool,
    /// Whether a request can outlive its client. TCP retransmits the data of a closed connection,
    /// so a server may receive a request seconds after a partition has healed.
    pub requests_may_be_late: bool,
}

/// The number of the attempt that wrote this value.
fn number_of(value: &str) -> u64 {
    let number = value.strip_prefix("{\"n\":").and_then(|rest| rest.split(',').next());
    number.and_then(|n| n.parse().ok()).unwrap_or_else(|| panic!("no client wrote the value {value:?}"))
}

/// Finds a row that differs, and describes its state in both histories.
pub fn first_difference(found: &History, wanted: &History) -> Option<(Row, String, String)> {
    let row = found.keys().chain(wanted.keys()).find(|row| found.get(*row) != wanted.get(*row))?;
    let tell = |versions: Option<&Versions>| match versions {
        None => "not there".to_owned(),
        Some(versions) => {
            let versions =
                versions.iter().map(|(time, value)| format!("{time}: {}", brief(value.as_deref())));
            versions.collect::<Vec<_>>().join(", ")
        }
    };
    Some((row.clone(), tell(found.get(row)), tell(wanted.get(row))))
}

/// Generates a value of roughly `bytes` bytes that embeds its row and attempt number.
pub fn value_of(number: u64, row: &Row, bytes: usize) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    // Use random letters, because tables are compressed and repetitive text would take up very
    // little disk space.
    let mut rng = Rng::of(number);
    let mut pad = String::with_capacity(bytes + 8);
    while pad.len() < bytes {
        let letters = rng.next().to_le_bytes();
        pad.extend(letters.map(|letter| char::from(LETTERS[usize::from(letter) % 64])));
    }
    format!("{{\"n\":{number},\"row\":\"{}/{}\",\"pad\":\"{pad}\"}}", row.0, row.1)
}

/// The read of `row` that the scan of its table implies. The scan's timestamp was at least that of
/// the newest version that it returned.
fn scanned(history: &History, row: &Row) -> Seen {
    let table = history.iter().filter(|((table, _), _)| *table == row.0);
    let at = table.filter_map(|(_, versions)| versions.keys().next_back()).max().copied().unwrap_or(0);
    Seen { row: row.clone(), at, time: version_at(history, row, at).0 }
}

impl Ledger {
    /// Compares the complete contents of a server with all responses so far.
    ///
    /// An attempt with an unknown outcome is marked as committed if its values exist. If its values
    /// are missing and it has no transaction ID, it is marked as permanently failed (`Dead`), and
    /// the values must never appear later. If requests may be late, it is marked as `Missing`
    /// instead, and the values may appear only with a timestamp later than this scan.
    pub fn check(&mut self, history: &History) {
        let mut found: BTreeMap<u64, u64> = BTreeMap::new();
        for (row, versions) in history {
            for (time, value) in versions.iter().filter_map(|(time, v)| Some((time, v.as_ref()?))) {
                let number = number_of(value);
                let attempt = self.attempts.get(&number).unwrap_or_else(|| panic!("no attempt {number}"));
                let written =
                    attempt.changes.iter().any(|c| c.row == *row && c.value.as_ref() == Some(value));
                assert!(written, "{row:?} has at {time} a value that is not what was written: {attempt:?}");
                let before = found.insert(number, *time);
                assert!(before.is_none_or(|b| b == *time), "one transaction at two times: {attempt:?}");
            }
        }
        for attempt in self.attempts.values_mut() {
            let time = found.get(&attempt.number).copied();
            match (attempt.fate, time) {
                (WriteCertainty::Dead | WriteCertainty::Undecided, None) => {}
                (WriteCertainty::Dead | WriteCertainty::Undecided, Some(time)) => {
                    panic!("at {time} stands what was not written: {attempt:?}")
                }
                (WriteCertainty::Unknown | WriteCertainty::Missing, Some(time)) => {
                    attempt.fate = WriteCertainty::Committed(time)
                }
                (WriteCertainty::Unknown, None) if attempt.id.is_some() => {}
                (WriteCertainty::Unknown, None) if !self.requests_may_be_late => {
                    attempt.fate = WriteCertainty::Dead
                }
                (WriteCertainty::Unknown | WriteCertainty::Missing, None) => {
                    attempt.fate = WriteCertainty::Missing;
                    self.seen.extend(attempt.changes.iter().map(|change| scanned(history, &change.row)));
                }
                (WriteCertainty::Committed(said), _) => {
                    assert!(time.is_none_or(|t| t == said), "found at {time:?}: {attempt:?}");
                }
            }
            if let WriteCertainty::Committed(time) = attempt.fate {
                for change in &attempt.changes {
                    let there = history.get(&change.row).and_then(|versions| versions.get(&time));
                    assert!(there == Some(&change.value), "{change:?} is not in {attempt:?}");
                }
            }
        }
        for seen in &self.seen {
            let (time, _) = version_at(history, &seen.row, seen.at);
            assert_eq!(time, seen.time, "a read promised otherwise: {seen:?}");
        }
    }

    /// Runs the checks that need every outcome to be known: each deletion was requested, and no two
    /// transactions share a timestamp.
    pub fn check_settled(&self, history: &History) {
        let mut times: BTreeMap<u64, Vec<&Attempt>> = BTreeMap::new();
        for attempt in self.attempts.values() {
            match attempt.fate {
                WriteCertainty::Committed(time) => {
                    let others = times.entry(time).or_default();
                    let alone = others.is_empty() || self.times_may_meet;
                    assert!(alone, "transactions at one time: {attempt:?} and {others:?}");
                    others.push(attempt);
                }
                WriteCertainty::Dead | WriteCertainty::Undecided | WriteCertainty::Missing => {}
                WriteCertainty::Unknown => panic!("unsettled: {attempt:?}"),
            }
        }
        for (row, versions) in history {
            for time in versions.iter().filter(|(_, value)| value.is_none()).map(|(time, _)| time) {
                let wanted = times.get(time).is_some_and(|attempts| {
                    let mut changes = attempts.iter().flat_map(|attempt| &attempt.changes);
                    changes.any(|change| change.row == *row && change.value.is_none())
                });
                assert!(wanted, "no client deleted {row:?} at {time}");
            }
        }
    }

    /// Compares a scan of the newest versions with a scan of all versions.
    pub fn check_latest(history: &History, latest: &History) {
        let expected = newest(history);
        if let Some((row, found, wanted)) = first_difference(latest, &expected) {
            panic!("the newest of {row:?} is {found}, and should be {wanted}");
        }
    }

    /// Returns the number of attempts that committed, that were not written, and whose outcome is
    /// unknown.
    pub fn counts(&self) -> (usize, usize, usize) {
        let count =
            |wanted: fn(&WriteCertainty) -> bool| self.attempts.values().filter(|a| wanted(&a.fate)).count();
        (
            count(|fate| matches!(fate, WriteCertainty::Committed(_))),
            count(|fate| !matches!(fate, WriteCertainty::Committed(_) | WriteCertainty::Unknown)),
            count(|fate| matches!(fate, WriteCertainty::Unknown)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger(fate: WriteCertainty) -> (Ledger, History) {
        let rows: [Row; 2] = [("0x1", "a".into()), ("0x2", "b".into())];
        let value = value_of(1, &rows[0], 3);
        let changes = vec![
            Change { row: rows[0].clone(), value: Some(value.clone()) },
            Change { row: rows[1].clone(), value: None },
        ];
        let attempt = Attempt { number: 1, id: None, method: "BATCH", condition: None, changes, fate };
        let history = History::from([
            (rows[0].clone(), Versions::from([(7, Some(value))])),
            (rows[1].clone(), Versions::from([(7, None)])),
        ]);
        (Ledger { attempts: BTreeMap::from([(1, attempt)]), ..Ledger::default() }, history)
    }

    fn refuses(fate: WriteCertainty, spoil: impl FnOnce(&mut Ledger, &mut History)) {
        let (mut ledger, mut history) = ledger(fate);
        spoil(&mut ledger, &mut history);
        let check = std::panic::AssertUnwindSafe(|| {
            ledger.check(&history);
            ledger.check_settled(&history);
        });
        assert!(std::panic::catch_unwind(check).is_err());
    }

    #[test]
    fn the_ledger_takes_what_is_right() {
        let (mut ledger, history) = ledger(WriteCertainty::Committed(7));
        ledger.seen.push(Seen { row: ("0x1", "a".into()), at: 6, time: 0 });
        ledger.check(&history);
        ledger.check_settled(&history);
        let (mut unknown, history) = self::ledger(WriteCertainty::Unknown);
        unknown.check(&history);
        assert_eq!(unknown.counts(), (1, 0, 0));
    }

    /// Checks a scan that lacks the write at 7, and that has another version at `scanned_at`.
    fn miss_the_write(ledger: &mut Ledger, history: &mut History, scanned_at: u64) {
        let row: Row = ("0x1", "z".into());
        let changes = vec![Change { row: row.clone(), value: None }];
        let fate = WriteCertainty::Committed(scanned_at);
        ledger.attempts.insert(2, Attempt { number: 2, changes, fate, ..ledger.attempts[&1].clone() });
        let earlier = History::from([(row, Versions::from([(scanned_at, None)]))]);
        ledger.check(&earlier);
        ledger.check_settled(&earlier);
        history.extend(earlier);
    }

    #[test]
    fn a_late_request_may_take_effect_only_after_the_scan_that_missed_it() {
        let (mut ledger, mut history) = ledger(WriteCertainty::Unknown);
        ledger.requests_may_be_late = true;
        miss_the_write(&mut ledger, &mut history, 6);
        ledger.check(&history);
        assert_eq!(ledger.counts(), (2, 0, 0));
        refuses(WriteCertainty::Unknown, |ledger, history| {
            ledger.requests_may_be_late = true;
            miss_the_write(ledger, history, 8);
        });
        // No request outlives a single server that was killed.
        refuses(WriteCertainty::Unknown, |ledger, history| miss_the_write(ledger, history, 6));
    }

    #[test]
    fn the_ledger_notices_what_is_wrong() {
        refuses(WriteCertainty::Committed(8), |_, _| {});
        refuses(WriteCertainty::Dead, |_, _| {});
        // Half of a batch is missing, whether it was acknowledged or not.
        refuses(WriteCertainty::Committed(7), |_, history| drop(history.pop_last()));
        refuses(WriteCertainty::Unknown, |_, history| drop(history.pop_last()));
        refuses(WriteCertainty::Committed(7), |_, history| history.clear());
        // A deletion that was never requested, with its own timestamp or that of another write.
        refuses(WriteCertainty::Committed(7), |_, h| {
            drop(h.insert(("0x2", "c".into()), Versions::from([(9, None)])))
        });
        refuses(WriteCertainty::Committed(7), |_, h| {
            drop(h.insert(("0x2", "c".into()), Versions::from([(7, None)])))
        });
        // A read that found no row, even though the row had been written at the read timestamp.
        let read = Seen { row: ("0x1", "a".into()), at: 7, time: 0 };
        refuses(WriteCertainty::Committed(7), |ledger, _| ledger.seen.push(read));
        // A second transaction with the same timestamp.
        refuses(WriteCertainty::Committed(7), |ledger, history| {
            let row: Row = ("0x1", "z".into());
            let value = value_of(2, &row, 1);
            let mut other = ledger.attempts[&1].clone();
            other.number = 2;
            other.changes = vec![Change { row: row.clone(), value: Some(value.clone()) }];
            ledger.attempts.insert(2, other);
            history.insert(row, Versions::from([(7, Some(value))]));
        });
    }
}
