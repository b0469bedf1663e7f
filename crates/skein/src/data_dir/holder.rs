//! Uses the note in `LOCK` to identify the process that is using a directory.
//!
//! A process ID is meaningful only within its PID namespace, and each container has its own
//! namespace: PID 1 refers to a different process in each container.

use std::fmt;
use std::fs;
use std::path::Path;

/// The note that a process writes into `LOCK`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HolderNote {
    pid: Option<u32>,
    /// Host name of the machine or the container.
    host: String,
    /// Boot ID, which changes when the machine restarts.
    boot: String,
    /// The PID namespace.
    pids: String,
    /// Distinguishes processes whose other fields are identical.
    token: String,
}

/// The process that uses a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Holder {
    /// A process that is visible to this process under the given PID.
    Process(u32),
    /// A process in another container or on another machine, with this host name.
    Elsewhere(String),
    /// An unknown process.
    Unknown,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Holder::Process(pid) => write!(f, "process {pid}"),
            Holder::Elsewhere(host) => {
                write!(f, "a process in another container or on another machine, with the host name {host}")
            }
            Holder::Unknown => {
                write!(f, "another process, possibly in another container or on another machine")
            }
        }
    }
}

impl Holder {
    /// Advice for the error message.
    pub fn advice(&self) -> String {
        match self {
            // Process 1 is the container's main process, so do not suggest `kill`.
            Holder::Process(1) => {
                "stop the server that is already running here, or choose another directory".to_owned()
            }
            Holder::Process(pid) => format!("stop that process (kill {pid}), or choose another directory"),
            Holder::Elsewhere(_) | Holder::Unknown => {
                "stop that process in its own container or on its own machine, or choose another \
                 directory; removing LOCK does not help"
                    .to_owned()
            }
        }
    }
}

impl HolderNote {
    pub(super) fn of_this_process() -> HolderNote {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let pids = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
        HolderNote {
            pid: Some(std::process::id()),
            host: read("/proc/sys/kernel/hostname"),
            boot: read("/proc/sys/kernel/random/boot_id"),
            pids: pids.to_string_lossy().into_owned(),
            token: getrandom::u64().map_or_else(|_| String::new(), |token| format!("{token:016x}")),
        }
    }

    /// Parses a note. Missing fields stay empty.
    pub(super) fn parse(text: &str) -> HolderNote {
        let field = |name: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            value.unwrap_or_default().to_owned()
        };
        HolderNote {
            pid: text.lines().next().and_then(|line| line.parse().ok()),
            host: field("host"),
            boot: field("boot"),
            pids: field("pids"),
            token: field("token"),
        }
    }

    /// Identifies the process that wrote the note, from this process's point of view.
    pub(super) fn holder(&self) -> Holder {
        let is_alive = |pid: u32| Path::new("/proc").join(pid.to_string()).exists();
        self.seen_by(&HolderNote::of_this_process(), is_alive)
    }

    fn seen_by(&self, me: &HolderNote, is_alive: impl Fn(u32) -> bool) -> Holder {
        let same_pids = !self.pids.is_empty() && (&self.boot, &self.pids) == (&me.boot, &me.pids);
        match self.pid {
            Some(pid) if same_pids && self.pid != me.pid && is_alive(pid) => Holder::Process(pid),
            Some(_) if !same_pids && !self.host.is_empty() => Holder::Elsewhere(self.host.clone()),
            _ => Holder::Unknown,
        }
    }
}

impl fmt::Display for HolderNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let HolderNote { pid, host, boot, pids, token } = self;
        writeln!(f, "{}", pid.unwrap_or_default())?;
        writeln!(f, "host {host}\nboot {boot}\npids {pids}\ntoken {token}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(pid: u32, boot: &str, pids: &str) -> HolderNote {
        let (boot, pids) = (boot.to_owned(), pids.to_owned());
        HolderNote { pid: Some(pid), host: "db-0".to_owned(), boot, pids, token: "7".to_owned() }
    }

    #[test]
    fn a_process_is_named_by_its_id_only_where_that_id_means_something() {
        let me = note(1, "monday", "pid:[4]");
        let seen = |it: &HolderNote| it.seen_by(&me, |pid| pid != 99);
        assert_eq!(seen(&note(7, "monday", "pid:[4]")), Holder::Process(7));
        assert_eq!(seen(&note(99, "monday", "pid:[4]")), Holder::Unknown, "it is gone");
        assert_eq!(
            seen(&note(1, "monday", "pid:[4]")),
            Holder::Unknown,
            "it has the ID of the one that asks"
        );
        let elsewhere = Holder::Elsewhere("db-0".to_owned());
        assert_eq!(seen(&note(1, "monday", "pid:[5]")), elsewhere);
        assert_eq!(seen(&note(7, "tuesday", "pid:[4]")), elsewhere);
        assert_eq!(seen(&HolderNote::parse("7\n")), Holder::Unknown);
        assert_eq!(seen(&HolderNote::parse("")), Holder::Unknown);
    }

    #[test]
    fn no_advice_is_to_kill_process_1() {
        for holder in [Holder::Process(1), Holder::Elsewhere("db-0".to_owned()), Holder::Unknown] {
            assert!(!holder.advice().contains("kill"), "{holder:?}");
        }
        assert!(Holder::Process(17).advice().contains("kill 17"));
    }

    #[test]
    fn a_note_survives_its_text() {
        let note = HolderNote::of_this_process();
        assert_eq!(HolderNote::parse(&note.to_string()), note);
    }
}
