//! Tests of whole overlays in the simulator.

mod defects_of_others;
mod facts;
mod overlay;
mod scenarios;
