//! I/O-free decision logic, error types and data formats.

pub(crate) mod error;
pub(crate) mod forwarding;
pub(crate) mod idempotency;
pub(crate) mod manifest;
pub(crate) mod protocol;
pub(crate) mod queue;
pub(crate) mod redaction;
pub(crate) mod retry;
pub(crate) mod rows;
pub(crate) mod schedule;
pub(crate) mod stranded;
pub(crate) mod timers;
