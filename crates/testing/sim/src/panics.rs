//! Makes a panic in any task fail the run, instead of ending only that task.

use std::cell::{Cell, RefCell};
use std::sync::Once;

thread_local! {
    static WATCHED: Cell<bool> = const { Cell::new(false) };
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Installs a recorder for the first panic on this thread; see [`take`]. Other threads are not
/// affected.
pub fn watch() {
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| match WATCHED.get() {
            true => FIRST.with_borrow_mut(|first| {
                first.get_or_insert_with(|| format!("{info}\n{}", std::backtrace::Backtrace::capture()));
            }),
            false => before(info),
        }));
    });
    WATCHED.set(true);
    FIRST.take();
}

/// Stops recording, and returns the recorded panic.
pub fn stop() -> Option<String> {
    WATCHED.set(false);
    FIRST.take()
}

/// The first panic since the last call.
pub fn take() -> Option<String> {
    FIRST.take()
}
