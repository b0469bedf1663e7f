//! Fetches closed timestamps from leaders, so that this peer's replicas can serve follower reads.
//!
//! Only a cohort's leader knows which timestamps are closed. This task polls each leader a few
//! times a second, with one message for all of its cohorts, but only while clients read on this
//! peer. In a cell without such reads, it sends nothing.

use crate::peer::follower_reads::{GROUPS_MAX, WITHIN};
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::rules::wire::{self, Service};
use crate::tasks::runner::{Job, JobResult, Next};
use futures_util::future::join_all;
use skein_cohort::Closed;
use skein_model::{HostId, RaftGroupId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between requests.
const PERIOD: Duration = Duration::from_millis(200);

/// The job `fetch-closed-times`.
pub(crate) struct FetchClosedTimes;

impl Job for FetchClosedTimes {
    const NAME: &str = "fetch-closed-times";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let (demand, groups) = (peer.read_demand.clone(), peer.read_demand.groups());
        report.progress(format_args!("{} cohorts with follower reads", groups.len()));
        if groups.is_empty() {
            return Ok(Next::When(Box::pin(async move { demand.wait().await })));
        }
        peer.fetch_closed_times(groups).await;
        Ok(Next::After(PERIOD))
    }
}

impl PeerState {
    /// Asks the leaders of these groups for closed timestamps, and passes the timestamps to the
    /// local replicas.
    async fn fetch_closed_times(&self, groups: Vec<RaftGroupId>) {
        let mut by_host: BTreeMap<HostId, Vec<RaftGroupId>> = BTreeMap::new();
        let mut led = Vec::new();
        for group in groups {
            let Some(cohort) = self.groups.get(group) else { continue };
            let role = *cohort.leader().borrow();
            let leader = role.leader.map(|leader| leader.host).or_else(|| self.router.leaders().known(group));
            match leader {
                _ if role.leading => led.push(cohort),
                Some(leader) if leader != self.me().host => by_host.entry(leader).or_default().push(group),
                Some(_) | None => {}
            }
        }
        let until = Instant::now() + WITHIN;
        // For cohorts led by this peer, close a timestamp locally. The leader records the result
        // itself.
        let led = join_all(led.iter().map(|cohort| cohort.close_time(until)));
        let asked = by_host.into_iter().flat_map(|(host, groups)| {
            let chunks: Vec<_> = groups.chunks(GROUPS_MAX).map(<[_]>::to_vec).collect();
            chunks.into_iter().map(move |groups| self.fetch_closed_times_from(host, groups))
        });
        tokio::join!(join_all(asked), led);
    }

    async fn fetch_closed_times_from(&self, host: HostId, groups: Vec<RaftGroupId>) {
        let Ok(body) = wire::encode(&groups) else { return };
        let asked = Instant::now();
        let response = self.client.request(host, Service::Closed, body, asked + WITHIN);
        let Ok(Ok(response)) = tokio::time::timeout_at(asked + WITHIN, response).await else { return };
        let closed_times = match wire::decode::<Vec<Option<Closed>>>("closed timestamp response", &response) {
            Ok(closed_times) => closed_times,
            Err(error) => {
                tracing::debug!(%host, %error, "cannot fetch closed timestamps");
                return;
            }
        };
        for (group, closed) in groups.into_iter().zip(closed_times) {
            if let (Some(closed), Some(cohort)) = (closed, self.groups.get(group)) {
                cohort.learn_closed(closed, asked);
            }
        }
    }
}
