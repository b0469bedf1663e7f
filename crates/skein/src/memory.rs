//! The memory budget of the server, and how it is divided.

mod keeper;
mod machine;

pub use keeper::keep;

use skein_cli::units::{Bytes, Memory};
use std::path::Path;

/// The minimum budget: enough for a full batch and a cache of a useful size.
pub const BUDGET_BYTES_MIN: u64 = 128 << 20;
/// The minimum memory for in-flight requests: enough for one full batch, both as raw bytes and as
/// parsed operations.
const REQUEST_BYTES_MIN: u64 = 64 << 20;
/// Fixed overhead: the executable, its threads, and table indexes.
const STANDING_BYTES: u64 = 32 << 20;
/// The amount of RAM to assume if the system does not report it.
const RAM_BYTES_UNKNOWN: u64 = 2 << 30;

/// The total memory against which a percentage budget is calculated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Available {
    /// Physical RAM or the cgroup limit, whichever is lower, in bytes.
    pub bytes: u64,
    /// Where `bytes` comes from.
    pub source: LimitSource,
}

/// The source of a memory limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitSource {
    /// The machine's physical RAM.
    Ram,
    /// The limit of a control group.
    Cgroup,
    /// A default, because the system reports neither its RAM nor a cgroup limit.
    Assumed,
}

impl Available {
    /// Reads the limits from the system. `root` is `/`, or a directory with test data.
    pub fn detect(root: &Path) -> Available {
        let (bytes, source) = match (machine::ram_bytes(root), machine::group_limit(root)) {
            (ram, Some(limit)) if ram.is_none_or(|ram| limit < ram) => (limit, LimitSource::Cgroup),
            (Some(ram), _) => (ram, LimitSource::Ram),
            (None, _) => (RAM_BYTES_UNKNOWN, LimitSource::Assumed),
        };
        Available { bytes, source }
    }
}

/// The memory budget and its parts, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Split {
    /// The whole budget.
    pub budget: u64,
    /// Block cache: two thirds of what remains after requests and fixed overhead.
    pub cache: u64,
    /// Write buffers, which hold rows not yet flushed to disk: one third of what remains after
    /// requests and fixed overhead.
    pub write_buffer: u64,
    /// In-flight request bodies: a quarter of the budget, but at least 64 MiB.
    pub requests: u64,
}

impl Split {
    /// Divides the budget. `None` if the user asked for less than [`BUDGET_BYTES_MIN`] bytes. A
    /// percentage that results in less is raised to that minimum.
    pub fn of(memory: Memory, available: Available) -> Option<Split> {
        let budget = match memory {
            Memory::Bytes(Bytes(bytes)) if bytes < BUDGET_BYTES_MIN => return None,
            Memory::Bytes(Bytes(bytes)) => bytes,
            Memory::Percent(share) => {
                let part = u128::from(available.bytes) * u128::from(share) / 100;
                u64::try_from(part).unwrap_or(u64::MAX).max(BUDGET_BYTES_MIN)
            }
        };
        let requests = (budget / 4).max(REQUEST_BYTES_MIN);
        let stored = budget - requests - STANDING_BYTES;
        let cache = stored / 3 * 2;
        Some(Split { budget, cache, write_buffer: stored - cache, requests })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const GIB: u64 = 1 << 30;

    pub(super) fn machine(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn without_a_control_group_the_machine_s_ram_counts() {
        let root = machine(&[("proc/meminfo", "MemTotal:        8388608 kB\nMemFree: 1 kB\n")]);
        assert_eq!(Available::detect(root.path()), Available { bytes: 8 * GIB, source: LimitSource::Ram });
    }

    #[test]
    fn without_meminfo_the_limit_comes_from_the_control_group_or_is_assumed() {
        let root = machine(&[("proc/self/cgroup", "0::/\n"), ("sys/fs/cgroup/memory.max", "4294967296\n")]);
        assert_eq!(Available::detect(root.path()), Available { bytes: 4 * GIB, source: LimitSource::Cgroup });
        assert_eq!(Available::detect(machine(&[]).path()).source, LimitSource::Assumed);
    }

    #[test]
    fn the_lowest_limit_on_the_way_to_our_control_group_counts() {
        let root = machine(&[
            ("proc/meminfo", "MemTotal:        8388608 kB\n"),
            ("proc/self/cgroup", "0::/system.slice/skein.service\n"),
            ("sys/fs/cgroup/system.slice/memory.max", "1073741824\n"),
            ("sys/fs/cgroup/system.slice/skein.service/memory.max", "max\n"),
        ]);
        assert_eq!(Available::detect(root.path()), Available { bytes: GIB, source: LimitSource::Cgroup });
    }

    #[test]
    fn version_one_control_groups_count_even_when_only_their_mount_is_visible() {
        let root = machine(&[
            ("proc/meminfo", "MemTotal:        8388608 kB\n"),
            ("proc/self/cgroup", "5:cpu,cpuacct:/x\n4:memory:/docker/0123\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "2147483648\n"),
        ]);
        assert_eq!(Available::detect(root.path()), Available { bytes: 2 * GIB, source: LimitSource::Cgroup });
    }

    #[test]
    fn a_limit_of_nearly_two_to_the_sixty_third_is_none() {
        let root = machine(&[
            ("proc/meminfo", "MemTotal:        8388608 kB\n"),
            ("proc/self/cgroup", "4:memory:/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
        ]);
        assert_eq!(Available::detect(root.path()), Available { bytes: 8 * GIB, source: LimitSource::Ram });
    }

    #[test]
    fn the_parts_add_up_to_the_budget_and_hold_a_full_batch() {
        let available = Available { bytes: 8 * GIB, source: LimitSource::Ram };
        for memory in ["25%", "100%", "128MiB", "200MiB", "3GiB"] {
            let split = Split::of(memory.parse().unwrap(), available).unwrap();
            let parts = split.cache + split.write_buffer + split.requests;
            assert_eq!(parts + STANDING_BYTES, split.budget, "{memory}");
            assert!(
                REQUEST_BYTES_MIN <= split.requests && 10 << 20 <= split.write_buffer,
                "{memory}: {split:?}"
            );
        }
        let quarter = Split::of(Memory::Percent(25), available).unwrap();
        assert_eq!(quarter.budget, 2 * GIB);
        assert_eq!(quarter.requests, GIB / 2);
    }

    #[test]
    fn too_few_bytes_are_refused_and_a_share_of_too_little_is_raised() {
        let tiny = Available { bytes: 256 << 20, source: LimitSource::Cgroup };
        assert_eq!(Split::of(Memory::Bytes(Bytes(BUDGET_BYTES_MIN - 1)), tiny), None);
        assert_eq!(Split::of(Memory::Percent(25), tiny).unwrap().budget, BUDGET_BYTES_MIN);
    }
}
