//! Sets up the server's logging: the level filter, and output to standard error and `/admin/log`.

use crate::config::CheckedConfig;
use crate::serve_args::LogFormat;
use skein_admin::{AUDIT_TARGET, RecentLog};
use skein_cli::error::{CliError, Exit};
use std::io;
use std::sync::LazyLock;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

/// The most recent log lines, for `/admin/log`. Process-wide, like the subscriber.
pub static RECENT: LazyLock<RecentLog> = LazyLock::new(RecentLog::default);

struct KeepRecent;

impl<S: tracing::Subscriber> Layer<S> for KeepRecent {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        RECENT.record(event);
    }
}

/// Sends log lines to standard error, and to [`RECENT`].
pub fn start(config: &CheckedConfig) -> Result<(), CliError> {
    let level = &config.log_level;
    let filter = parse_filter(level).map_err(|e| {
        CliError::new(Exit::Config, format!("cannot use the log level {level:?}"))
            .because(e)
            .next("use error, warn, info, debug or trace, or directives such as info,skein_server=debug")
    })?;
    let lines = tracing_subscriber::fmt::layer().with_writer(io::stderr);
    let lines = match config.log_format {
        LogFormat::Text => lines.with_ansi(io::IsTerminal::is_terminal(&io::stderr())).boxed(),
        LogFormat::Json => lines.json().boxed(),
    };
    tracing_subscriber::registry().with(lines).with(KeepRecent).with(filter).init();
    Ok(())
}

/// Parses a list of `LEVEL` and `TARGET=LEVEL` directives. The [`Targets`] parser would treat a
/// misspelt level as a target and log nothing. No directive filters the audit log.
fn parse_filter(text: &str) -> Result<Targets, String> {
    let audit = Targets::new().with_target(AUDIT_TARGET, LevelFilter::INFO);
    text.split(',').map(str::trim).try_fold(audit, |filter, directive| {
        let (target, level) =
            directive.split_once('=').map_or((None, directive), |(it, level)| (Some(it), level));
        match (target, level.parse::<LevelFilter>().ok().filter(|_| !level.is_empty())) {
            (None, Some(level)) => Ok(filter.with_default(level)),
            (Some(AUDIT_TARGET), Some(level)) if level < LevelFilter::INFO => {
                Err("the audit log cannot be turned off; remove the directive for `audit`".to_owned())
            }
            (Some(target), Some(level)) if !target.is_empty() => Ok(filter.with_target(target, level)),
            _ => Err(format!("{directive:?} is neither a level nor TARGET=LEVEL")),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn a_filter_has_levels_per_target_and_rejects_a_misspelt_level() {
        let filter = parse_filter("warn, skein_server=debug").unwrap();
        assert!(filter.would_enable("skein_server::http", &Level::DEBUG));
        assert!(filter.would_enable("skein", &Level::WARN) && !filter.would_enable("skein", &Level::INFO));
        for wrong in ["inof", "", "info,", "=info", "audit=", "audit=loud"] {
            assert!(parse_filter(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn no_filter_silences_the_audit_log() {
        for text in ["warn", "off", "skein=info", "info,a=off", "error,audit=info"] {
            assert!(parse_filter(text).unwrap().would_enable(AUDIT_TARGET, &Level::INFO), "{text}");
        }
        assert!(parse_filter("info,audit=warn").is_err());
    }
}
