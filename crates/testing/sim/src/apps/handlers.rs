//! The app's simulated workers and handlers. `docs/WORKERS.md` defines the protocol.

use super::{APP, Json, PAIR, STOCKS, Site, number, parsed, pause, text};
use crate::rng::Rng;
use crate::shared::Phase;
use serde_json::json;
use skein_apps::{Call, CallId, Reported};
use std::time::Duration;

/// How long a workflow sleeps, in ms.
pub(super) const SLEEP_MILLIS: u64 = 400;

/// The manifest of the app, with or without its triggers and its schedule. Each `revision` is a new
/// version.
pub(super) fn manifest(has_triggers: bool, has_schedule: bool, table: Option<&str>, revision: u64) -> Json {
    let only_if = |is_on: bool, source: &str| if is_on { json!([source]) } else { json!([]) };
    json!({
        "table": table,
        "on": {
            "order": [], "raise": [], "look": [], "count": [], "note": [], "poison": [],
            "fan": [], "leaf": [], "twig": [], "flow": [], "timer": [], "ring": [], "book": [], "clear": [],
            "hear": only_if(has_triggers, "table notes"),
            "hear-lists": only_if(has_triggers, "table notes batch 5"),
            "tick": only_if(has_schedule, "every 1s"),
        },
        "workflows": ["flow"],
        "limits": { "workerSeconds": 1, "runEvents": 1_000_000 + revision },
    })
}

/// The worker's side of one handler attempt. The methods return `None` once the attempt has ended.
struct Conversation<'a> {
    site: &'a Site,
    call: CallId,
    rng: &'a mut Rng,
    /// The writes for the next report.
    writes: Vec<Json>,
    /// Whether a workflow is between steps, where it must be deterministic.
    is_between_steps: bool,
}

impl Site {
    /// Processes calls one at a time.
    pub(super) async fn be_worker(self, mut rng: Rng) {
        loop {
            if !self.progress.has_schema.get() {
                pause(100).await;
                continue;
            }
            match self.apps.take_call(APP, Duration::from_secs(rng.between(1, 30))).await {
                Ok(Some((id, call))) => {
                    let mut attempt = Conversation {
                        site: &self,
                        call: id,
                        rng: &mut rng,
                        writes: Vec::new(),
                        is_between_steps: false,
                    };
                    if let Some(last) = attempt.handle(call).await {
                        attempt.ask(last).await;
                    }
                }
                Ok(None) => {}
                Err(_) => pause(200).await,
            }
        }
    }
}

impl Conversation<'_> {
    /// Sends a worker protocol message (a report) to the server. During the chaos phase, this may
    /// simulate a slow, failing or crashed worker.
    async fn ask(&mut self, mut report: Json) -> Option<Json> {
        let shared = &self.site.shared;
        match if shared.phase.get() == Phase::Chaos { self.rng.below(400) } else { u64::MAX } {
            0 => {
                shared.count("workers that fell silent");
                return None;
            }
            1 => pause(self.rng.between(900, 1500)).await,
            2..5 if !self.is_between_steps => report = json!({ "error": "the worker has a bad day" }),
            5..60 => pause(self.rng.below(60)).await,
            _ => {}
        }
        report["write"] = std::mem::take(&mut self.writes).into();
        let reported = self.site.apps.report(APP, self.call, report.to_string().into());
        if shared.phase.get() == Phase::Chaos && self.rng.one_in(200) {
            shared.count("workers that died");
            futures_util::FutureExt::now_or_never(reported);
            return None;
        }
        match reported.await {
            Reported::Response(json) => Some(parsed(&json)).filter(|response| response["stop"] != true),
            Reported::Ended | Reported::Unknown => None,
            Reported::Malformed(why) => {
                shared.break_with(why);
                None
            }
        }
    }

    async fn get(&mut self, key: &str) -> Option<Json> {
        let mut response = self.ask(json!({ "get": { "table": "state", "key": key } })).await?;
        if !response["error"].is_null() {
            self.site.shared.break_with(format!("a handler cannot read {key}: {response}"));
        }
        Some(response["value"].take())
    }

    fn put(&mut self, table: &str, key: &str, value: Json) {
        self.writes.push(json!({ "op": "put", "table": table, "key": key, "value": value }));
    }

    /// Writes an effect, and returns it. No other attempt writes or reads its row.
    fn effect(&mut self, name: &str, result: Json) -> Json {
        let (attempt, millis) = (format!("{:016x}", self.rng.draw()), self.site.shared.millis());
        let effect = json!({ "name": name, "attempt": attempt, "result": result, "millis": millis });
        self.put("effects", &attempt, effect.clone());
        effect
    }

    /// Runs a handler, and returns its last report. A handler replies with its effects.
    async fn handle(&mut self, call: Call) -> Option<Json> {
        let data = parsed(&call.data.bytes);
        let (id, mut emit, mut result) = (text(&data["id"]), Vec::new(), Json::Null);
        match &call.handler[..] {
            "order" => {
                let (article, stock) = STOCKS.into_iter().find(|it| data["article"] == it.0)?;
                let stock = self.get(article).await?.as_u64().unwrap_or(stock);
                let Some(left) = stock.checked_sub(number(&data["n"])) else {
                    self.effect(id, Json::Null);
                    return Some(json!({ "refuse": 409, "detail": format!("only {stock} are left") }));
                };
                self.put("state", article, left.into());
                result = left.into();
            }
            "raise" | "look" => {
                let pair = [number(&self.get(PAIR[0]).await?), number(&self.get(PAIR[1]).await?)];
                if call.handler == "look" {
                    return Some(json!({ "reply": pair }));
                }
                result = (pair[0].max(pair[1]) + 1).into();
                self.put("state", text(&data["row"]), result.clone());
            }
            "note" => self.put("notes", text(&data["key"]), data["note"].clone()),
            "book" => {
                let prefix = format!("room-{}/", data["room"]);
                let range = json!({ "table": "state", "prefix": prefix });
                result = match self.rng.one_in(2) {
                    true => self.ask(json!({ "count": range })).await?["count"].take(),
                    false => {
                        self.ask(json!({ "scan": range })).await?["rows"].as_array().map(Vec::len).into()
                    }
                };
                self.put("state", &format!("{prefix}{id}"), Json::Null);
            }
            "clear" => {
                let range = json!({ "table": "notes", "prefix": data["prefix"] });
                let response = self.ask(json!({ "deleteRange": range })).await?;
                if !response["error"].is_null() {
                    self.site.shared.break_with(format!("a handler cannot delete {range}: {response}"));
                }
            }
            "fan" => emit.extend((0..number(&data["n"])).map(|n| self.event("leaf", format!("{id}/{n}")))),
            "leaf" => emit.push(self.event("twig", format!("{id}/twig"))),
            "timer" => {
                let mut ring = self.event("ring", format!("{id}/ring"));
                ring["in"] = format!("{}ms", data["millis"]).into();
                emit.push(ring);
            }
            "flow" => return self.flow(id).await,
            "hear" | "hear-lists" => return self.hear(&call.handler, data).await,
            "tick" => {
                self.site.shared.count("ticks run");
                self.effect(&format!("tick {}", data["time"]), Json::Null);
                return Some(json!({}));
            }
            "poison" => return Some(json!({ "error": "this event always fails" })),
            // Pause, so that the leader has a chance to change while the handler is running.
            _ => pause(self.rng.below(80)).await,
        }
        Some(json!({ "reply": self.effect(id, result), "emit": emit }))
    }

    /// Builds an event to emit. It either has no key and stays in the current run's cohort, or has
    /// a random key that may belong to any cohort.
    fn event(&mut self, name: &str, id: String) -> Json {
        let key = self.rng.one_in(2).then(|| format!("lane-{}", self.rng.below(32)));
        json!({ "name": name, "key": key, "value": { "id": id } })
    }

    /// A workflow consisting of a step, a sleep, a call, and a step with a fallback.
    async fn flow(&mut self, id: &str) -> Option<Json> {
        self.is_between_steps = true;
        let first = self.step(&format!("{id}/first")).await?;
        self.ask(json!({ "sleep": format!("{SLEEP_MILLIS}ms") })).await?;
        let callee = self.event("leaf", format!("{id}/0"));
        let called = self.ask(json!({ "call": callee })).await?;
        let last = self.step_with_fallback(&format!("{id}/last")).await?;
        let mut replies = vec![json!({ "value": first })];
        replies.extend(
            called["replies"].as_array().cloned().unwrap_or_else(|| vec![json!({ "value": called })]),
        );
        Some(json!({ "replies": replies, "reply": last }))
    }

    async fn step(&mut self, name: &str) -> Option<Json> {
        let mut stored = self.ask(json!({ "step": name })).await?;
        if stored["done"] == true {
            return Some(stored["value"].take());
        }
        self.complete_step(name).await
    }

    async fn complete_step(&mut self, name: &str) -> Option<Json> {
        let effect = self.effect(name, Json::Null);
        self.is_between_steps = false;
        self.ask(json!({ "done": { "value": effect } })).await?;
        self.is_between_steps = true;
        Some(effect)
    }

    /// Runs an unreliable step, and catches its final failure. The step and its fallback have the
    /// same effect, so the checker notices if both or neither of them commit.
    async fn step_with_fallback(&mut self, name: &str) -> Option<Json> {
        let mut stored = self.ask(json!({ "step": "unreliable", "retry": { "attempts": 2 } })).await?;
        if stored["done"] == true {
            return Some(stored["value"].take());
        } else if !stored["error"].is_null() {
            self.site.shared.count("failed steps that were caught");
            return self.step(name).await;
        }
        let failure = match self.rng.below(3) {
            0 => return self.complete_step(name).await,
            1 => json!({ "refuse": 402 }),
            _ => json!({ "error": "the service is down" }),
        };
        self.effect(name, Json::Null);
        self.ask(failure).await.and(None)
    }

    /// Handles a trigger by appending each change's timestamp and `mark` field to a per-row list.
    async fn hear(&mut self, handler: &str, data: Json) -> Option<Json> {
        for change in data.as_array().map_or(std::slice::from_ref(&data), Vec::as_slice) {
            let key = format!("{handler} {}", text(&change["key"]));
            let mut heard = self.get(&key).await?.as_array().cloned().unwrap_or_default();
            heard.push(json!([change["time"], change["value"]["mark"]]));
            self.put("state", &key, heard.into());
        }
        Some(json!({}))
    }
}
