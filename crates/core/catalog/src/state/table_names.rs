//! Tracks when each table name was last reassigned to a different table. A request that uses the
//! name with an earlier timestamp may refer to the previous table.

use serde::{Deserialize, Serialize};
use skein_model::{Schema, TableId, TxClock};
use std::collections::BTreeMap;

/// The maximum number of unused names to remember. The oldest are forgotten first.
const VACANT_MAX: usize = 1000;

/// The history of table names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableNames {
    /// The names that are currently unused, oldest first. Each is stored with the last table that
    /// used it and, if that table took over the name from another table, the time of the takeover.
    vacant: Vec<(String, TableId, Option<TxClock>)>,
    /// The tables whose current name previously belonged to another table, with the timestamp at
    /// which they acquired it.
    taken_over: BTreeMap<TableId, TxClock>,
}

impl TableNames {
    /// When the table took its name over from another table; zero if it did not.
    #[inline]
    pub fn taken_over(&self, table: TableId) -> TxClock {
        self.taken_over.get(&table).copied().unwrap_or_default()
    }

    /// Records that the schema changes at `now`.
    pub(crate) fn follow(&mut self, before: &Schema, after: &Schema, now: TxClock) {
        let has = |schema: &Schema, name, id| schema.table(name).is_some_and(|table| table.id == id);
        for (name, table) in before.tables().filter(|(name, table)| !has(after, *name, table.id)) {
            self.vacant.push((name.to_owned(), table.id, self.taken_over.remove(&table.id)));
        }
        for (name, last, since) in self.vacant.extract_if(.., |(name, ..)| after.table(name).is_some()) {
            let id = after.table(&name).map_or(last, |table| table.id);
            self.taken_over.extend(if id == last { since } else { Some(now) }.map(|since| (id, since)));
        }
        self.vacant.drain(..self.vacant.len().saturating_sub(VACANT_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies the schemas at timestamps 1, 2, 3 and so on, and returns when tables 1 and 2 took
    /// over their names.
    fn after(schemas: &[&str]) -> [u64; 2] {
        let (mut names, mut before) = (TableNames::default(), Schema::default());
        for (text, now) in schemas.iter().zip(1..) {
            let schema = Schema::parse(text).unwrap();
            names.follow(&before, &schema, TxClock(now));
            before = schema;
        }
        [1, 2].map(|id| names.taken_over(TableId(id)).0)
    }

    #[test]
    fn only_a_name_that_another_table_had_is_taken_over() {
        let (a1, b1, a2) = ("table a { id: 1; };", "table b { id: 1; };", "table a { id: 2; };");
        assert_eq!(after(&[a1, b1, a1]), [0, 0]);
        assert_eq!(after(&[a1, "", a1]), [0, 0]);
        assert_eq!(after(&[a1, "", a2]), [0, 3]);
        assert_eq!(after(&[a1, a2, "", a2]), [0, 2]);
        assert_eq!(after(&[a1, a2, a1]), [3, 0]);
        let swapped = ["table a { id: 1; }; table b { id: 2; };", "table a { id: 2; }; table b { id: 1; };"];
        assert_eq!(after(&swapped), [2, 2]);
    }
}
