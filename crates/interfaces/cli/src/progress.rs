//! Progress bars for long operations. A bar is drawn on standard error, and only if that is a
//! terminal. Dropping a bar erases it.

pub use indicatif::ProgressBar;

use indicatif::{ProgressFinish, ProgressStyle, WeakProgressBar};
use skein_model::locked;
use std::sync::Mutex;
use std::time::Duration;

const BAR: &str = "{bar:24} {percent:>3}% {eta} left  {wide_msg}";

/// The most recently started bar.
static CURRENT: Mutex<Option<WeakProgressBar>> = Mutex::new(None);

/// Starts a bar for `total` units of work, or a spinner if the total is unknown (zero).
pub fn bar(total: u64) -> ProgressBar {
    if total == 0 { spinner("") } else { start(BAR, total) }
}

/// Starts a spinner with a message and the elapsed time.
pub fn spinner(message: &str) -> ProgressBar {
    start("{spinner} {elapsed}  {wide_msg}", 0).with_message(message.to_owned())
}

/// Starts a spinner that displays a running row count.
pub fn row_counter() -> ProgressBar {
    start("{spinner} {elapsed}  {human_pos} rows", 0)
}

/// Creates a bar for a `MultiProgress`, which is responsible for drawing it.
pub(crate) fn stacked_bar() -> ProgressBar {
    styled(BAR, 0)
}

/// Sets the bar's message. Returns true if the message has changed and there is no terminal, in
/// which case the caller should print it.
pub fn update(bar: &ProgressBar, message: &str) -> bool {
    let has_changed = bar.message() != message;
    bar.set_message(message.to_owned());
    has_changed && bar.is_hidden()
}

/// Hides the current bar while `write` prints complete lines.
pub(crate) fn suspend(write: &dyn Fn()) {
    let current = locked(&CURRENT).as_ref().and_then(WeakProgressBar::upgrade);
    match current {
        Some(bar) => bar.suspend(write),
        None => write(),
    }
}

fn styled(template: &str, total: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(total).with_style(style).with_finish(ProgressFinish::AndClear)
}

fn start(template: &str, total: u64) -> ProgressBar {
    let bar = styled(template, total);
    if !bar.is_hidden() {
        bar.enable_steady_tick(Duration::from_millis(100));
        *locked(&CURRENT) = Some(bar.downgrade());
    }
    bar
}
