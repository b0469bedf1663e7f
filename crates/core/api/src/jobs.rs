//! The status of background jobs, as `GET /admin/jobs` returns it.

use serde::{Deserialize, Serialize};
use skein_model::HostId;

/// The jobs of a cell.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobList {
    /// The jobs, by name and peer.
    pub jobs: Vec<JobStatus>,
    /// The peers that did not respond.
    pub missing: Vec<HostId>,
}

/// One job on one peer. Timestamps are microseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JobStatus {
    /// The name of the job.
    pub name: String,
    /// The peer.
    pub host: HostId,
    /// What the job is doing now.
    pub state: JobState,
    /// The number of steps that it has finished since the peer started.
    pub steps: u64,
    /// When the last step finished.
    pub last_step: Option<u64>,
    /// What the job reports about its work.
    pub progress: Option<String>,
    /// The most recent error. It stays after later steps have succeeded.
    pub last_error: Option<JobFailure>,
}

/// An error of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFailure {
    /// When it occurred.
    pub time: u64,
    /// Its text.
    pub error: String,
}

/// What a job is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    /// A step is in progress.
    Running,
    /// It waits for its next step.
    Idle,
    /// Another peer runs it. This peer takes over if it becomes the leader.
    Standby,
    /// The last step failed, and will be retried.
    Retrying,
    /// It ended with an internal error, and runs again after a restart.
    Crashed,
}

impl JobState {
    /// The name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            JobState::Running => "running",
            JobState::Idle => "idle",
            JobState::Standby => "standby",
            JobState::Retrying => "retrying",
            JobState::Crashed => "crashed",
        }
    }
}
