//! Cron expressions and fixed intervals: parses a schedule and computes its next tick. All times
//! are in UTC.

use skein_model::TxClock;
use std::ops::RangeInclusive;

const MINUTE_MICROS: u64 = 60_000_000;
const DAY_MINUTES: u64 = 24 * 60;
/// How many days ahead to search for the next tick. The period always includes a leap day.
const DAYS_SEARCHED: u64 = 8 * 366;

/// A parsed schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Schedule {
    /// Fires at every multiple of this many microseconds since the Unix epoch.
    Every(u64),
    /// Bitmasks for the minute, hour, day of month, month and day of week. As in cron, a day
    /// matches if either day field matches, unless one of those fields starts with `*`.
    Cron { fields: [u64; 5], needs_both_days: bool },
}

impl Schedule {
    /// Parses `every 1h`, `daily 03:00` or a five-field cron expression.
    pub(crate) fn parse(text: &str) -> Result<Schedule, String> {
        match text.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            ["every", period] => {
                let period = skein_model::duration::parse(period).ok();
                let period = period.filter(|it| (1..=366 * 86_400).contains(&it.as_secs()));
                Ok(Schedule::Every(period.ok_or("the interval must be from 1s to 366d")?.as_micros() as u64))
            }
            ["daily", time] => {
                let (hour, minute) =
                    time.split_once(':').ok_or("the time of day must have the form 03:00")?;
                Schedule::parse(&format!("{minute} {hour} * * *"))
            }
            [minute, hour, day, month, weekday] => {
                let weekdays = field(weekday, 0..=7)?;
                // Sunday is 0 or 7.
                let weekdays = weekdays | weekdays >> 7;
                let fields = [
                    field(minute, 0..=59)?,
                    field(hour, 0..=23)?,
                    field(day, 1..=31)?,
                    field(month, 1..=12)?,
                    weekdays,
                ];
                let cron = Schedule::Cron {
                    fields,
                    needs_both_days: day.starts_with('*') || weekday.starts_with('*'),
                };
                cron.next(TxClock::ZERO).map(|_| cron).ok_or_else(|| "no such day exists".to_owned())
            }
            _ => Err("the schedule is not valid".to_owned()),
        }
    }

    /// Returns the first tick after the given timestamp.
    pub(crate) fn next(self, after: TxClock) -> Option<TxClock> {
        let ([minutes, hours, days, months, weekdays], needs_both_days) = match self {
            Schedule::Every(period) => return (after.0 / period + 1).checked_mul(period).map(TxClock),
            Schedule::Cron { fields, needs_both_days } => (fields, needs_both_days),
        };
        let has = |bits: u64, number: u64| bits >> number & 1 == 1;
        let first = after.0 / MINUTE_MICROS + 1;
        let is_its_day = |day: &u64| {
            let (month, of_month) = month_and_day(*day);
            // The first day of 1970 was a Thursday.
            let named = [has(days, of_month), has(weekdays, (day + 4) % 7)];
            has(months, month) && if needs_both_days { named == [true; 2] } else { named.contains(&true) }
        };
        let days = (first / DAY_MINUTES..first / DAY_MINUTES + DAYS_SEARCHED).filter(is_its_day);
        let mut all = days.flat_map(|day| first.max(day * DAY_MINUTES)..(day + 1) * DAY_MINUTES);
        let minute = all.find(|minute| has(hours, minute / 60 % 24) && has(minutes, minute % 60))?;
        minute.checked_mul(MINUTE_MICROS).map(TxClock)
    }
}

/// Parses a field such as `*`, `*/15` or `1-5,7` into a bitmask.
fn field(text: &str, allowed: RangeInclusive<u64>) -> Result<u64, String> {
    let part = |part: &str| {
        let (range, step) = part.split_once('/').unwrap_or((part, "1"));
        let (first, last) = match range.split_once('-') {
            _ if range == "*" => (*allowed.start(), *allowed.end()),
            Some((first, last)) => (first.parse().ok()?, last.parse().ok()?),
            None if range == part => (range.parse().ok()?, range.parse().ok()?),
            None => (range.parse().ok()?, *allowed.end()),
        };
        let step: usize = step.parse().ok().filter(|step| 0 < *step)?;
        let is_fit = allowed.contains(&first) && allowed.contains(&last) && first <= last;
        is_fit.then(|| (first..=last).step_by(step).fold(0u64, |bits, number| bits | 1 << number))
    };
    let bits = text.split(',').try_fold(0, |bits, it| Some(bits | part(it)?));
    bits.ok_or_else(|| format!("{text:?} must specify numbers from {} to {}", allowed.start(), allowed.end()))
}

/// Converts days since the Unix epoch to a month and a day of the month, both 1-based.
fn month_and_day(day: u64) -> (u64, u64) {
    let date = std::time::UNIX_EPOCH + std::time::Duration::from_secs(day.min(2_900_000) * 86_400);
    let date = humantime::format_rfc3339_seconds(date).to_string();
    let number = |at: usize| date.get(at..at + 2).and_then(|it| it.parse().ok()).unwrap_or(0);
    (number(5), number(8))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> TxClock {
        let time = humantime::parse_rfc3339_weak(&format!("{text}:00")).unwrap();
        TxClock(time.duration_since(std::time::UNIX_EPOCH).unwrap().as_micros() as u64)
    }

    #[test]
    fn the_next_tick_comes_strictly_later() {
        // A Saturday.
        let now = time("2026-12-26 03:00");
        for (schedule, next) in [
            ("every 1h", "2026-12-26 04:00"),
            ("daily 03:00", "2026-12-27 03:00"),
            ("*/20 * * * *", "2026-12-26 03:20"),
            ("30 9 * * 1-5", "2026-12-28 09:30"),
            ("0 0 * * 7", "2026-12-27 00:00"),
            ("0 0 1 * 3", "2026-12-30 00:00"),
            ("0 0 29 2 *", "2028-02-29 00:00"),
        ] {
            assert_eq!(Schedule::parse(schedule).unwrap().next(now), Some(time(next)), "{schedule}");
        }
        for wrong in
            ["every 0s", "every day", "daily 25:00", "daily 3", "60 * * * *", "*/0 * * * *", "0 0 30 2 *"]
        {
            assert!(Schedule::parse(wrong).is_err(), "{wrong}");
        }
    }
}
