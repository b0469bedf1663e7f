//! The descriptions of the routes of groups.

use super::Facts;
use crate::http::route::{GeoRoute, Verb};

pub(super) fn describe(route: GeoRoute, verb: Verb) -> Facts {
    const JSON: &str = "application/json";
    const BINARY: &str = "application/octet-stream";
    let document = Some((JSON, "Value"));
    let (summary, parameters, body) = match (route, verb) {
        (GeoRoute::Link, _) => {
            ("For the other cells of a group: its changes.", vec![], Some((BINARY, "Value")))
        }
        (GeoRoute::List, _) => ("The groups of this cell.", vec![], None),
        (GeoRoute::Document, Verb::Put) => {
            ("Join a group, or replace its document.", vec!["If-Match", "onlyAbsent"], document)
        }
        (GeoRoute::Document, Verb::Delete) => ("Leave a group. The rows stay.", vec![], None),
        (GeoRoute::Document, _) => {
            ("The document of a group; ETag is its version.", vec!["If-None-Match"], None)
        }
        (GeoRoute::Status, _) => ("The writers of a group, and its links into this cell.", vec![], None),
        (GeoRoute::Plan, _) => ("What a document would copy. Changes nothing.", vec![], document),
        (GeoRoute::Routes, _) => ("The cohorts, leaders and lag of all cells of a group.", vec![], None),
        (GeoRoute::Check, _) => ("Compare the next rows with those of another cell.", vec![], document),
        (GeoRoute::Sums, _) => ("Sums of the rows in this peer's own replicas.", vec!["sumsAt"], None),
        (GeoRoute::Repair, _) => ("Fetch the next rows that this cell lacks or has older.", vec![], document),
        (GeoRoute::AllowDeletions, _) => ("Let waiting merges delete their rows.", vec![], None),
        (GeoRoute::Conflicts, _) => ("A page of the conflicts in all cells.", vec!["fromPage"], None),
        (GeoRoute::DivergentWrites, Verb::Post) => ("Take or drop stray writes.", vec![], document),
        (GeoRoute::DivergentWrites, _) => {
            ("A page of the open stray writes in all cells.", vec!["fromPage"], None)
        }
        (GeoRoute::HandOver, _) => ("Make another cell the writer.", vec!["toCell", "groupTable"], None),
        (GeoRoute::TakeOver, _) => {
            ("Make this cell the writer in place of lost ones.", vec!["atCell", "lost", "groupTable"], None)
        }
    };
    let media = Some(if route == GeoRoute::Link { BINARY } else { JSON });
    Facts { summary, parameters, body, answers: vec![(200, "Done.")], media, schema: None }
}

/// The parameters that only these routes have: reference, name, place, whether it is required, and
/// description.
pub(super) const PARAMETERS: &[(&str, &str, &str, bool, &str)] = &[
    ("group", "group", "path", true, "The group's name."),
    ("toCell", "to", "query", true, "The name of the new writer."),
    ("atCell", "at", "query", true, "The name of this cell. Any other cell refuses the request."),
    ("lost", "lost", "query", true, "The names of the lost cells, separated by commas."),
    ("sumsAt", "at", "query", false, "The time of the rows. Without it, the answer only names a time."),
    ("fromPage", "from", "query", false, "The member next of the page before."),
    ("groupTable", "table", "query", false, "Only the ranges of this table."),
];
