//! Checks strict serializability by cycle detection in a dependency graph: all operations could
//! have happened one at a time, each between its invocation and its response.
//!
//! The required orderings form a graph, in which a cycle is a contradiction (Adya, "Weak
//! Consistency: A Generalized Theory", 1999; Kingsbury and Alvaro, "Elle", 2020). No ordering has
//! to be inferred here, because the versions of a row are ordered by their timestamps, and each
//! read returns the timestamp of the version:
//!
//! * A version comes after the one that it replaces.
//! * The reader of a version comes after its writer, and before the writer of the next version.
//! * If operation A returned before operation B started, B comes after A.
//!
//! Reads and scans with a given timestamp or maximum age guarantee only what [`super::reads`]
//! checks, so they are omitted.

use super::{Asked, CallResult, Demand, History, Moment, Row, Truth, Violation, When};
use skein_model::{TxClock, TxId};
use std::collections::BTreeMap;

/// A completed operation.
struct Deed<'a> {
    what: What<'a>,
    invoked: Moment,
    responded: Moment,
}

enum What<'a> {
    Transaction(&'a TxId, TxClock),
    Read(&'a Row, TxClock),
    Scan(TxClock),
}

impl std::fmt::Display for Deed<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.what {
            What::Transaction(id, time) => write!(f, "transaction {id}, written at {time}")?,
            What::Read(row, time) => write!(f, "a read of {row:?} that found {time}")?,
            What::Scan(until) => write!(f, "a scan that shows {until}")?,
        }
        match self.responded {
            Moment::MAX => write!(f, " ({}..)", self.invoked),
            end => write!(f, " ({}..{end})", self.invoked),
        }
    }
}

/// The dependency graph, with a reason for each edge. The operation nodes come first, followed by
/// one node per response time.
#[derive(Default)]
struct Order {
    after: Vec<Vec<(usize, &'static str)>>,
}

impl Order {
    fn add(&mut self, before: usize, after: usize, why: &'static str) {
        if before != after {
            self.after[before].push((after, why));
        }
    }

    /// Finds a cycle, if there is one. Returns each node with the reason for its outgoing edge.
    fn circle(&self) -> Option<Vec<(usize, &'static str)>> {
        let mut left = vec![0usize; self.after.len()];
        self.after.iter().flatten().for_each(|(after, _)| left[*after] += 1);
        let mut free: Vec<usize> = (0..left.len()).filter(|node| left[*node] == 0).collect();
        let mut done = 0;
        while let Some(node) = free.pop() {
            done += 1;
            for (after, _) in &self.after[node] {
                left[*after] -= 1;
                if left[*after] == 0 {
                    free.push(*after);
                }
            }
        }
        if done == left.len() {
            return None;
        }
        // Every remaining node has a remaining predecessor, so following predecessors from any node
        // must reach a cycle.
        let mut before: Vec<Option<(usize, &'static str)>> = vec![None; left.len()];
        for (node, after) in self.after.iter().enumerate().filter(|(node, _)| 0 < left[*node]) {
            after.iter().for_each(|(next, why)| before[*next] = Some((node, *why)));
        }
        let mut node = (0..left.len()).find(|node| 0 < left[*node])?;
        for _ in 0..left.len() {
            node = before[node]?.0;
        }
        let mut circle = Vec::new();
        let first = node;
        loop {
            let (previous, why) = before[node]?;
            circle.push((previous, why));
            node = previous;
            if node == first {
                circle.reverse();
                return Some(circle);
            }
        }
    }
}

/// Searches for a cycle.
pub fn check(history: &History, truth: &Truth) -> Result<(), Violation> {
    let (mut deeds, mut writers, mut made_of) = (Vec::new(), BTreeMap::new(), Vec::new());
    for (id, sent) in history.transactions() {
        let Some(CallResult::Committed(time)) = sent.answer else { continue };
        let number = deeds.len();
        writers.extend(sent.changes.keys().map(|row| ((row, *time), number)));
        if let Demand::Unchanged { since, held } = sent.demand {
            made_of.push((number, *since, sent.changes.keys().chain(held)));
        }
        let what = What::Transaction(id, *time);
        deeds.push(Deed { what, invoked: sent.invoked, responded: sent.responded });
    }
    let mut order = Order { after: vec![Vec::new(); deeds.len()] };
    // Each version comes after the one that it replaces.
    let mut previous: Option<(&Row, usize)> = None;
    for ((row, _), writer) in &writers {
        if let Some((_, before)) = previous.filter(|(same, _)| same == row) {
            order.add(before, *writer, "overwritten by");
        }
        previous = Some((row, *writer));
    }
    let saw = |order: &mut Order, reader: usize, row: &Row, time: TxClock| {
        if let Some(writer) = writers.get(&(row, time)) {
            order.add(*writer, reader, "seen by");
        }
        let later = (row, TxClock(time.0 + 1))..=(row, TxClock::MAX);
        if let Some((_, writer)) = writers.range(later).next() {
            order.add(reader, *writer, "which did not see");
        }
    };
    // A transaction that requires rows to be unchanged since a timestamp is treated as having read
    // those rows at that timestamp.
    for (number, since, rows) in made_of {
        rows.for_each(|row| saw(&mut order, number, row, truth.at(row, since).0));
    }
    for call in history.calls() {
        let (invoked, responded) = (call.invoked, call.responded);
        match (&call.asked, &call.answer) {
            (Asked::Read { row, at: When::Present }, CallResult::Found { time, .. }) => {
                order.after.push(Vec::new());
                saw(&mut order, deeds.len(), row, *time);
                deeds.push(Deed { what: What::Read(row, *time), invoked, responded });
            }
            (
                Asked::Scan { table, slice, at: When::Present },
                CallResult::Scanned { until, rows, complete },
            ) => {
                order.after.push(Vec::new());
                // An incomplete scan says nothing about rows beyond the last row that it returned.
                let last = if *complete { None } else { Some(rows.last().map(|(key, ..)| key)) };
                let shown = truth.rows().filter(|row| {
                    row.table == *table
                        && slice.contains(row.table, &row.key)
                        && last.is_none_or(|last| last.is_some_and(|last| row.key <= *last))
                });
                for row in shown {
                    saw(&mut order, deeds.len(), row, truth.at(row, *until).0);
                }
                deeds.push(Deed { what: What::Scan(*until), invoked, responded });
            }
            _ => {}
        }
    }
    add_moments(&mut order, &deeds);
    let Some(circle) = order.circle() else { return Ok(()) };
    let mut text = String::from("not strictly serializable: ");
    for (node, why) in circle {
        if let Some(deed) = deeds.get(node) {
            text.push_str(&format!("{deed}, {why} "));
        }
    }
    Err(Violation(text + "the first of these"))
}

/// Adds the real-time edges: an operation follows every operation that returned before it started.
/// A chain of time nodes avoids the need for an edge per pair.
fn add_moments(order: &mut Order, deeds: &[Deed<'_>]) {
    let mut moments: BTreeMap<Moment, usize> = BTreeMap::new();
    for deed in deeds.iter().filter(|deed| deed.responded != Moment::MAX) {
        moments.entry(deed.responded).or_default();
    }
    for (place, node) in moments.values_mut().enumerate() {
        *node = deeds.len() + place;
        order.after.push(Vec::new());
        if 0 < place {
            order.add(*node - 1, *node, "");
        }
    }
    for (number, deed) in deeds.iter().enumerate() {
        if let Some(node) = moments.get(&deed.responded) {
            order.add(number, *node, "which had ended before");
        }
        if let Some((_, node)) = moments.range(..deed.invoked).next_back() {
            order.add(*node, number, "");
        }
    }
}
