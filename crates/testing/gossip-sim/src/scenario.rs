//! Scenario files, which define the events in an overlay, the metrics and their targets. Each TOML
//! file covers one experiment. The standard scenarios are in the `scenarios` directory.
//!
//! ```toml
//! about = "Half of all peers die."
//! peers = 1_000
//! seeds = [1, 2, 3]
//!
//! [network]
//! latency = { constant = "50ms" }
//!
//! [[phase]]
//! join = { over = "1s" }
//! [[phase]]
//! settle = "30s"
//! [[phase]]
//! kill = { part = 0.5, death = "reset", broadcasts = 50 }
//!
//! [targets]
//! one_component = { at_most = 1.5 }
//! delivered = { at_least = 1.0 }
//! ```

use crate::engine::Death;
use crate::measure::Measure;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

mod network;
mod units;

pub use network::{LatencyFile, NetworkFile};
pub use units::{Count, Share, Wait};

/// One scenario file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// A one-sentence description of the scenario.
    pub about: String,
    /// The number of peers.
    pub peers: Count,
    /// One run per seed.
    pub seeds: Vec<u64>,
    /// The network; by default 50 ms each way, without loss.
    #[serde(default)]
    pub network: NetworkFile,
    /// The phases, in order.
    pub phase: Vec<Phase>,
    /// The target values.
    #[serde(default)]
    pub targets: BTreeMap<Measure, Target>,
}

/// The target value for a metric.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The maximum.
    AtMost(f64),
    /// The minimum.
    AtLeast(f64),
}

impl Target {
    /// Whether a value meets the target.
    pub fn met(self, value: f64) -> bool {
        match self {
            Self::AtMost(most) => value <= most,
            Self::AtLeast(least) => value >= least,
        }
    }
}

/// How peers die; see [`Death`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeathFile {
    /// Connections are reset and dials refused at once.
    Refusing,
    /// Connections are reset and dials get no response.
    Reset,
    /// Connections become silent and dials get no response.
    Silent,
}

impl From<DeathFile> for Death {
    fn from(file: DeathFile) -> Self {
        match file {
            DeathFile::Refusing => Self::Refusing,
            DeathFile::Reset => Self::Reset,
            DeathFile::Silent => Self::Silent,
        }
    }
}

/// A phase of a scenario: an event, and what is measured during it.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// All peers join, by default through the first peer. Measures `last_in`.
    Join(Join),
    /// Lets the simulation run for a while.
    Settle(Wait),
    /// Some peers send broadcasts. Measures `rmr`, `ldt_over_bound`, `hops`, `delivered`,
    /// `control_bytes`, `again`.
    Broadcast(Broadcasts),
    /// Examines the overlay. Measures `mean_path_over_random`, `degree_min`, `degree_max`,
    /// `one_sided`, `components`, `state_bytes`.
    Look(Look),
    /// Time passes without activity. Measures `idle_bytes`, `idle_bytes_with_heartbeats`,
    /// `state_growth`.
    Idle(Wait),
    /// Some peers die simultaneously. Measures `one_component`, `connected`, `delivered`.
    Kill(Kill),
    /// Some peers die silently. Measures `noticed_p50`, `noticed_p99`, `false_alarms`.
    Silence(Silence),
    /// Some peers become slow. Measures `routed_around`.
    Slow(Slow),
    /// Peers are killed and restarted continuously. Measures `stable_reached`.
    Churn(Churn),
    /// More peers join one after the other. Measures `join_messages`, `join_bytes`.
    Joins(Joins),
    /// The network is partitioned for a while. Measures `healed`.
    Partition(Partition),
    /// Some peers publish node attributes while one is isolated. Measures `exchange_bytes`,
    /// `catch_up_ratio`, `catch_up`.
    Facts(Facts),
    /// Some peers start queries. Measures `query_exact`, `query_over_bound`, `query_messages`,
    /// `query_counted`, `query_false`.
    Query(Query),
}

/// See [`Phase::Join`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Join {
    /// The time between the first and the last join.
    pub over: Wait,
    /// How joining peers choose a contact.
    #[serde(default)]
    pub through: Through,
}

/// The contact of each joining peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Through {
    /// Every peer joins through the first peer.
    #[default]
    First,
    /// Each peer joins through a random earlier peer, which may itself still be joining.
    Earlier,
}

/// See [`Phase::Look`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Look {
    /// The number of random sources for the mean path length.
    #[serde(default = "hundred")]
    pub samples: Count,
}

/// See [`Phase::Broadcast`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Broadcasts {
    /// The number of origins. All phases use the same origins unless `fresh` is set.
    pub origins: Count,
    /// The number of broadcasts per origin.
    pub rounds: Count,
    /// The time between two broadcasts.
    #[serde(default = "two_seconds")]
    pub every: Wait,
    /// Whether all broadcasts of a round start at the same moment.
    #[serde(default)]
    pub together: bool,
    /// Whether to use origins that have not sent a broadcast before.
    #[serde(default)]
    pub fresh: bool,
    /// Whether the phase is measured. An unmeasured phase only warms up the broadcast trees.
    #[serde(default = "yes")]
    pub measured: bool,
    /// The size of each payload in bytes.
    #[serde(default = "sixty_four")]
    pub payload: Count,
}

/// See [`Phase::Kill`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kill {
    /// The fraction of live peers to kill.
    pub part: Share,
    /// How the peers are killed.
    pub death: DeathFile,
    /// The number of broadcasts by survivors, starting at the moment of the kill.
    #[serde(default)]
    pub broadcasts: usize,
    /// The interval between these broadcasts.
    #[serde(default = "tenth")]
    pub every: Wait,
    /// How long to observe the surviving peers after the kill. Each broadcast is also tracked for
    /// this long after it is sent.
    #[serde(default = "half_a_minute")]
    pub within: Wait,
}

/// See [`Phase::Silence`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Silence {
    /// The fraction of live peers to kill silently.
    pub part: Share,
    /// How long to wait for the neighbours to detect the failures.
    #[serde(default = "half_a_minute")]
    pub within: Wait,
}

/// See [`Phase::Slow`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Slow {
    /// The number of peers that become slow.
    pub peers: Count,
    /// The extra latency for every message to or from a slow peer.
    pub extra: Wait,
    /// The number of broadcasts that a single origin sends after the peers have been slowed down.
    #[serde(default = "twenty")]
    pub rounds: Count,
    /// The interval between these broadcasts.
    #[serde(default = "five_seconds")]
    pub every: Wait,
    /// Broadcasts are considered to bypass the slow peers once they reach all other peers within
    /// this multiple of the time that flooding would take.
    pub within_bound: f64,
}

/// See [`Phase::Churn`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Churn {
    /// The fraction of all peers that die and return per minute.
    pub part_per_minute: Share,
    /// The duration.
    #[serde(rename = "for")]
    pub length: Wait,
    /// How the peers are killed.
    pub death: DeathFile,
    /// How long each peer is down.
    pub gone: Wait,
    /// The time between broadcasts, each from a random stable peer.
    pub every: Wait,
    /// A peer counts as stable if it is up from this long before a broadcast until `within` after
    /// it.
    pub margin: Wait,
    /// The time allowed for delivering each broadcast.
    pub within: Wait,
}

/// See [`Phase::Joins`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Joins {
    /// The number of joins.
    pub count: Count,
    /// The period across which the joins are evenly spaced. Each peer joins through a random
    /// contact.
    pub over: Wait,
}

/// See [`Phase::Partition`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Partition {
    /// The fraction of peers on the smaller side.
    pub part: Share,
    /// The duration.
    #[serde(rename = "for")]
    pub length: Wait,
    /// How long to wait, after the partition ends, for the overlay to become a single component.
    #[serde(default = "two_minutes")]
    pub within: Wait,
}

/// See [`Phase::Facts`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Facts {
    /// The number of peers that publish a node attribute before one peer is isolated; the others
    /// never publish any.
    pub known: Count,
    /// The number of publishing peers that change their node attribute during the isolation.
    pub missed: Count,
    /// The size of each node attribute in bytes.
    pub bytes: Count,
    /// The duration of the isolation.
    pub away: Wait,
}

/// See [`Phase::Query`].
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Query {
    /// The number of sequential queries.
    pub rounds: Count,
    /// The number of unmeasured warm-up queries, issued by the first peer.
    #[serde(default)]
    pub warm: usize,
    /// The timeout for each query.
    pub within: Wait,
    /// The fraction of live peers killed just after each query starts.
    #[serde(default)]
    pub killed: Option<Share>,
    /// How the peers are killed.
    #[serde(default = "reset")]
    pub death: DeathFile,
}

fn reset() -> DeathFile {
    DeathFile::Reset
}
fn yes() -> bool {
    true
}
fn hundred() -> Count {
    Count(100)
}
fn twenty() -> Count {
    Count(20)
}
fn sixty_four() -> Count {
    Count(64)
}
fn tenth() -> Wait {
    Wait(Duration::from_millis(100))
}
fn two_seconds() -> Wait {
    Wait(Duration::from_secs(2))
}
fn five_seconds() -> Wait {
    Wait(Duration::from_secs(5))
}
fn half_a_minute() -> Wait {
    Wait(Duration::from_secs(30))
}
fn two_minutes() -> Wait {
    Wait(Duration::from_secs(120))
}

/// The reason why a scenario file cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ScenarioError {
    /// The file cannot be read.
    #[error("read scenario {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file is not a valid scenario. The message identifies the line.
    #[error("scenario {}: {text}", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// The TOML parser's error message.
        text: String,
    },
}

impl Scenario {
    /// Reads a file.
    pub fn read(path: &Path) -> Result<Self, ScenarioError> {
        let text = std::fs::read_to_string(path)
            .map_err(|source| ScenarioError::Read { path: path.to_owned(), source })?;
        Self::parse(path, &text)
    }

    /// Parses the text of a file; `path` is only used in errors.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ScenarioError> {
        let parse = |text: String| ScenarioError::Parse { path: path.to_owned(), text };
        let scenario: Self = toml::from_str(text).map_err(|error| parse(error.to_string()))?;
        match scenario.phase.first() {
            _ if scenario.seeds.is_empty() => Err(parse("`seeds` is empty; give one at least".to_owned())),
            Some(Phase::Join(_)) => Ok(scenario),
            _ => Err(parse("the first [[phase]] has to be a join".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Latency;

    fn error(text: &str) -> String {
        Scenario::parse(Path::new("storm.toml"), text).map(|_| ()).unwrap_err().to_string()
    }

    const GOOD: &str = "about = 'x'\npeers = 10\nseeds = [1]\n[[phase]]\njoin = { over = '10s' }\n";

    #[test]
    fn every_scenario_of_ours_can_be_read_and_has_targets() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
        let mut count = 0;
        for file in std::fs::read_dir(folder).unwrap() {
            let scenario = Scenario::read(&file.unwrap().path()).unwrap();
            assert!(!scenario.targets.is_empty(), "{}", scenario.about);
            count += 1;
        }
        assert!(count > 10);
    }

    #[test]
    fn a_scenario_says_what_it_says() {
        let scenario = Scenario::parse(
            Path::new("a.toml"),
            &(GOOD.to_owned()
                + "[[phase]]\nkill = { part = 0.8, death = 'refusing' }\n[network]\nlatency = { constant = '1.5ms' }\n"),
        )
        .unwrap();
        assert!(matches!(&scenario.phase[0], Phase::Join(join) if join.over.0 == Duration::from_secs(10)));
        assert!(matches!(&scenario.phase[1], Phase::Kill(kill) if kill.part == Share(0.8)));
        let Latency::Constant(latency) = scenario.network.network().latency else { panic!() };
        assert_eq!(latency, Duration::from_micros(1_500));
    }

    #[test]
    fn mistakes_are_named_with_their_file_and_line() {
        for (text, says) in [
            ("peers = 0\n", ["line 1", "1 to 10,000,000"]),
            (
                &format!("{GOOD}[[phase]]\nkill = {{ part = 1.5, death = 'silent' }}\n"),
                ["line 7", "0.0 to 1.0"],
            ),
            (&format!("{GOOD}[[phase]]\nkil = {{ part = 0.5 }}\n"), ["line 7", "unknown variant `kil`"]),
            (&format!("{GOOD}[[phase]]\nsettle = '3 parsecs'\n"), ["line 6", "a time such as"]),
            (
                &format!("{GOOD}[targets]\nspeed = {{ at_most = 3.0 }}\n"),
                ["line 7", "unknown variant `speed`"],
            ),
            (&format!("{GOOD}[network]\nlos = 0.1\n"), ["line 7", "unknown field `los`"]),
            (&GOOD.replace("[1]", "[]"), ["seeds", "empty"]),
            (&GOOD.replace("join = { over = '10s' }", "settle = '1s'"), ["first", "join"]),
        ] {
            let error = error(text);
            assert!(error.starts_with("scenario storm.toml: "), "{error}");
            for part in says {
                assert!(error.contains(part), "{part} is not in: {error}");
            }
        }
    }
}
