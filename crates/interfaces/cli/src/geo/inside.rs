//! `skein group check --inside`: compares each cohort's replicas within one cell.

use super::{CellAdmin, call, thousands};
use crate::args::{AdminArgs, GeoArgs};
use crate::error::{CliError, Exit};
use crate::output;
use crate::progress;
use http::Method;
use skein_api::format::list;
use skein_api::geo::checks::{PeerSums, ReplicaSum};
use skein_model::HostId;
use std::collections::{BTreeMap, BTreeSet};
use tokio::task::JoinSet;

/// Asks each given peer to checksum its replicas at the same timestamp.
pub(super) async fn check(args: &GeoArgs, name: &str) -> Result<Exit, CliError> {
    let what = &format!("cannot compare the replicas of group {name}");
    let ask_all = async |query: &str| {
        let mut asked = JoinSet::new();
        for url in &args.admin_url {
            // All peers in a cell share the same users, so one token works for all of them.
            let mut peer = CellAdmin::new(AdminArgs { admin_url: url.clone() })?;
            let (what, call) = (what.clone(), call(Method::GET, name, &format!("/sums{query}")).slow());
            asked.spawn(async move { peer.ask::<PeerSums>(&what, call).await });
        }
        asked.join_all().await.into_iter().collect::<Result<Vec<_>, CliError>>()
    };
    let _spinner = progress::spinner("comparing the replicas");
    let times = ask_all("").await?;
    if times.iter().any(|it| it.cell != times[0].cell) {
        return Err(CliError::new(Exit::Config, what)
            .because("the URLs point to different cells")
            .next("specify one --url for each peer in a single cell"));
    }
    let at = times.iter().map(|it| it.at).max().unwrap_or_default();
    let (lines, is_equal) = compare(&ask_all(&format!("?at={at}")).await?);
    lines.into_iter().for_each(output::out);
    Ok(if is_equal { Exit::Done } else { Exit::Failed })
}

/// Returns the report lines, and whether all replicas were read and found to match.
fn compare(peers: &[PeerSums]) -> (Vec<String>, bool) {
    let (mut lines, mut unread, mut rows, mut replicas) = (Vec::new(), BTreeSet::new(), 0, 0);
    for (index, (cohort, hosts)) in peers.first().iter().flat_map(|it| it.cohorts.iter().enumerate()) {
        let mut ranges = BTreeMap::<&str, BTreeMap<ReplicaSum, BTreeSet<HostId>>>::new();
        for host in hosts {
            let mut of_host = peers.iter().filter(|it| it.host == *host).flat_map(|it| &it.replicas);
            let Some((_, sums)) = of_host.find(|(id, _)| id == cohort) else {
                unread.insert(*host);
                continue;
            };
            replicas += 1;
            for (range, sum) in sums {
                ranges.entry(range).or_default().entry(*sum).or_default().insert(*host);
            }
        }
        for (range, sums) in ranges {
            rows += sums.keys().map(|it| it.rows).max().unwrap_or(0);
            if 1 < sums.len() {
                let side = |(sum, hosts): (&ReplicaSum, &BTreeSet<HostId>)| {
                    format!("{} rows on {}", thousands(sum.rows), list(hosts))
                };
                let sides: Vec<String> = sums.iter().map(side).collect();
                lines.push(format!("{range}  differs in cohort {index}: {}", sides.join("; ")));
            }
        }
    }
    let (differs, read) =
        (!lines.is_empty(), format!("{} rows in {}", thousands(rows), output::count(replicas, "replica")));
    if !unread.is_empty() {
        lines.push(format!(
            "the replicas on {} were not read; specify one --url for each peer",
            list(&unread)
        ));
    }
    lines.push(match (differs, unread.is_empty()) {
        (true, _) => format!(
            "different: found a mismatch among {read}; replace the peer whose replica differs from the others"
        ),
        (false, false) => format!("incomplete: no difference in {read}"),
        (false, true) => format!("equal: {read}"),
    });
    (lines, !differs && unread.is_empty())
}
