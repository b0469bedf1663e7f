//! `GET /admin/stats`: metrics (grouped by category), hot rows and slow requests, as JSON.

use super::external::ExternalStats;
use super::keys::{KeyFilter, Sighting};
use super::{ask_some, chosen, estimate};
use crate::monitor::samples::Samples;
use crate::relay::{self, PeerRequest};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use skein_api::load::Load;
use skein_api::metrics::metric_names;
use skein_cell::Cell;
use skein_model::{TableId, TxClock};
use skein_server::View;
use skein_server::http::params::parameters;
use skein_server::http::problem::{HttpResult, Problem};
use skein_server::monitor::slow::{SLOW_REQUESTS_MAX, SlowRequest};

/// The name, description and metric name prefixes of each category. A metric belongs to the first
/// matching category.
#[rustfmt::skip]
const CATEGORIES: [(&str, &str, &[&str]); 13] = [
    ("load", "Requests, connections, transactions and scans.", &["http_", "forwards", "follower_", "entr", "batches_", "transactions_", "scan_", "chunks_"]),
    ("memory", "The memory budget, caches and write buffers.", &["memory_", "cache_", "process_", "request_memory", "store_memtable", "rows_evicted"]),
    ("disk", "Drives, the log and the stores.", &["disk_", "drive", "log_", "store_", "checkpoint_", "versions_", "rows_expired"]),
    ("replicas", "The replicas on this peer, and the cohorts that it leads.", &["replica", "cohorts", "rows_led", "handovers", "raft_"]),
    ("copies", "Data transfers to new replicas.", &["cop"]),
    ("peers", "Connections to other peers, gossip and clocks.", &["peer", "flock_", "clock_"]),
    ("backups", "Backups taken by this peer.", &["backup_"]),
    ("watches", "Open watches and the data sent to them.", &["watch"]),
    ("server", "Alerts, the release and certificates.", &[""]),
    ("facts", "Node attributes that other programs have published on this peer.", &[]),
    ("cohorts", "Rows read and written per second in each cohort, by clients of this peer.", &[]),
    ("hot", "The rows most frequently accessed by clients of this peer.", &[]),
    ("slow", "Recent slow row requests, with the time spent in each phase.", &[]),
];
/// The categories that can be aggregated across peers.
const OF_ALL: [&str; 3] = ["cohorts", "hot", "slow"];

/// One peer's statistics, including keys that the client may not be permitted to see.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PeerStats {
    /// The categories that need no post-processing.
    plain: Map<String, Value>,
    /// The names of all the peer's external categories.
    external: Vec<String>,
    load: Load,
    slow: Vec<SlowRequest>,
}

/// Collects this peer's statistics for the given categories.
pub(crate) fn collect(
    view: &View<'_>,
    cell: &Cell,
    external: &ExternalStats,
    categories: &[String],
) -> PeerStats {
    let mut stats = PeerStats { external: external.names(), ..PeerStats::default() };
    let mut samples = None;
    for category in categories {
        match category.as_str() {
            "cohorts" | "hot" => stats.load = view.monitor().hot.last(),
            "slow" => stats.slow = view.monitor().slow.list(),
            "facts" => drop(stats.plain.insert(category.clone(), json!(cell.monitor().facts()))),
            name if !is_built_in(name) => {
                stats.plain.extend(external.get(name).map(|it| (category.clone(), it)))
            }
            _ => {
                let samples = samples.get_or_insert_with(|| Samples::parse(&view.registered_metrics()));
                let names = metric_names().filter(|name| category_of(name) == Some(category.as_str()));
                let metrics = names.filter_map(|name| Some((name, samples.to_json(name)?)));
                stats.plain.insert(category.clone(), metrics.collect());
            }
        }
    }
    stats
}

pub(super) fn is_built_in(name: &str) -> bool {
    CATEGORIES.iter().any(|category| category.0 == name)
}

fn category_of(metric: &str) -> Option<&'static str> {
    let fits = |starts: &[&str]| starts.iter().any(|start| metric.starts_with(start));
    CATEGORIES.iter().find(|category| fits(category.2)).map(|category| category.0)
}

pub(crate) async fn get(view: &View<'_>, query: Option<&str>) -> HttpResult<Value> {
    let [of, host] = parameters(query, ["of", "host"]);
    let mut external = Vec::new();
    if !of.is_some_and(|of| of.split(',').all(is_built_in)) {
        let host = host.filter(|host| *host != "all");
        let request = PeerRequest::Stats { categories: Vec::new() };
        external = relay::ask::<PeerStats>(view, relay::host_or_own(view, host)?, request).await?.external;
    }
    let mut known = CATEGORIES.map(|(name, meaning, _)| (name, meaning)).to_vec();
    known.extend(external.iter().map(|name| (name.as_str(), "Published by another program.")));
    let Some(of) = of else {
        let categories: Value =
            known.iter().map(|(name, meaning)| json!({ "name": name, "meaning": meaning })).collect();
        return Ok(json!({ "host": relay::host_or_own(view, host)?, "categories": categories }));
    };
    let categories = chosen(of, &known.iter().map(|(name, _)| *name).collect::<Vec<_>>())?;
    if host == Some("all") && !categories.iter().all(|name| OF_ALL.contains(&name.as_str())) {
        let detail = format!(
            "host=all supports only the categories {}. Request other categories from each peer \
                 separately.",
            OF_ALL.join(", ")
        );
        return Err(Problem::bad_request(detail));
    }
    let request = PeerRequest::Stats { categories: categories.clone() };
    let (peers, mut response) = ask_some::<PeerStats>(view, host, request).await?;
    let mut all = PeerStats::default();
    for peer in peers {
        all.plain.extend(peer.plain);
        all.load.merge(peer.load);
        all.slow.extend(peer.slow);
    }
    all.slow.sort_by_key(|request| std::cmp::Reverse(request.time));
    all.slow.truncate(SLOW_REQUESTS_MAX);
    let sampled = Sighting::sampled(view);
    let shows_hot = categories.iter().any(|name| name == "hot") && !all.load.rows.is_empty();
    let sightings = all.slow.iter().map(sighting).chain(shows_hot.then_some(sampled));
    let earliest = sightings.map(|seen| seen.earliest).min();
    let keys = KeyFilter::load(view, earliest).await?;
    for name in categories {
        response[name.as_str()] = match name.as_str() {
            "cohorts" => cohorts(view, &all.load),
            "hot" => hot(view, &all.load, &keys, sampled),
            "slow" => all.slow.iter().map(|request| slow(view, request, &keys)).collect(),
            _ => all.plain.remove(&name).unwrap_or_default(),
        };
    }
    Ok(response)
}

fn cohorts(view: &View<'_>, load: &Load) -> Value {
    let item = |cohort: usize| {
        let rates = load.cohorts.get(&cohort).copied().unwrap_or_default();
        json!({ "cohort": cohort, "reads": estimate(rates.reads), "writes": estimate(rates.writes) })
    };
    (0..view.catalog().shown_atlas().cohorts.len()).map(item).collect()
}

fn hot(view: &View<'_>, load: &Load, keys: &KeyFilter, seen: Sighting) -> Value {
    let total: f64 = load.cohorts.values().map(|rates| rates.total()).sum();
    let items = load.rows.iter().map(|(cohort, row, rates)| {
        let mut item = json!({
            "cohort": cohort, "table": table_name(view, row.table), "reads": estimate(rates.reads),
            "writes": estimate(rates.writes), "share": estimate(rates.total() / total),
        });
        keys.put_key(view, &mut item, row, seen);
        item
    });
    items.collect()
}

fn sighting(request: &SlowRequest) -> Sighting {
    // The extra second allows for a cohort whose clock is behind this peer's.
    let began = request.time.saturating_sub(((request.seconds + 1.0) * 1e6) as u64);
    Sighting { earliest: TxClock(began), latest: TxClock(request.time) }
}

fn slow(view: &View<'_>, request: &SlowRequest, keys: &KeyFilter) -> Value {
    let mut item = json!(request);
    if let Some(members) = item.as_object_mut() {
        members.remove("row");
    }
    item["table"] = request.table.map(|table| table_name(view, table)).into();
    if let Some(row) = &request.row {
        keys.put_key(view, &mut item, row, sighting(request));
    }
    item
}

pub(super) fn table_name(view: &View<'_>, table: TableId) -> String {
    view.schema().name_of(table).map_or_else(|| table.to_string(), str::to_owned)
}
