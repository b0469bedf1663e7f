//! Admission control for handlers: charges their rows, messages and replies against the peer's
//! request memory. All apps together have the share of one user.

use crate::rules::error::AppError;
use skein_cell::{MemoryBudget, Permit, RequestError};
use skein_model::memory::holding;
use skein_model::{Value, locked};
use std::sync::{Arc, Mutex};

/// Smaller amounts are not charged, so that ordinary calls are never rejected.
const UNCHARGED_BYTES_MAX: usize = 64 << 10;

/// A reservation that lasts until its last clone is dropped. It is empty until it is needed.
#[derive(Debug, Clone, Default)]
pub(super) struct Reservation(Option<Arc<Mutex<Permit>>>);

impl Reservation {
    /// Resizes the reservation. One that is too large for the share may overdraw it.
    pub(super) fn cover(&mut self, memory: &MemoryBudget, bytes: usize) -> Result<(), AppError> {
        if self.0.is_none() {
            if bytes <= UNCHARGED_BYTES_MAX {
                return Ok(());
            }
            self.0 = memory.try_reserve(0).map(|permit| Arc::new(Mutex::new(permit)));
        }
        match self.0.as_ref().is_some_and(|permit| locked(permit).try_cover(bytes)) {
            true => Ok(()),
            false => Err(RequestError::overloaded("apps have exhausted their memory quota".into()).into()),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Keeps the reservation for as long as any of these replies exists, if they are large.
    pub(super) fn attach_to(&self, replies: &mut [Value]) {
        if UNCHARGED_BYTES_MAX < replies_weight(replies) {
            for reply in replies {
                reply.bytes = holding(std::mem::take(&mut reply.bytes), self.clone());
            }
        }
    }
}

/// The memory for replies and for the response that is made of them.
pub(super) fn replies_weight(replies: &[Value]) -> usize {
    replies.iter().map(|reply| 2 * reply.bytes.len()).sum()
}

/// Charges replies that were not computed on this peer, until they are dropped.
pub(crate) fn charge_replies(memory: &MemoryBudget, mut replies: Vec<Value>) -> Result<Vec<Value>, AppError> {
    let mut reservation = Reservation::default();
    reservation.cover(memory, replies_weight(&replies))?;
    reservation.attach_to(&mut replies);
    Ok(replies)
}
