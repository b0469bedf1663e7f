//! Tests the real binary against hostile and broken clients. Each such client must get a clear
//! response or be disconnected. Smuggled requests must write nothing, memory usage must stay
//! bounded, and other clients must still be served.

mod crowds;
mod framing;
mod mutants;
mod nonsense;
mod quotas;

use crate::support::Server;
use crate::support::shared::Table;
use crate::support::wire::ask;

/// Checks that nothing was written to the row `smuggled`, and that other requests still work.
fn unharmed(table: &Table) {
    assert_eq!(table.get("smuggled").number("value-txclock"), 0, "something was smuggled in");
    let time = table.put("honest", "1");
    assert_eq!(table.get("honest").number("value-txclock"), time);
    sound(&table.solo.server);
}

/// Checks that the server is ready and has not panicked.
fn sound(server: &Server) {
    assert_eq!(ask(&server.admin, "GET", "/health/ready", &[], b"").status, 200);
    let complaints = server.complaints();
    assert!(!complaints.contains("panicked"), "{complaints}");
}
