//! Schedules: the time of day at which a daily task runs, and how long backups are kept.

use crate::TxClock;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// One second in microseconds, the unit of timestamps.
const SECOND: u64 = 1_000_000;
/// A day, in microseconds.
pub const DAY: u64 = 86_400 * SECOND;

/// A time of day in UTC: `HH:MM` or `HH:MM:SS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TimeOfDay {
    seconds: u64,
}

impl TimeOfDay {
    /// The next occurrence of this time of day after `now`, in microseconds since the Unix epoch.
    pub fn after(self, now: TxClock) -> u64 {
        let today = (now.0 - now.0 % DAY).saturating_add(self.seconds * SECOND);
        if now.0 < today { today } else { today.saturating_add(DAY) }
    }
}

impl FromStr for TimeOfDay {
    type Err = String;
    fn from_str(text: &str) -> Result<TimeOfDay, String> {
        let numbers: Option<Vec<u64>> = text.split(':').map(|number| number.parse().ok()).collect();
        let seconds = match numbers.as_deref() {
            Some(&[hours @ 0..24, minutes @ 0..60]) => hours * 3600 + minutes * 60,
            Some(&[hours @ 0..24, minutes @ 0..60, seconds @ 0..60]) => hours * 3600 + minutes * 60 + seconds,
            _ => return Err("the time of day must be in UTC, from 00:00 to 23:59".into()),
        };
        Ok(TimeOfDay { seconds })
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}:{:02}", self.seconds / 3600, self.seconds / 60 % 60)?;
        match self.seconds % 60 {
            0 => Ok(()),
            seconds => write!(f, ":{seconds:02}"),
        }
    }
}

impl TryFrom<String> for TimeOfDay {
    type Error = String;
    fn try_from(text: String) -> Result<TimeOfDay, String> {
        text.parse()
    }
}

impl From<TimeOfDay> for String {
    fn from(time: TimeOfDay) -> String {
        time.to_string()
    }
}

/// The backup retention policy. Only days, weeks and months that contain a backup are counted, so
/// neither a gap in backups nor an incorrect clock can cause all backups to expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Keep {
    /// The point-in-time recovery window, in days.
    pub days: u16,
    /// The number of weeks whose last backup is kept.
    pub weeks: u16,
    /// The number of months whose last backup is kept.
    pub months: u16,
}

impl Default for Keep {
    fn default() -> Keep {
        Keep { days: 7, weeks: 5, months: 12 }
    }
}

impl fmt::Display for Keep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}d,{}w,{}m", self.days, self.weeks, self.months)
    }
}

impl FromStr for Keep {
    type Err = String;
    fn from_str(text: &str) -> Result<Keep, String> {
        let wrong = || format!("{text:?} is not a number of days, weeks and months, such as 7d,5w,12m");
        let mut keep = Keep { days: 0, weeks: 0, months: 0 };
        for part in text.split(',').map(str::trim) {
            let field = match part.chars().last() {
                Some('d') => &mut keep.days,
                Some('w') => &mut keep.weeks,
                Some('m') => &mut keep.months,
                _ => return Err(wrong()),
            };
            *field = part[..part.len() - 1].parse().map_err(|_| wrong())?;
        }
        Ok(keep)
    }
}

impl From<Keep> for String {
    fn from(keep: Keep) -> String {
        keep.to_string()
    }
}

impl TryFrom<String> for Keep {
    type Error = String;
    fn try_from(text: String) -> Result<Keep, String> {
        text.parse()
    }
}
