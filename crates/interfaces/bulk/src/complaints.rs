//! Groups invalid input lines by reason, so that a thousand lines with the same error produce a
//! single line in the report.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The maximum number of distinct reasons to keep. Lines with any other reason are only counted.
const REASONS_MAX: usize = 20;
/// The maximum number of line numbers to keep per reason.
const LINES_MAX: usize = 5;

/// Invalid lines, grouped by reason.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Complaints {
    /// The total number of invalid lines.
    pub total: u64,
    reasons: Vec<Reason>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Reason {
    reason: String,
    count: u64,
    /// The first few line numbers with this reason, in ascending order.
    lines: Vec<u64>,
}

impl Complaints {
    /// Records an invalid line.
    pub fn add(&mut self, bad: BadLine) {
        self.add_all(Reason { reason: bad.reason, count: 1, lines: vec![bad.line] });
    }

    /// Adds all lines from another collection.
    pub fn merge(&mut self, others: &Complaints) {
        let named: u64 = others.reasons.iter().map(|reason| reason.count).sum();
        self.total += others.total - named;
        others.reasons.iter().cloned().for_each(|reason| self.add_all(reason));
    }

    fn add_all(&mut self, more: Reason) {
        self.total += more.count;
        let has_room = self.reasons.len() < REASONS_MAX;
        match self.reasons.iter_mut().find(|known| known.reason == more.reason) {
            Some(known) => {
                known.count += more.count;
                known.lines.extend(more.lines);
                known.lines.sort_unstable();
                known.lines.truncate(LINES_MAX);
            }
            None if has_room => self.reasons.push(more),
            None => {}
        }
    }

    /// Displays one indented line per reason, in file order. `unit` is what the numbers count.
    pub fn list(&self, unit: &str) -> impl fmt::Display {
        fmt::from_fn(move |f| self.write(f, unit))
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, unit: &str) -> fmt::Result {
        let mut reasons: Vec<&Reason> = self.reasons.iter().collect();
        reasons.sort_by_key(|reason| reason.lines.first());
        for Reason { reason, count, lines } in reasons {
            let numbers: Vec<String> = lines.iter().map(u64::to_string).collect();
            let more = count - lines.len() as u64;
            let (last, first) = numbers.split_last().map_or(("", &[][..]), |(last, first)| (last, first));
            match (first, more) {
                ([], 0) => write!(f, "\n  {unit} {last}: {reason}")?,
                (_, 0) => write!(f, "\n  {unit}s {} and {last}: {reason}", first.join(", "))?,
                _ => write!(f, "\n  {unit}s {} and {more} more: {reason}", numbers.join(", "))?,
            }
        }
        match self.total - self.reasons.iter().map(|reason| reason.count).sum::<u64>() {
            0 => Ok(()),
            more => write!(f, "\n  and {more} more"),
        }
    }
}

/// A line that is not a valid row and is skipped.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BadLine {
    /// The 1-based line number. For CSV, this is the line on which the record starts.
    pub line: u64,
    /// The reason that the line is invalid.
    pub reason: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complaints(lines: impl IntoIterator<Item = (u64, String)>) -> Complaints {
        let mut all = Complaints::default();
        lines.into_iter().for_each(|(line, reason)| all.add(BadLine { line, reason }));
        all
    }

    #[test]
    fn equal_reasons_take_one_line() {
        let no_key = |line| (line, "it has no key".to_owned());
        let mut all = complaints([no_key(9), (2, "nonsense".to_owned()), no_key(3)]);
        assert_eq!(all.list("line").to_string(), "\n  line 2: nonsense\n  lines 3 and 9: it has no key");
        assert!(all.list("row").to_string().starts_with("\n  row 2: nonsense\n  rows 3"));
        all.merge(&complaints((10..7000).map(no_key)));
        assert_eq!(all.total, 6993);
        assert!(
            all.list("line").to_string().ends_with("\n  lines 3, 9, 10, 11, 12 and 6987 more: it has no key"),
            "{all:?}"
        );
    }

    #[test]
    fn many_different_reasons_are_counted_in_the_end() {
        let mut all = complaints((1..=50).map(|line| (line, format!("reason {line}"))));
        assert!(all.list("line").to_string().ends_with("\n  line 20: reason 20\n  and 30 more"), "{all:?}");
        all.merge(&all.clone());
        assert_eq!(all.total, 100);
        assert!(all.list("line").to_string().ends_with("\n  and 60 more"), "{all:?}");
    }
}
