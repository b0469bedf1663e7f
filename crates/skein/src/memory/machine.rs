//! Reads memory statistics for the machine, this process and its cgroup.

use std::fs;
use std::path::{Path, PathBuf};

/// Available memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Left {
    /// Bytes that can be allocated before the kernel kills a process. File caches count as free.
    pub bytes: u64,
    /// Total bytes.
    pub of: u64,
}

/// The control file names for one cgroup version.
#[derive(Clone, Copy)]
struct Names {
    /// The limit files. Version 2 has two: the kernel throttles the group at `memory.high` and
    /// kills processes at `memory.max`.
    limits: &'static [&'static str],
    used: &'static str,
    /// The `memory.stat` entries for the page cache, which the kernel reclaims under memory
    /// pressure.
    kept: &'static [&'static str],
}

const V1: Names = Names {
    limits: &["memory.limit_in_bytes"],
    used: "memory.usage_in_bytes",
    kept: &["total_active_file", "total_inactive_file"],
};
const V2: Names = Names {
    limits: &["memory.max", "memory.high"],
    used: "memory.current",
    kept: &["active_file", "inactive_file", "slab_reclaimable"],
};

/// Physical RAM, in bytes.
pub fn ram_bytes(root: &Path) -> Option<u64> {
    meminfo(root, "MemTotal:")
}

/// The lowest memory limit of this process's control group and its parents, for cgroup versions 1
/// and 2.
pub fn group_limit(root: &Path) -> Option<u64> {
    groups(root).iter().filter_map(|(dir, names)| limit_of(dir, names)).min()
}

/// Returns the memory available on the machine, in this process's cgroup, and in each ancestor that
/// has a limit. The caller decides which is the tightest, because a small fraction of a large
/// machine may exceed a large fraction of a small cgroup.
pub fn left(root: &Path) -> Vec<Left> {
    let machine = meminfo(root, "MemAvailable:").zip(ram_bytes(root));
    let machine = machine.map(|(bytes, of)| Left { bytes, of });
    let groups = groups(root);
    let groups = groups.iter().filter_map(|(dir, names)| {
        let of = limit_of(dir, names)?;
        let used: u64 = fs::read_to_string(dir.join(names.used)).ok()?.trim().parse().ok()?;
        let stat = fs::read_to_string(dir.join("memory.stat")).ok()?;
        let kept: u64 = names.kept.iter().filter_map(|name| number_after(&stat, name)).sum();
        Some(Left { bytes: of.saturating_sub(used.saturating_sub(kept)), of })
    });
    machine.into_iter().chain(groups).collect()
}

/// Resident memory of this process, in bytes.
pub fn resident_bytes(root: &Path) -> Option<u64> {
    let status = fs::read_to_string(root.join("proc/self/status")).ok()?;
    number_after(&status, "VmRSS:")?.checked_mul(1024)
}

fn meminfo(root: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    number_after(&text, name)?.checked_mul(1024)
}

/// Parses the number on the line that starts with `name`.
fn number_after(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        (words.next() == Some(name)).then(|| words.next())??.parse().ok()
    })
}

/// This process's cgroup and its ancestors. Inside a container, the path often refers to the host's
/// hierarchy, of which only the mount point is visible. In that case, the mount point is used.
fn groups(root: &Path) -> Vec<(PathBuf, Names)> {
    let mount = root.join("sys/fs/cgroup");
    let own = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut groups = Vec::new();
    for line in own.lines() {
        let mut parts = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) = (parts.next(), parts.next(), parts.next()) else {
            continue;
        };
        let (mut dir, names) = match controllers {
            "" => (mount.clone(), V2),
            _ if controllers.split(',').any(|name| name == "memory") => (mount.join("memory"), V1),
            _ => continue,
        };
        groups.push((dir.clone(), names));
        for part in path.split('/').filter(|part| !part.is_empty() && *part != "..") {
            dir.push(part);
            groups.push((dir.clone(), names));
        }
    }
    groups
}

fn limit_of(dir: &Path, names: &Names) -> Option<u64> {
    names.limits.iter().filter_map(|name| read_limit(&dir.join(name))).min()
}

/// Version 2 writes `max` for "no limit", version 1 a number near 2^63.
fn read_limit(file: &Path) -> Option<u64> {
    let limit: u64 = fs::read_to_string(file).ok()?.trim().parse().ok()?;
    (limit < 1 << 60).then_some(limit)
}

#[cfg(test)]
mod tests {
    use super::super::tests::machine;
    use super::*;

    #[test]
    fn what_is_left_is_told_of_each_group_without_what_is_kept_of_files() {
        let root = machine(&[
            ("proc/meminfo", "MemTotal:  8000 kB\nMemFree: 1 kB\nMemAvailable:  4000 kB\n"),
            ("proc/self/cgroup", "0::/a/b\n"),
            ("sys/fs/cgroup/a/memory.max", "1000\n"),
            ("sys/fs/cgroup/a/memory.current", "950\n"),
            ("sys/fs/cgroup/a/memory.stat", "anon 200\nfile 750\nactive_file 350\ninactive_file 400\n"),
            ("sys/fs/cgroup/a/b/memory.max", "700\n"),
            ("sys/fs/cgroup/a/b/memory.high", "500\n"),
            ("sys/fs/cgroup/a/b/memory.current", "400\n"),
            ("sys/fs/cgroup/a/b/memory.stat", "active_file 0\ninactive_file 6\nslab_reclaimable 4\n"),
        ]);
        let all = [(4000 << 10, 8000 << 10), (800, 1000), (110, 500)].map(|(bytes, of)| Left { bytes, of });
        assert_eq!(left(root.path()), all);
    }

    #[test]
    fn without_limits_what_is_left_is_that_of_the_machine() {
        let root = machine(&[
            ("proc/meminfo", "MemTotal:  8000 kB\nMemAvailable:  4000 kB\n"),
            ("proc/self/cgroup", "4:memory:/x\n"),
            ("sys/fs/cgroup/memory/x/memory.limit_in_bytes", "9223372036854771712\n"),
        ]);
        assert_eq!(left(root.path()), [Left { bytes: 4000 << 10, of: 8000 << 10 }]);
    }

    #[test]
    fn this_process_takes_some_memory() {
        assert!(1 << 20 < resident_bytes(Path::new("/")).unwrap());
    }
}
