//! A request's access to the server's metrics and recent monitoring data.

use super::View;
use crate::state::metrics::resident_bytes;
use crate::state::monitor::Monitor;
use metrics::gauge;
use skein_model::partition::partition_key;
use skein_model::{Slice, TableId};
use std::time::Duration;

impl<'a> View<'a> {
    /// The hot rows and slow requests of this server.
    pub fn monitor(&self) -> &'a Monitor {
        &self.state.monitor
    }

    /// Records a row access for hot row detection.
    pub(super) fn note_access(&self, table: TableId, key: &[u8], writes: bool) {
        self.state.monitor.hot.note(table, key, writes, || Some(self.cohort_of(table, key)?.0));
        self.note_partition(table, key, writes);
    }

    /// Records an access to a range, if it is within one partition.
    pub(super) fn note_range(&self, table: TableId, (start, end): (&[u8], Option<&[u8]>), writes: bool) {
        if Slice::of_range(table, start, end) != Slice::ALL {
            self.note_partition(table, start, writes);
        }
    }

    #[inline]
    fn note_partition(&self, table: TableId, key: &[u8], writes: bool) {
        if let Some(separator) = table.separator() {
            let cohort = || Some(self.cohort_of(table, key)?.0);
            self.state.monitor.partitions.note(table, partition_key(separator, key), writes, cohort);
        }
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
