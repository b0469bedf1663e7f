//! Monitoring: the server's recent past, facts, queries, and the servers of other peers. The routes
//! require the rights to look.

use super::View;
use crate::http::problem::{Answer, Kind, Problem};
use crate::state::metrics::resident_bytes;
use crate::state::monitor::Monitor;
use bytes::Bytes;
use metrics::gauge;
use skein_api::operating::{BalanceSchedule, Balancing};
use skein_api::status::{FactValue, PeerStatus};
use skein_cell::{FactError, Service, query};
use skein_model::access::Action;
use skein_model::{HostId, TableId};
use skein_transport::CallError;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;
use tokio::time::Instant;

impl<'a> View<'a> {
    pub(crate) fn monitor(&self) -> &'a Monitor {
        &self.state.monitor
    }

    /// The schedule of balancing, and its last run.
    pub(crate) async fn balancing(&self) -> Answer<Balancing> {
        Ok(self.state.read_balancing(self.deadline()).await?.0)
    }

    /// Replaces the schedule of balancing. `None` switches it off.
    pub(crate) async fn schedule_balancing(&self, schedule: Option<BalanceSchedule>) -> Answer<Balancing> {
        self.check(&Action::Operate)?;
        let change = |balancing: &mut Balancing, now| balancing.reschedule(schedule.clone(), now);
        let changed = self.state.change_balancing(change, self.deadline()).await;
        self.state.rescheduled.notify_one();
        Ok(changed?)
    }

    /// Counts an access to a row for the hot rows.
    pub(super) fn note_access(&self, table: TableId, key: &[u8], writes: bool) {
        self.state.monitor.hot.note(table, key, writes, || Some(self.cohort_of(table, key)?.0));
    }

    /// How long a durable write has lately taken on this peer.
    pub(crate) fn disk_delay(&self) -> Duration {
        self.state.cell.monitor().disk_delay()
    }

    /// The metrics in the registry, in the text format of Prometheus.
    pub(crate) fn registered_metrics(&self) -> String {
        self.state.cell.monitor().refresh_metrics();
        self.state.refresh_gauges();
        if let Some(bytes) = resident_bytes() {
            gauge!("skein_process_resident_bytes").set(bytes as f64);
        }
        self.state.metrics.render()
    }

    /// All metrics of the process. Facts end, and the registry cannot forget, so they follow it.
    pub(crate) fn metrics(&self) -> String {
        let mut text = self.registered_metrics();
        let quoted = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
        let mut lines = Vec::new();
        for (name, value) in self.facts() {
            match value {
                FactValue::Int(number) => lines.push(format!("name=\"{name}\"}} {number}")),
                FactValue::Float(number) => lines.push(format!("name=\"{name}\"}} {number:?}")),
                FactValue::Text(text) => lines.push(format!("name=\"{name}\",text={}}} 1", quoted(&text))),
                FactValue::Counters(counts) => lines.extend(
                    counts
                        .iter()
                        .map(|(label, count)| format!("name=\"{name}\",label={}}} {count}", quoted(label))),
                ),
            }
        }
        if !lines.is_empty() {
            text.push_str(
                "# HELP skein_fact A fact that another program has published.\n# TYPE skein_fact gauge\n",
            );
        }
        for line in lines {
            // Writing to a String does not fail.
            let _ = writeln!(text, "skein_fact{{{line}");
        }
        text
    }

    /// The facts that are published about this host.
    pub(crate) fn facts(&self) -> BTreeMap<String, FactValue> {
        self.state.cell.monitor().facts()
    }

    pub(crate) fn publish_fact(
        &self,
        name: &str,
        value: FactValue,
        lasts: Option<Duration>,
    ) -> Answer<Result<(), FactError>> {
        self.check(&Action::Operate)?;
        Ok(self.state.cell.monitor().publish_fact(name, value, lasts))
    }

    pub(crate) fn retract_fact(&self, name: &str) -> Answer<Result<(), FactError>> {
        self.check(&Action::Operate)?;
        Ok(self.state.cell.monitor().retract_fact(name))
    }

    /// Asks all peers about their facts.
    pub(crate) async fn query(&self, question: query::Question) -> Answer<query::Answer> {
        self.check(&Action::Observe)?;
        let busy = || Problem::overloaded("This peer has too many open queries. Try again.", Duration::ZERO);
        self.state.cell.monitor().query(question).await.ok_or_else(busy)
    }

    /// All known peers, including this one. Asks none of them.
    pub(crate) fn peers(&self) -> Vec<PeerStatus> {
        self.state.cell.monitor().peers()
    }

    /// Sends a request to the server of another peer.
    pub(crate) async fn ask_server(&self, host: HostId, body: Bytes, deadline: Instant) -> Answer<Bytes> {
        let answer =
            tokio::time::timeout_at(deadline, self.state.cell.ask(Service::Relay, host, body, deadline))
                .await;
        let unknown = "If the request was for a change, the peer may have made it.";
        let detail = match answer {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error @ CallError::NotSent { .. })) => format!("{error}. Nothing changed."),
            Ok(Err(error @ CallError::NoAnswer { .. })) => format!("{error}. {unknown}"),
            Ok(Err(CallError::Failed(why))) => format!("{host} cannot answer: {why}."),
            Err(_) => format!("{host} did not respond in time. {unknown}"),
        };
        Err(Problem::new(Kind::PeerUnreachable, format!("The peer {detail} /admin/status shows its health.")))
    }
}
