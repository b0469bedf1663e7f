//! The largest and the busiest partitions in `skein status`.

use super::row;
use crate::client::{Call, Connection};
use crate::output::columns;
use crate::rows::printable;
use http::Method;
use serde::Deserialize;
use serde_json::{Map, Value};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Partitions {
    counted_at: Option<u64>,
    largest: Vec<Partition>,
    busiest: Vec<Partition>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Partition {
    table: String,
    key: Option<String>,
    key_base64: Option<String>,
    cohort: usize,
    rows: u64,
    reads: f64,
    writes: f64,
}

impl Partition {
    fn line(&self, figures: impl IntoIterator<Item = String>) -> Vec<String> {
        let key = match (&self.key, &self.key_base64) {
            (Some(key), _) => printable(key.as_bytes()),
            (None, Some(base64)) => format!("(base64) {base64}"),
            (None, None) => "(hidden)".to_owned(),
        };
        [key, self.table.clone(), self.cohort.to_string()].into_iter().chain(figures).collect()
    }
}

/// Requests the lists. Returns `None` if no table is partitioned, or if the request fails, because
/// the rest of the status matters most in a cell that has a fault.
pub(super) async fn fetch(admin: &mut Connection) -> Option<Value> {
    let response = admin.call(Call::new(Method::GET, "/admin/partitions")).await.ok()?;
    serde_json::from_slice(&response.body).ok().filter(|lists: &Value| lists["largest"].is_array())
}

/// Adds the field `partitions` to the JSON text of a status.
pub(super) fn add_to_status(json: String, partitions: Option<Value>) -> String {
    let Some(partitions) = partitions else { return json };
    let Ok(mut status) = serde_json::from_str::<Map<String, Value>>(&json) else { return json };
    status.insert("partitions".to_owned(), partitions);
    Value::Object(status).to_string()
}

/// Formats each list that is not empty.
pub(super) fn render(partitions: Value) -> Vec<String> {
    let Ok(partitions) = Partitions::deserialize(partitions) else { return Vec::new() };
    let mut largest = vec![Vec::from(row(["LARGEST PARTITION", "TABLE", "COHORT", "ROWS"]))];
    largest.extend(partitions.largest.iter().map(|it| it.line([it.rows.to_string()])));
    let mut busiest = vec![Vec::from(row(["BUSIEST PARTITION", "TABLE", "COHORT", "READS/S", "WRITES/S"]))];
    busiest.extend(
        partitions.busiest.iter().map(|it| it.line([it.reads, it.writes].map(|rate| format!("{rate:.1}")))),
    );
    let lists = [largest, busiest].into_iter().filter(|lines| 1 < lines.len());
    let pending =
        partitions.counted_at.is_none().then(|| "\nthe rows of each partition are being counted".to_owned());
    lists.map(|lines| format!("\n{}", columns(&lines).trim_end())).chain(pending).collect()
}
