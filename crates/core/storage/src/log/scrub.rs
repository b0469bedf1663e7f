//! Removes purged entries from the disk, for an erasure.
//!
//! A purged entry stays in its segment, and in the unwritten part of a recycled segment. A scrub
//! makes the writer leave all existing segments, which are then deleted instead of being recycled.

use super::segment::parse_segment_name;
use super::shared::{Op, Queue, Work};
use super::{Log, LogError, lock};

impl Queue {
    /// Includes all segments in the scrub, even one that is being prepared from a spare.
    pub(super) fn scrub_all_segments(&mut self) {
        self.scrubbed_through = Some(self.kept.last_key_value().map_or(0, |(generation, _)| *generation) + 1);
    }
}

impl Log {
    /// Begins to remove all bytes that have been written so far. Blocks while it deletes files.
    ///
    /// # Errors
    ///
    /// [`LogError::Io`] if a spare segment cannot be deleted.
    pub fn begin_scrub(&self) -> Result<(), LogError> {
        let shared = &self.handle.shared;
        let spares = {
            let mut queue = lock(&shared.queue);
            queue.scrub_all_segments();
            std::mem::take(&mut queue.spares)
        };
        let remove = |name: &String| {
            shared.disk.remove(name).map_err(LogError::io("delete", shared.disk.describe(name)))
        };
        spares.iter().map(remove).fold(Ok(()), Result::and)
    }

    /// Advances the scrub, and returns whether it is complete. That requires every group to purge
    /// its older entries. Call this repeatedly. Blocks briefly.
    ///
    /// # Errors
    ///
    /// Fails if the log has stopped, or if there is no space for another segment.
    pub fn continue_scrub(&self) -> Result<bool, LogError> {
        let shared = &self.handle.shared;
        // Ending a segment concerns no group, but every operation belongs to one.
        let group = lock(&shared.groups).values().next().cloned();
        let mut queue = lock(&shared.queue);
        queue.check()?;
        let (Some(through), Some(group)) = (queue.scrubbed_through, group) else { return Ok(true) };
        if queue.generation <= through {
            if !queue.ops.iter().any(|op| matches!(op.work, Work::EndSegment)) {
                if queue.room.ready() == 0 {
                    queue = shared.wait_for_segments(queue, 1)?;
                }
                if queue.room.skip_segment() {
                    queue.push(Op { group, id: 0, work: Work::EndSegment, done: None });
                }
            }
            drop(queue);
            shared.wake_all();
            return Ok(false);
        }
        // An earlier search may have come too soon to free anything.
        queue.look_for_free = true;
        drop(queue);
        shared.keeper_wakes.notify_one();
        let names = shared.disk.list().map_err(LogError::io("list", shared.disk.describe("")))?;
        let is_gone = names.iter().filter_map(|name| parse_segment_name(name)).all(|it| through < it);
        let mut queue = lock(&shared.queue);
        Ok(queue.scrubbed_through.take_if(|current| is_gone && *current == through).is_some())
    }
}
