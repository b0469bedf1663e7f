//! Compresses individual row versions with zstd, for tables that have compression enabled.
//!
//! ```text
//! | stamp u64 | header, with flag 32 | a zstd frame that states the size of the value |
//! ```
//!
//! Each replica compresses independently, so the stored bytes may differ between replicas. Digests
//! use the uncompressed bytes.

use super::codec::DecodeError;
use bytes::Bytes;
use skein_model::limits::VALUE_BYTES_MAX;
use std::cell::RefCell;
use zstd::bulk::{Compressor, Decompressor};

/// Values smaller than this are not compressed.
pub(super) const BYTES_MIN: usize = 1 << 10;
const LEVEL: i32 = 1;

thread_local! {
    // The zstd context is reused, because creating it costs more than compressing a small value.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = RefCell::new(Compressor::new(LEVEL).ok());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Compresses `bytes`. Returns `None` if that reduces the size by less than an eighth.
pub(super) fn compress(bytes: &[u8]) -> Option<Vec<u8>> {
    let frame = COMPRESSOR.with_borrow_mut(|compressor| compressor.as_mut()?.compress(bytes).ok())?;
    (frame.len() <= bytes.len() / 8 * 7).then_some(frame)
}

pub(super) fn decompress(frame: &[u8]) -> Result<Bytes, DecodeError> {
    let size = zstd::zstd_safe::get_frame_content_size(frame).ok().flatten();
    let size = size.filter(|size| *size <= VALUE_BYTES_MAX as u64).ok_or(DecodeError::Compressed)?;
    let bytes = DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress(frame, size as usize));
    bytes.map(Bytes::from).map_err(|_| DecodeError::Compressed)
}
