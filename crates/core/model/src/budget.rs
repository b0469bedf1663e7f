//! Per-transaction metering of CPU work and memory.
//!
//! The size of a request is a poor predictor of its cost: a patch of a few bytes can rewrite a
//! large value, or double its size in each step. The code therefore charges a [`Budget`] before it
//! parses, copies or allocates, and stops when the budget is exhausted. Costs are measured in
//! abstract units rather than time, so they are the same on every machine.

/// An amount of work and memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Cost {
    /// CPU work. One unit is the work of parsing one byte of JSON.
    pub work: usize,
    /// Bytes used by the output and by live temporary data.
    pub bytes: usize,
}

impl Cost {
    /// The limit for work that may run on a runtime thread or in the sequencer: about a
    /// millisecond.
    pub const INLINE: Cost = Cost { work: 512 << 10, bytes: 256 << 10 };
    /// The limit for one transaction: a few tenths of a second of CPU time, and enough memory for
    /// three maximum-size values.
    pub const TRANSACTION: Cost = Cost { work: 128 << 20, bytes: 48 << 20 };
    /// No limit.
    pub const UNLIMITED: Cost = Cost { work: usize::MAX, bytes: usize::MAX };

    /// The sum of two costs.
    pub fn plus(self, other: Cost) -> Cost {
        Cost { work: self.work.saturating_add(other.work), bytes: self.bytes.saturating_add(other.bytes) }
    }

    /// What remains of this limit after `used`.
    pub fn minus(self, used: Cost) -> Cost {
        Cost { work: self.work.saturating_sub(used.work), bytes: self.bytes.saturating_sub(used.bytes) }
    }

    /// Whether both work and bytes are within a limit.
    pub fn is_within(self, limit: Cost) -> bool {
        self.work <= limit.work && self.bytes <= limit.bytes
    }
}

/// A [`Budget`] is exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the CPU or memory limit was exceeded")]
pub struct OverBudget;

/// A running total of costs, with a limit.
#[derive(Debug)]
pub struct Budget {
    used: Cost,
    limit: Cost,
}

impl Budget {
    /// Creates an unused budget with this limit.
    pub fn new(limit: Cost) -> Budget {
        Budget { used: Cost::default(), limit }
    }

    /// The total cost charged so far.
    pub fn used(&self) -> Cost {
        self.used
    }

    /// Charges units of [work](Cost::work).
    pub fn work(&mut self, units: usize) -> Result<(), OverBudget> {
        self.charge(Cost { work: units, bytes: 0 })
    }

    /// Charges the work of reading or copying bytes without parsing them.
    pub fn copy(&mut self, bytes: usize) -> Result<(), OverBudget> {
        self.work(bytes / 4)
    }

    /// Charges memory.
    pub fn allocate(&mut self, bytes: usize) -> Result<(), OverBudget> {
        self.charge(Cost { work: 0, bytes })
    }

    /// Runs a closure that makes only temporary allocations. The memory that it charges is refunded
    /// afterwards, but the work is not.
    pub fn temporarily<T>(&mut self, run: impl FnOnce(&mut Budget) -> T) -> T {
        let before = self.used.bytes;
        let result = run(self);
        self.used.bytes = before;
        result
    }

    fn charge(&mut self, cost: Cost) -> Result<(), OverBudget> {
        self.used = self.used.plus(cost);
        if self.used.is_within(self.limit) { Ok(()) } else { Err(OverBudget) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_memory_is_returned_but_work_is_not() {
        let mut budget = Budget::new(Cost { work: 10, bytes: 10 });
        let round = |budget: &mut Budget| budget.allocate(10).and_then(|()| budget.work(5));
        assert_eq!([(); 3].map(|()| budget.temporarily(round)), [Ok(()), Ok(()), Err(OverBudget)]);
        assert_eq!(budget.used(), Cost { work: 15, bytes: 0 });
    }
}
