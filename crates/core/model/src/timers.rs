//! Shorter timers for tests of real processes, which cannot pause the clock.

use std::sync::LazyLock;
use std::time::Duration;

/// A test build shortens its [`scaled`] timers if this environment variable is set.
pub const VARIABLE: &str = "SKEIN_SHORT_TIMERS";
/// How many times shorter the timers then are.
pub const FACTOR: u32 = 5;

/// The duration of a timer that tests would otherwise wait for. Only a build with the `planted`
/// feature can shorten it.
pub fn scaled(duration: Duration) -> Duration {
    static IS_SHORT: LazyLock<bool> = LazyLock::new(|| std::env::var_os(VARIABLE).is_some());
    if cfg!(feature = "planted") && *IS_SHORT { duration / FACTOR } else { duration }
}
