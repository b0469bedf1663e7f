//! Tests of whole flocks in the simulator.

mod defects_of_others;
mod facts;
mod overlay;
mod scenarios;
