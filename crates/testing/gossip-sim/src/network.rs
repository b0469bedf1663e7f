//! The network model: latency, loss and connection failures.

use crate::engine::Node;
use skein_model::splitmix::mix;
use std::time::Duration;

/// The base one-way latency between two peers. It is symmetric and constant, so that shortest paths
/// can be computed.
#[derive(Clone, Debug)]
pub enum Latency {
    /// The same for every pair.
    Constant(Duration),
    /// Drawn once per pair from a lognormal distribution.
    Lognormal {
        /// The median.
        median: Duration,
        /// The standard deviation of the logarithm, from 0 to 1.5. At 0.5, the 95th percentile is
        /// 2.3 times the median.
        sigma: f64,
    },
    /// Three regions; the region of a peer is its number modulo three.
    Regions([[Duration; 3]; 3]),
}

/// The behaviour of the network. All settings may change while the simulation runs.
#[derive(Clone, Debug)]
pub struct Network {
    /// The latency of messages.
    pub latency: Latency,
    /// The maximum jitter as a fraction of the latency, from 0 to 1.
    pub jitter: f64,
    /// The probability that a message is lost and retransmitted by the transport, from 0 to 0.5.
    pub loss: f64,
    /// The retransmission timeout, which doubles with each successive loss.
    pub resend_after: Duration,
    /// The per-message probability that the connection breaks, from 0 to 0.1. Both ends are
    /// notified.
    pub breaks: f64,
    /// The time after which an unanswered dial fails.
    pub dial_timeout: Duration,
    /// The time without an acknowledgement after which a connection counts as lost.
    pub silence_timeout: Duration,
    /// The idle timeout after which the transport closes a connection. The peers are not notified.
    pub idle_close: Duration,
}

impl Default for Network {
    fn default() -> Self {
        Self {
            latency: Latency::Constant(Duration::from_millis(50)),
            jitter: 0.0,
            loss: 0.0,
            resend_after: Duration::from_millis(200),
            breaks: 0.0,
            dial_timeout: Duration::from_secs(3),
            silence_timeout: Duration::from_secs(20),
            idle_close: Duration::from_secs(30),
        }
    }
}

/// A precomputed latency model.
#[derive(Debug)]
pub(crate) struct Delays {
    model: Latency,
    constant: Option<u64>,
    seed: u64,
    /// 1024 quantiles of the lognormal model, in microseconds.
    quantiles: Vec<u32>,
}

impl Delays {
    pub(crate) fn new(model: Latency, seed: u64) -> Self {
        let constant = match model {
            Latency::Constant(constant) => Some(micros(constant)),
            _ => None,
        };
        let quantiles = match model {
            Latency::Lognormal { median, sigma } => (0..1024)
                .map(|at| {
                    let z = normal_quantile((f64::from(at) + 0.5) / 1024.0);
                    (median.as_micros() as f64 * (sigma * z).exp()) as u32
                })
                .collect(),
            _ => Vec::new(),
        };
        Self { model, constant, seed, quantiles }
    }

    /// The one-way latency between two peers, in microseconds.
    #[inline]
    pub(crate) fn between(&self, a: Node, b: Node) -> u64 {
        if let Some(constant) = self.constant {
            return constant;
        }
        let (low, high) = (a.0.min(b.0), a.0.max(b.0));
        match &self.model {
            Latency::Constant(constant) => micros(*constant),
            Latency::Lognormal { .. } => {
                let draw = mix(self.seed ^ (u64::from(low) << 32 | u64::from(high)));
                u64::from(self.quantiles[(draw >> 54) as usize])
            }
            Latency::Regions(matrix) => micros(matrix[low as usize % 3][high as usize % 3]),
        }
    }
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The `p`-quantile of the standard normal distribution, to within 0.00045.
/// * Source: Abramowitz and Stegun, "Handbook of Mathematical Functions" (1964), 26.2.23.
fn normal_quantile(p: f64) -> f64 {
    if p > 0.5 {
        return -normal_quantile(1.0 - p);
    }
    let t = (-2.0 * p.ln()).sqrt();
    let above = 2.515517 + t * (0.802853 + t * 0.010328);
    let below = 1.0 + t * (1.432788 + t * (0.189269 + t * 0.001308));
    above / below - t
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lognormal_latencies_have_the_median_and_the_spread_asked_for() {
        let model = Latency::Lognormal { median: Duration::from_millis(40), sigma: 0.5 };
        let delays = Delays::new(model, 9);
        let mut drawn: Vec<u64> = (0..10_000).map(|at| delays.between(Node(at), Node(at + 7))).collect();
        drawn.sort_unstable();
        assert!((38_500..41_500).contains(&drawn[5_000]), "median {}", drawn[5_000]);
        // exp(0.5 * 1.6449) = 2.276
        assert!((87_000..95_500).contains(&drawn[9_500]), "95th percentile {}", drawn[9_500]);
        assert_eq!(delays.between(Node(3), Node(8)), delays.between(Node(8), Node(3)));
    }

    #[test]
    fn regions_are_told_by_the_matrix() {
        let ms = Duration::from_millis;
        let near_far = [[ms(1), ms(40), ms(80)], [ms(40), ms(2), ms(60)], [ms(80), ms(60), ms(3)]];
        let delays = Delays::new(Latency::Regions(near_far), 1);
        assert_eq!(delays.between(Node(0), Node(3)), 1_000);
        assert_eq!(delays.between(Node(2), Node(3)), 80_000);
        assert_eq!(delays.between(Node(5), Node(4)), 60_000);
    }
}
