//! One host's health state and the accusations against it.

use super::State;
use super::config::HealthConfig;
use super::message::RefutationNumber;
use crate::time::Time;
use skein_model::HostId;

/// A peer's report that it cannot reach a host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Accusation {
    pub(super) by: HostId,
    pub(super) at: Time,
}

/// The record of a host that was accused.
#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) host: HostId,
    /// The host's latest known refutation number.
    pub(super) number: RefutationNumber,
    pub(super) accusations: Vec<Accusation>,
    pub(super) state: State,
    /// When the host entered its current state.
    pub(super) since: Time,
    /// When this record last changed.
    pub(super) touched: Time,
    /// How many times the host was avoided since its failure history was last reset.
    pub(super) avoided: u8,
    /// How many refutations the host has sent since its failure history was last reset.
    pub(super) refuted: u8,
    /// When this peer last broadcast an accusation against the host. Cleared when the accusation is
    /// withdrawn.
    pub(super) reported: Option<Time>,
}

impl Case {
    /// Adds an accusation, replacing any earlier accusation from the same peer.
    pub(super) fn accuse(&mut self, by: HostId, at: Time, most: usize) {
        self.touched = self.touched.max(at);
        if let Some(accusation) = self.accusations.iter_mut().find(|it| it.by == by) {
            accusation.at = accusation.at.max(at);
        } else if self.accusations.len() < most {
            // Accusers beyond the limit would not affect the result.
            self.accusations.push(Accusation { by, at });
        }
    }

    pub(super) fn fresh(&self, config: &HealthConfig, now: Time) -> impl Iterator<Item = &Accusation> {
        let window = config.window;
        self.accusations.iter().filter(move |it| now.since(it.at) < window)
    }

    /// Whether the host is suspected or avoided.
    pub(super) fn is_out_of_use(&self) -> bool {
        matches!(self.state, State::Suspected | State::Avoided { .. })
    }

    /// The next time at which the state changes without further input.
    pub(super) fn next(&self, config: &HealthConfig) -> Time {
        match self.state {
            State::Suspected => self.since + config.suspected_for,
            State::Avoided { until } => until,
            State::Trying => self.since + config.try_for,
            // A healthy host's record eventually expires. It is kept for longer if the host has a
            // failure history.
            State::Healthy if self.avoided > 0 || self.refuted > 0 => self.touched + config.forgive_after,
            State::Healthy => self.touched + config.window,
        }
    }
}
