//! The log of a server.

use crate::args::LogFormat;
use crate::config::CheckedConfig;
use crate::trouble::{Exit, Trouble};
use skein_server::RecentLog;
use std::io;
use std::sync::LazyLock;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

/// The last lines, for `/admin/log`. Like the subscriber, they belong to the process.
pub static RECENT: LazyLock<RecentLog> = LazyLock::new(RecentLog::default);

struct KeepRecent;

impl<S: tracing::Subscriber> Layer<S> for KeepRecent {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        RECENT.record(event);
    }
}

/// Sends log lines to standard error, and to [`RECENT`].
pub fn start(config: &CheckedConfig) -> Result<(), Trouble> {
    let level = &config.log_level;
    let filter = tracing_subscriber::EnvFilter::try_new(level).map_err(|e| {
        Trouble::new(Exit::Config, format!("cannot use the log level {level:?}"))
            .because(e)
            .next("use error, warn, info, debug or trace, or directives such as info,skein_server=debug")
    })?;
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(io::stderr);
    match config.log_format {
        LogFormat::Text => {
            log.with_ansi(io::IsTerminal::is_terminal(&io::stderr())).finish().with(KeepRecent).init()
        }
        LogFormat::Json => log.json().finish().with(KeepRecent).init(),
    }
    Ok(())
}
