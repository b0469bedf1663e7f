//! The cohort's protocol logic as pure functions and state machines: no clock, no random numbers,
//! no I/O.

pub mod clock;
pub mod closed;
pub mod coordinator;
pub mod cut;
pub mod entry;
pub mod error;
pub mod lock_table;
pub mod ownership;
pub mod recorded;
pub mod two_phase;
