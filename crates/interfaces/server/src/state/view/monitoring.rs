//! A request's access to the server's metrics and recent monitoring data.

use super::View;
use crate::state::metrics::resident_bytes;
use crate::state::monitor::Monitor;
use metrics::gauge;
use skein_model::TableId;
use std::time::Duration;

impl<'a> View<'a> {
    /// The hot rows and slow requests of this server.
    pub fn monitor(&self) -> &'a Monitor {
        &self.state.monitor
    }

    /// Records a row access for hot row detection.
    pub(super) fn note_access(&self, table: TableId, key: &[u8], writes: bool) {
        self.state.monitor.hot.note(table, key, writes, || Some(self.cohort_of(table, key)?.0));
    }

    /// The recent latency of durable writes on this peer.
    pub(crate) fn disk_delay(&self) -> Duration {
        self.state.cell.monitor().disk_delay()
    }

    /// Renders the registered metrics in the Prometheus text format.
    pub fn registered_metrics(&self) -> String {
        self.state.cell.monitor().refresh_metrics();
        self.state.refresh_gauges();
        if let Some(bytes) = resident_bytes() {
            gauge!("skein_process_resident_bytes").set(bytes as f64);
        }
        self.state.metrics.render()
    }
}
