//! Counts the events in a run. A run with too little activity proves nothing, and is treated as a
//! failure.

use std::collections::BTreeMap;

/// Event counts by name.
#[derive(Debug, Clone, Default)]
pub struct Tally(BTreeMap<&'static str, u64>);

impl Tally {
    /// Counts one event.
    pub fn count(&mut self, what: &'static str) {
        self.add(what, 1);
    }

    /// Counts `n` events.
    pub fn add(&mut self, what: &'static str, n: u64) {
        *self.0.entry(what).or_default() += n;
    }

    /// The count of an event.
    pub fn get(&self, what: &str) -> u64 {
        self.0.get(what).copied().unwrap_or(0)
    }

    /// All counts, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().map(|(what, n)| (*what, *n))
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Tally) {
        for (what, n) in other.iter() {
            self.add(what, n);
        }
    }

    /// Checks that each of these events happened often enough. The error names the first one that
    /// did not.
    pub fn require(&self, wanted: impl IntoIterator<Item = (&'static str, u64)>) -> Result<(), String> {
        for (what, least) in wanted {
            let n = self.get(what);
            if n < least {
                return Err(format!(
                    "too little happened: {n} of \"{what}\", and a run that shows something has {least}"
                ));
            }
        }
        Ok(())
    }
}
