//! Resizes the trees' block cache while it is in use, by inserting dummy entries as ballast.
//!
//! The cache has a fixed capacity and trusts the size reported by each block. Empty blocks that
//! report a large size therefore displace real blocks, so the cache appears full while using less
//! memory.

use super::lock;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, BlockOffset, GlobalTableId};
use lsm_tree::{Cache, Checksum, Slice};
use std::sync::Mutex;

/// The number of dummy blocks needed to fill the cache. There must be enough blocks to spread
/// across all the cache's shards (up to 256).
const PIECES: u64 = 4096;

/// The size that one dummy block reports, in bytes.
fn piece_bytes(cache: &Cache) -> u64 {
    (cache.capacity() / PIECES).clamp(1, u64::from(u32::MAX))
}

/// The dummy blocks in a cache.
#[derive(Default)]
pub(super) struct Ballast {
    pieces: Mutex<u64>,
}

impl Ballast {
    /// Adds or removes ballast so that `bytes` of the cache remain for real blocks. The caller
    /// repeats this ten times a second, because the cache would evict dummy blocks that are not
    /// read.
    pub(super) fn leave(&self, cache: &Cache, bytes: u64) {
        let mut pieces = lock(&self.pieces);
        let piece_bytes = piece_bytes(cache);
        let wanted = cache.capacity().saturating_sub(bytes) / piece_bytes;
        for piece in 0..wanted {
            if *pieces <= piece || cache.get_block(table(), BlockOffset(piece)).is_none() {
                cache.insert_block(table(), BlockOffset(piece), block(piece_bytes as u32));
            }
            // Read the dummy block twice, because the cache retains frequently read blocks for
            // longer.
            for _ in 0..2 {
                let _ = cache.get_block(table(), BlockOffset(piece));
            }
        }
        // The cache has no removal method, so replace surplus dummy blocks with smaller blocks.
        for piece in wanted..*pieces {
            cache.insert_block(table(), BlockOffset(piece), block(0));
        }
        *pieces = wanted;
    }

    /// The cache capacity occupied by dummy blocks, in bytes.
    pub(super) fn bytes(&self, cache: &Cache) -> u64 {
        *lock(&self.pieces) * piece_bytes(cache)
    }
}

/// A table ID that no tree uses, because tree IDs are assigned from 0.
fn table() -> GlobalTableId {
    GlobalTableId::from((u64::MAX, u64::MAX))
}

fn block(declared: u32) -> Block {
    let header = Header {
        block_type: BlockType::Data,
        checksum: Checksum::from_raw(0),
        data_length: 0,
        uncompressed_length: declared,
    };
    Block { header, data: Slice::empty() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCKS: u64 = 20_000;

    fn table() -> GlobalTableId {
        GlobalTableId::from((1, 1))
    }

    fn has(cache: &Cache, offset: u64) -> bool {
        cache.get_block(table(), BlockOffset(offset)).is_some()
    }

    /// Reads 80 MiB of blocks through the cache three times, and returns how many remain cached.
    fn kept(cache: &Cache, mut now_and_then: impl FnMut()) -> usize {
        for read in 0..3 * BLOCKS {
            if read % 2_000 == 0 {
                now_and_then();
            }
            if !has(cache, read % BLOCKS) {
                cache.insert_block(table(), BlockOffset(read % BLOCKS), block(4 << 10));
            }
        }
        (0..BLOCKS).filter(|offset| has(cache, *offset)).count()
    }

    #[test]
    fn a_cache_keeps_only_as_many_blocks_as_it_is_left_room_for() {
        let cache = Cache::with_capacity_bytes(32 << 20);
        let ballast = Ballast::default();
        assert!(6_000 < kept(&cache, || {}), "without ballast it is nearly full of them");
        let left = kept(&cache, || ballast.leave(&cache, 8 << 20));
        assert!((1_000..3_000).contains(&left), "a quarter is left, not {left} blocks");
        ballast.leave(&cache, 64 << 20);
        assert_eq!(ballast.bytes(&cache), 0);
        assert!(6_000 < kept(&cache, || {}));
    }
}
