//! Checks that no delayed event, sleep or tick ends early.

use super::handlers::SLEEP_MILLIS;
use super::judge::{Effects, Version};
use super::{Ledger, number, text};
use crate::tally::Tally;
use skein_apps::{CallMode, Due};

/// The true time at which a handler computed an effect.
fn millis(effect: &Version) -> u64 {
    number(&effect.value["millis"])
}

/// Like a TTL, a delay ends when the cell's timestamps have passed it. It may also end once it has
/// truly elapsed, because timestamps that are ahead of the clocks advance slowly. See
/// [`Shared::early_micros_max`](crate::shared::Shared::early_micros_max) for `early_millis_max`.
pub(super) fn check_timers(
    ledger: &Ledger,
    effects: &Effects,
    early_millis_max: u64,
    tally: &mut Tally,
) -> Result<(), String> {
    let mut require = |is_in_time: bool, effect: &Version| {
        tally.add("timers checked", 1);
        if is_in_time { Ok(()) } else { Err(format!("an event has run early: {effect:?}")) }
    };
    for asked in &ledger.asked {
        let data = asked.data();
        let effect = |suffix: &str| effects.get(&format!("{}{suffix}", text(&data["id"]))[..]).copied();
        let delayed = match &asked.request.name[..] {
            "timer" => Some((effect(""), effect("/ring"), number(&data["millis"]))),
            "flow" => Some((effect("/first"), effect("/0"), SLEEP_MILLIS)),
            _ => None,
        };
        match delayed {
            Some((Some(start), Some(end), delay)) => {
                let has_elapsed = millis(start) + delay <= millis(end);
                let has_passed = start.time.0 + delay * 1000 <= end.time.0;
                let is_close = millis(start) + delay <= millis(end) + early_millis_max;
                require(has_elapsed || has_passed && is_close, end)?;
            }
            Some((Some(only), None, _) | (None, Some(only), _)) => {
                return Err(format!("a timer has only the effect {only:?}"));
            }
            _ => {}
        }
        match (asked.request.mode, effect("")) {
            (CallMode::Queued { due: Some(Due::At(time)), .. }, Some(end)) => require(time <= end.time, end)?,
            (CallMode::Queued { due: Some(Due::After(delay)), .. }, Some(end)) => {
                require(asked.sent_millis + delay.as_millis() as u64 <= millis(end) + early_millis_max, end)?;
            }
            _ => {}
        }
    }
    for (name, effect) in effects {
        if let Some(due) = name.strip_prefix("tick ").and_then(|time| time.parse::<u64>().ok()) {
            require(due <= effect.time.0, effect)?;
        }
    }
    Ok(())
}
