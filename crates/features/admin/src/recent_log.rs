//! A bounded in-memory buffer of the latest log lines, for `GET /admin/log`.

use serde::{Deserialize, Serialize};
use skein_model::locked;
use skein_server::monitor::wall_micros;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

/// The maximum number of lines kept. The limit applies separately to audit lines.
const LINES_MAX: usize = 1000;
/// The maximum length of a message or field value, in bytes.
const TEXT_BYTES_MAX: usize = 1000;
/// The tracing target for log lines that contain user names and keys.
pub const AUDIT_TARGET: &str = "audit";
/// The log field that holds the text of a response. That text is intended for one user and may
/// contain keys, so the field is shown only to users who are permitted to read audit lines.
const PRIVATE_FIELD: &str = "detail";

/// One line of the log.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct LogLine {
    /// Microseconds since the Unix epoch. Strictly increasing from line to line.
    time: u64,
    level: String,
    target: String,
    message: String,
    fields: BTreeMap<String, String>,
}

impl Visit for LogLine {
    fn record_str(&mut self, field: &Field, value: &str) {
        let end =
            (0..=value.len().min(TEXT_BYTES_MAX)).rfind(|end| value.is_char_boundary(*end)).unwrap_or(0);
        let text = format!("{}{}", &value[..end], if end < value.len() { "…" } else { "" });
        match field.name() {
            "message" => self.message = text,
            name => drop(self.fields.insert(name.to_owned(), text)),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// The buffered log lines. Audit lines are kept separately, because audited reads can be numerous
/// and must not evict the other lines.
#[derive(Debug, Default)]
struct KeptLines {
    plain: VecDeque<LogLine>,
    audit: VecDeque<LogLine>,
    last_time: u64,
}

/// The process's most recent log lines. Clones share the same buffer.
#[derive(Debug, Clone, Default)]
pub struct RecentLog(Arc<Mutex<KeptLines>>);

impl RecentLog {
    /// Records an event. Debug and trace events are skipped, because they contain keys.
    pub fn record(&self, event: &Event<'_>) {
        let (level, target) = (event.metadata().level(), event.metadata().target());
        if Level::INFO < *level {
            return;
        }
        let mut line = LogLine {
            level: level.as_str().to_ascii_lowercase(),
            target: target.to_owned(),
            ..LogLine::default()
        };
        event.record(&mut line);
        let mut kept = locked(&self.0);
        kept.last_time = wall_micros().max(kept.last_time + 1);
        line.time = kept.last_time;
        let lines = if target == AUDIT_TARGET { &mut kept.audit } else { &mut kept.plain };
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(line);
    }

    /// The lines logged after a timestamp, oldest first.
    pub(crate) fn lines(&self, after: u64, with_audit: bool) -> Vec<LogLine> {
        let kept = locked(&self.0);
        let all = kept.plain.iter().chain(kept.audit.iter().filter(|_| with_audit));
        let mut lines: Vec<&LogLine> = all.filter(|line| after < line.time).collect();
        lines.sort_by_key(|line| line.time);
        let shown = |line: &&LogLine| {
            let mut line = (*line).clone();
            line.fields.retain(|name, _| with_audit || name != PRIVATE_FIELD);
            line
        };
        lines[lines.len().saturating_sub(LINES_MAX)..].iter().map(shown).collect()
    }
}
