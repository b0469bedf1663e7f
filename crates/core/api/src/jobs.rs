//! The status of background jobs, as `GET /admin/jobs` returns it.

use serde::{Deserialize, Serialize};
use skein_model::HostId;

/// A cell's background jobs.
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
    /// The number of steps completed since the peer started.
    pub steps: u64,
    /// When the last step finished.
    pub last_step: Option<u64>,
    /// The job's progress message.
    pub progress: Option<String>,
    /// The most recent error. Not cleared when later steps succeed.
    pub last_error: Option<JobFailure>,
}

/// An error reported by a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFailure {
    /// When the error occurred.
    pub time: u64,
    /// The error message.
    pub error: String,
}

/// What a job is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    /// A step is in progress.
    Running,
    /// The job is waiting for its next step.
    Idle,
    /// The job runs on another peer. This peer takes over if it becomes the leader.
    Standby,
    /// The last step failed, and will be retried.
    Retrying,
    /// The job terminated with an internal error, and will run again after a restart.
    Crashed,
}

impl JobState {
    /// The name used in JSON.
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
