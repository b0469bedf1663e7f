//! Cron expressions and fixed intervals: parses a schedule and computes its next tick. The default
//! time zone is UTC.
//!
//! Daylight saving time follows RFC 5545, section 3.3.5: a local time that is skipped uses the
//! earlier offset, and one that is repeated fires once. As in cron, a schedule that fires in every
//! hour also fires in the repeated hour.

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone, TimeZoneDatabase};
use skein_model::TxClock;
use std::ops::RangeInclusive;

const MINUTE_MICROS: u64 = 60_000_000;
const DAY_MINUTES: u64 = 24 * 60;
/// How many days ahead to search for the next tick. The period always includes a leap day.
const DAYS_SEARCHED: u64 = 8 * 366;
const ALL_HOURS: u64 = (1 << 24) - 1;

/// A parsed schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Schedule {
    /// Fires at every multiple of this many microseconds since the Unix epoch.
    Every(u64),
    /// Bitmasks for the minute, hour, day of month, month and day of week. As in cron, a day
    /// matches if either day field matches, unless one of those fields starts with `*`.
    Cron { fields: [u64; 5], needs_both_days: bool, zone: TimeZone },
}

impl Schedule {
    /// Parses `every 1h`, `daily 03:00` or a five-field cron expression. The last two may be
    /// followed by an IANA time zone.
    pub(crate) fn parse(text: &str) -> Result<Schedule, String> {
        match text.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            ["every", period] => {
                let period = skein_model::duration::parse(period).ok();
                let period = period.filter(|it| (1..=366 * 86_400).contains(&it.as_secs()));
                Ok(Schedule::Every(period.ok_or("the interval must be from 1s to 366d")?.as_micros() as u64))
            }
            ["every", _, _] => {
                Err("an interval has no time zone; use `daily` or a cron expression".to_owned())
            }
            ["daily", time, ref zone @ ..] => {
                let (hour, minute) =
                    time.split_once(':').ok_or("the time of day must have the form 03:00")?;
                Schedule::parse(&format!("{minute} {hour} * * * {}", zone.join(" ")))
            }
            [minute, hour, day, month, weekday, ref zone @ ..] => {
                let zone = if zone.is_empty() { TimeZone::UTC } else { time_zone(&zone.join(" "))? };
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
                    zone,
                };
                cron.next(TxClock(DAY_MINUTES * MINUTE_MICROS))
                    .map(|_| cron)
                    .ok_or_else(|| "no such day exists".to_owned())
            }
            _ => Err("the schedule is not valid".to_owned()),
        }
    }

    /// Returns the first tick after the given timestamp.
    pub(crate) fn next(&self, after: TxClock) -> Option<TxClock> {
        let ([minutes, hours, days, months, weekdays], needs_both_days, zone) = match *self {
            Schedule::Every(period) => return (after.0 / period + 1).checked_mul(period).map(TxClock),
            Schedule::Cron { fields, needs_both_days, ref zone } => (fields, needs_both_days, zone),
        };
        let has = |bits: u64, number: u64| bits >> number & 1 == 1;
        let now = after.0 / MINUTE_MICROS;
        let [earlier, later] = offsets_around(zone, now);
        let first = now.saturating_add_signed(earlier.min(later));
        let is_its_day = |day: &u64| {
            let date = Offset::UTC.to_datetime(timestamp(day * DAY_MINUTES));
            let weekday = date.weekday().to_sunday_zero_offset();
            let named = [has(days, date.day() as u64), has(weekdays, weekday as u64)];
            has(months, date.month() as u64)
                && if needs_both_days { named == [true; 2] } else { named.contains(&true) }
        };
        let days = (first / DAY_MINUTES..first / DAY_MINUTES + DAYS_SEARCHED).filter(is_its_day);
        let all = days.flat_map(|day| first.max(day * DAY_MINUTES)..(day + 1) * DAY_MINUTES);
        let mut best = u64::MAX;
        // Near a transition, a later local time can be an earlier instant.
        for local in all.filter(|minute| has(hours, minute / 60 % 24) && has(minutes, minute % 60)) {
            let [earlier, later] = offsets_around(zone, local);
            let utc = |offset: i64| local.saturating_add_signed(-offset);
            if best <= utc(earlier.max(later)) {
                break;
            }
            let offsets = match [earlier, later].map(|offset| offset_at(zone, utc(offset)) == offset) {
                [true, true] if hours == ALL_HOURS => [earlier, later],
                [false, true] => [later; 2],
                _ => [earlier; 2],
            };
            best = offsets.into_iter().map(utc).filter(|minute| now < *minute).fold(best, u64::min);
        }
        best.checked_mul(MINUTE_MICROS).map(TxClock)
    }
}

fn time_zone(name: &str) -> Result<TimeZone, String> {
    let zone = TimeZoneDatabase::bundled().get(name).ok().filter(|zone| !zone.is_unknown());
    zone.ok_or_else(|| format!("{name:?} is not a time zone; use an IANA name such as Europe/Oslo"))
}

/// A zone's offset from UTC in minutes, at a time given in minutes since the Unix epoch.
fn offset_at(zone: &TimeZone, minute: u64) -> i64 {
    i64::from(zone.to_offset(timestamp(minute)).seconds()) / 60
}

/// A zone's offsets one day earlier and one day later.
fn offsets_around(zone: &TimeZone, minute: u64) -> [i64; 2] {
    [minute.saturating_sub(DAY_MINUTES), minute + DAY_MINUTES].map(|it| offset_at(zone, it))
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

/// Converts minutes since the Unix epoch, and saturates in the year 9999.
fn timestamp(minute: u64) -> Timestamp {
    Timestamp::from_second(minute as i64 * 60).unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> TxClock {
        text.parse().unwrap()
    }

    #[test]
    fn daylight_saving_time_neither_skips_nor_repeats_a_tick() {
        for (schedule, ticks) in [
            ("daily 02:30 Europe/Oslo", ["03-27 01:30", "03-28 01:30", "03-29 00:30"]),
            ("daily 02:30 Europe/Oslo", ["10-30 00:30", "10-31 00:30", "11-01 01:30"]),
            ("*/30 * * * * Europe/Oslo", ["10-31 00:30", "10-31 01:00", "10-31 01:30"]),
            ("*/30 * * * * Europe/Oslo", ["03-28 00:30", "03-28 01:00", "03-28 01:30"]),
            ("0 23 * * 5 America/Los_Angeles", ["03-06 07:00", "03-13 07:00", "03-20 06:00"]),
            ("0 0 1 * * Asia/Kathmandu", ["01-31 18:15", "02-28 18:15", "03-31 18:15"]),
        ] {
            for pair in ticks.map(|it| time(&format!("2027-{it}"))).windows(2) {
                for after in [pair[0], TxClock(pair[1].0 - 1)] {
                    assert_eq!(Schedule::parse(schedule).unwrap().next(after), Some(pair[1]), "{schedule}");
                }
            }
        }
        assert!(Schedule::parse("daily 03:00 Oslo").is_err() && Schedule::parse("every 1d UTC").is_err());
    }

    #[test]
    fn every_zone_has_rules_for_the_future() {
        let names = Vec::from_iter(TimeZoneDatabase::bundled().available().map(|name| name.to_string()));
        assert!(400 < names.len());
        for name in names {
            let schedule = Schedule::parse(&format!("daily 12:00 {name}")).unwrap();
            let tick = schedule.next(time("2242-07-01")).unwrap();
            assert_eq!(timestamp(tick.0 / MINUTE_MICROS).in_tz(&name).unwrap().hour(), 12, "{name}");
        }
        let summer = Schedule::parse("daily 12:00 europe/oslo").unwrap().next(time("2242-07-01"));
        assert_eq!(summer, Some(time("2242-07-01 10:00")));
        assert!(Schedule::parse("daily 12:00 Etc/Unknown").is_err());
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
