//! Network settings in scenario files.

use super::{Share, Wait};
use crate::network::{Latency, Network};
use serde::Deserialize;

/// The latency model of a scenario; see [`Latency`].
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LatencyFile {
    /// The same one-way latency for every pair.
    Constant(Wait),
    /// Drawn once per pair.
    Lognormal {
        /// The median.
        median: Wait,
        /// Standard deviation of the logarithm.
        sigma: f64,
    },
    /// A matrix of one-way latencies within and between three regions. A peer's region is its
    /// number modulo three.
    Regions([[Wait; 3]; 3]),
}

/// The network of a scenario; see [`Network`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkFile {
    latency: Option<LatencyFile>,
    jitter: Option<Share>,
    loss: Option<Share>,
    resend_after: Option<Wait>,
    breaks: Option<Share>,
    dial_timeout: Option<Wait>,
    silence_timeout: Option<Wait>,
    idle_close: Option<Wait>,
}

impl NetworkFile {
    /// The network that the file describes.
    pub fn network(&self) -> Network {
        let given = Network::default();
        Network {
            latency: match &self.latency {
                None => given.latency,
                Some(LatencyFile::Constant(wait)) => Latency::Constant(wait.0),
                Some(LatencyFile::Lognormal { median, sigma }) => {
                    Latency::Lognormal { median: median.0, sigma: *sigma }
                }
                Some(LatencyFile::Regions(matrix)) => {
                    Latency::Regions(matrix.map(|row| row.map(|wait| wait.0)))
                }
            },
            jitter: self.jitter.map_or(given.jitter, |share| share.0),
            loss: self.loss.map_or(given.loss, |share| share.0),
            resend_after: self.resend_after.map_or(given.resend_after, |wait| wait.0),
            breaks: self.breaks.map_or(given.breaks, |share| share.0),
            dial_timeout: self.dial_timeout.map_or(given.dial_timeout, |wait| wait.0),
            silence_timeout: self.silence_timeout.map_or(given.silence_timeout, |wait| wait.0),
            idle_close: self.idle_close.map_or(given.idle_close, |wait| wait.0),
        }
    }
}
