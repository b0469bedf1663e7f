//! Tests of the gossip protocols through their public interface.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod broadcast;
mod contacts_that_refuse;
mod false_names;
mod lying_neighbour;
mod membership;
mod neighbours_count;
mod overlay;
mod peers;
mod wire_form;
