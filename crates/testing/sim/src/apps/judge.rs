//! The checker for the app simulation. It compares client responses with the rows that the handlers
//! wrote.

use super::timers::check_timers;
use super::{Asked, Json, Ledger, PAIR, ROOMS, STOCKS, number, parsed, text};
use crate::tally::Tally;
use serde_json::json;
use skein_api::apps::DeadEvent;
use skein_apps::{AppError, CallMode, CallRequest, Called, RunId};
use skein_model::{TxClock, Value};
use std::collections::{BTreeMap, BTreeSet};

/// A version of a row. The value of a deletion is `null`.
#[derive(Debug)]
pub(super) struct Version {
    pub(super) time: TxClock,
    pub(super) key: String,
    pub(super) value: Json,
}

/// The cell's contents after all events have been processed. Versions are in timestamp order.
pub(super) struct Evidence {
    pub(super) state: Vec<Version>,
    pub(super) effects: Vec<Version>,
    pub(super) notes: Vec<Version>,
    pub(super) dead: Vec<DeadEvent>,
    pub(super) runs: BTreeMap<RunId, Result<Option<Vec<Value>>, AppError>>,
}

/// Effects, keyed by name.
pub(super) type Effects<'a> = BTreeMap<&'a str, &'a Version>;

macro_rules! require {
    ($holds:expr, $($why:tt)*) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($why)*));
        }
    };
}

/// Fails if two effects have the same name.
pub(super) fn by_name(versions: &[Version]) -> Result<Effects<'_>, String> {
    let mut effects = Effects::new();
    for effect in versions {
        let name = text(&effect.value["name"]);
        let before = effects.insert(name, effect);
        require!(before.is_none(), "{name} has taken effect twice: {before:?} and {effect:?}");
    }
    Ok(effects)
}

impl Asked {
    pub(super) fn data(&self) -> Json {
        parsed(&self.request.data.bytes)
    }

    /// The names of the request's effects, in reply order.
    fn effect_names(&self) -> Vec<String> {
        let data = self.data();
        let id = text(&data["id"]).to_owned();
        let leaf = |n: u64| [format!("{id}/{n}"), format!("{id}/{n}/twig")];
        match &self.request.name[..] {
            "look" | "poison" => Vec::new(),
            "fan" => [id.clone()].into_iter().chain((0..number(&data["n"])).flat_map(leaf)).collect(),
            "flow" => [&[format!("{id}/first")][..], &leaf(0), &[format!("{id}/last")]].concat(),
            _ => vec![id.clone()],
        }
    }
}

impl Evidence {
    /// Runs all checks. The error names the guarantee that was violated.
    pub(super) fn judge(
        &self,
        ledger: &Ledger,
        early_millis_max: u64,
        tally: &mut Tally,
    ) -> Result<(), String> {
        let effects = by_name(&self.effects)?;
        tally.add("effects of handlers", effects.len() as u64);
        tally.add("dead events", self.dead.len() as u64);
        for (position, asked) in ledger.asked.iter().enumerate() {
            self.check_answers(asked, &effects)
                .map_err(|why| format!("request {position} {why}: {asked:?}"))?;
        }
        check_workflows(ledger, &effects)?;
        check_timers(ledger, &effects, early_millis_max, tally)?;
        check_event_order(ledger, &effects, tally)?;
        check_bookings(ledger, &effects, tally)?;
        self.check_stocks(ledger, &effects)?;
        self.check_pair(ledger, &effects)?;
        self.check_triggers(tally)?;
        self.check_dead(ledger)
    }

    /// Checks that all replies to a request match its effects, and that either all or none of those
    /// effects exist.
    fn check_answers(&self, asked: &Asked, effects: &Effects) -> Result<(), String> {
        let names = asked.effect_names();
        let found: Vec<&Json> =
            names.iter().filter_map(|name| Some(&effects.get(&name[..])?.value)).collect();
        let is_done = found.len() == names.len();
        require!(is_done || found.is_empty(), "has only the effects {found:?}");
        let mut may_be_done = false;
        for response in &asked.answers {
            let replies = match response {
                None => Err(AppError::Unknown(String::new())),
                Some(Err(error)) => Err(error.clone()),
                Some(Ok(Called::Queued)) => Ok(None),
                Some(Ok(Called::Replied(replies))) => Ok(Some(replies.clone())),
                Some(Ok(Called::Began(run))) => match self.runs.get(run) {
                    Some(Ok(None)) | None => return Err("has a run that does not end".into()),
                    Some(Err(error @ (AppError::NotFound(_) | AppError::RunFailed(_)))) => {
                        return Err(format!("has lost its run ({error})"));
                    }
                    Some(Err(error @ AppError::Failed(_))) if !found.is_empty() => {
                        return Err(format!("has a recorded failure ({error}), and the effects {found:?}"));
                    }
                    Some(replies) => replies.clone(),
                },
            };
            may_be_done |= matches!(replies, Ok(_) | Err(AppError::Unknown(_)));
            match replies {
                Ok(replies) => {
                    require!(is_done, "was acknowledged, and has no effect");
                    let replies = replies.filter(|_| !names.is_empty());
                    let is_same = |replies: &[Value]| {
                        replies.iter().map(|it| parsed(&it.bytes)).eq(found.iter().copied().cloned())
                    };
                    require!(
                        replies.as_deref().is_none_or(is_same),
                        "has the replies {replies:?}, and the effects {found:?}"
                    );
                }
                Err(AppError::Refused { .. }) => {
                    require!(found.is_empty(), "was refused, and has the effects {found:?}");
                }
                Err(
                    error @ (AppError::IdReused
                    | AppError::Invalid(_)
                    | AppError::BadRequest(_)
                    | AppError::NotFound(_)),
                ) => {
                    return Err(format!("has an error that no fault excuses ({error})"));
                }
                Err(_) => {}
            }
        }
        require!(may_be_done || found.is_empty(), "has failed for certain, and has the effects {found:?}");
        Ok(())
    }

    /// Checks that the orders for a product form a chain from its initial stock to its final stock,
    /// each starting where the previous order ended.
    fn check_stocks(&self, ledger: &Ledger, effects: &Effects) -> Result<(), String> {
        for (article, mut stock) in STOCKS {
            let orders = || ledger.asked.iter().filter(|it| it.data()["article"] == article);
            let taken = |data: Json| {
                Some((number(&effects.get(text(&data["id"]))?.value["result"]), number(&data["n"])))
            };
            let mut taken: Vec<_> = orders().map(Asked::data).filter_map(taken).collect();
            taken.sort();
            for (left, n) in taken.into_iter().rev() {
                require!(left + n == stock, "an order of {n} {article} has left {left} of {stock}");
                stock = left;
            }
            let last = self.state.iter().rfind(|it| it.key == article);
            require!(
                last.is_none_or(|it| it.value == stock),
                "the orders leave {stock} {article}, not {last:?}"
            );
            for order in orders().filter(|it| number(&it.data()["n"]) <= stock) {
                let is_refused =
                    order.answers.iter().any(|it| matches!(it, Some(Err(AppError::Refused { .. }))));
                require!(!is_refused, "{stock} {article} are left, and an order was refused: {order:?}");
            }
        }
        Ok(())
    }

    /// Checks that the calls that increment the pair produce 1, 2, 3 and so on, without gaps. A
    /// reader must see two values that existed at the same time, and neither may be older than what
    /// was acknowledged before the read began.
    fn check_pair(&self, ledger: &Ledger, effects: &Effects) -> Result<(), String> {
        let raised = |asked: &Asked| {
            let (data, is_raise) = (asked.data(), asked.request.name == "raise");
            let effect = effects.get(text(&data["id"])).filter(|_| is_raise)?;
            Some((number(&effect.value["result"]), usize::from(data["row"] == PAIR[1])))
        };
        let mut raises: Vec<_> = ledger.asked.iter().filter_map(raised).collect();
        raises.sort();
        let (mut pair, mut pairs) = ([0, 0], vec![json!([0, 0])]);
        for (wanted, (value, row)) in (1..).zip(raises) {
            require!(value == wanted, "write skew: the pair was raised from {pair:?} to {value}");
            pair[row] = value;
            pairs.push(json!(pair));
        }
        for asked in ledger.asked.iter().filter(|it| it.request.name == "look") {
            let [Some(Ok(Called::Replied(replies)))] = &asked.answers[..] else { continue };
            let earlier =
                ledger.acknowledged[..asked.after].iter().filter_map(|it| raised(&ledger.asked[*it]));
            let least = earlier.map(|(value, _)| value).max().unwrap_or(0);
            let is_recent =
                matches!(&replies[..], [seen] if pairs[least as usize..].contains(&parsed(&seen.bytes)));
            require!(is_recent, "a reader has seen a pair that was not there since {least}: {asked:?}");
        }
        Ok(())
    }

    /// Checks that each trigger received the versions of each row in order, from some version
    /// onwards. This must include every write that began after the deployment returned.
    fn check_triggers(&self, tally: &mut Tally) -> Result<(), String> {
        for key in self.notes.iter().map(|it| &it.key).collect::<BTreeSet<_>>() {
            let versions: Vec<_> = self.notes.iter().filter(|it| it.key == *key).collect();
            let written: Vec<Json> = versions.iter().map(|it| json!([it.time.0, it.value["mark"]])).collect();
            let least = versions.iter().skip_while(|it| it.value["fires"] != true).count();
            for handler in ["hear", "hear-lists"] {
                let list = self.state.iter().rfind(|it| it.key == format!("{handler} {key}"));
                let heard = list.and_then(|it| it.value.as_array()).map_or(&[][..], Vec::as_slice);
                require!(
                    written.ends_with(heard) && least <= heard.len(),
                    "{handler} has heard {} of {key}, and not the last {least} or more of {}",
                    json!(heard),
                    json!(written)
                );
                tally.add("versions heard by triggers", heard.len() as u64);
            }
        }
        Ok(())
    }

    /// Checks that the dead letters are exactly the events that always fail.
    fn check_dead(&self, ledger: &Ledger) -> Result<(), String> {
        let sent = || ledger.asked.iter().filter(|it| it.request.name == "poison");
        let acknowledged = sent().filter(|it| matches!(it.answers[..], [Some(Ok(_))])).count();
        let is_fit = (acknowledged..=sent().count()).contains(&self.dead.len());
        require!(
            is_fit && self.dead.iter().all(|it| it.handler == "poison"),
            "{acknowledged} events that always fail were acknowledged, and the dead ones are {:?}",
            self.dead
        );
        Ok(())
    }
}

/// Checks event ordering for each key: if event A was acknowledged before an undelayed event B was
/// sent, B must take effect after A.
fn check_event_order(ledger: &Ledger, effects: &Effects, tally: &mut Tally) -> Result<(), String> {
    let effect_time = |asked: &Asked| {
        let CallRequest { name, key, mode, .. } = &asked.request;
        let is_ordered =
            name == "count" && key.is_some() && matches!(mode, CallMode::Queued { due: None, .. });
        Some(effects.get(text(&asked.data()["id"])).filter(|_| is_ordered)?.time)
    };
    for (second, time) in ledger.asked.iter().filter_map(|it| Some((it, effect_time(it)?))) {
        let earlier = ledger.acknowledged[..second.after].iter().map(|position| &ledger.asked[*position]);
        for first in earlier.filter(|it| it.request.key == second.request.key) {
            let Some(first_time) = effect_time(first) else { continue };
            tally.add("pairs of events in order", 1);
            require!(first_time < time, "an event has overtaken another one: {second:?} and {first:?}");
        }
    }
    Ok(())
}

/// Checks that each booking of a room has seen all earlier ones, so that none was a phantom.
fn check_bookings(ledger: &Ledger, effects: &Effects, tally: &mut Tally) -> Result<(), String> {
    for room in 0..ROOMS {
        let bookings = ledger.asked.iter().map(Asked::data).filter(|data| data["room"] == room);
        let mut seen = Vec::from_iter(
            bookings.filter_map(|data| Some(effects.get(text(&data["id"]))?.value["result"].as_u64())),
        );
        seen.sort();
        tally.add("bookings", seen.len() as u64);
        require!(
            (0..).zip(&seen).all(|(n, it)| *it == Some(n)),
            "the bookings of room {room} have seen {seen:?}"
        );
    }
    Ok(())
}

/// Checks that the steps of a workflow, and the events that it calls, take effect one after the
/// other.
fn check_workflows(ledger: &Ledger, effects: &Effects) -> Result<(), String> {
    for asked in ledger.asked.iter().filter(|it| it.request.name == "flow") {
        let times: Vec<_> =
            asked.effect_names().iter().filter_map(|name| Some(effects.get(&name[..])?.time)).collect();
        require!(times.is_sorted(), "the steps of a workflow have the times {times:?}: {asked:?}");
    }
    Ok(())
}
