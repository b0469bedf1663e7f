//! A peer's part in [erasures](skein_model::erasure): the erasers that features have registered,
//! and the progress of scrubbing its disks.

use super::handle::Cell;
use crate::rules::wire::{ScrubProgress, ScrubRequest};
use futures_util::future::BoxFuture;
use skein_model::erasure::Erasure;
use skein_model::locked;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// The kind of copies that an eraser removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErasureStage {
    /// Copies in this cell's tables. The disks are scrubbed after all of these are gone.
    Rows,
    /// Copies outside this cell, which do not delay the scrub.
    Copies,
}

/// The result of one call to an eraser.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ErasureStep {
    /// All copies are gone.
    Done,
    /// Nothing more can be done. The text describes the copies that remain.
    DoneWithNote(String),
    /// Nothing more can be done, and the erasure has failed to reach some cells.
    Unconfirmed {
        /// The names of those [holders](Erasure::holders).
        holders: Vec<String>,
        /// Descriptions of other copies that remain.
        notes: Vec<String>,
    },
    /// The eraser must be called again. The text says what it is waiting for.
    Waiting(String),
}

/// What an eraser returns. After an error, it is called again.
pub type EraserResult = Result<ErasureStep, Box<dyn std::error::Error + Send + Sync>>;

/// Removes a feature's copies of erased rows; see [`Cell::add_eraser`].
#[derive(Clone)]
pub(crate) struct Eraser {
    pub(crate) name: &'static str,
    pub(crate) stage: ErasureStage,
    pub(crate) erase: Arc<dyn Fn(Cell, Erasure) -> BoxFuture<'static, EraserResult> + Send + Sync>,
}

/// The state that the jobs `erase` and `scrub-disks` share with the rest of the peer.
#[derive(Default)]
pub(crate) struct Erasing {
    pub(crate) erasers: Mutex<Vec<Eraser>>,
    /// The latest request to scrub this peer's disks.
    pub(crate) requested: Mutex<ScrubRequest>,
    /// Raised when `requested` changes.
    pub(crate) signal: Arc<Notify>,
    /// It is not stored, so a restarted peer is asked to scrub again.
    pub(crate) progress: Mutex<ScrubProgress>,
}

impl Erasing {
    /// Requests a scrub, and returns the progress so far.
    pub(crate) fn request(&self, request: ScrubRequest) -> ScrubProgress {
        let mut requested = locked(&self.requested);
        if requested.until < request.until {
            *requested = request;
            self.signal.notify_one();
        }
        locked(&self.progress).clone()
    }
}
