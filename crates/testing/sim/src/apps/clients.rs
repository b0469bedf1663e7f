//! Clients that call handlers, send events, and write to the table that has triggers.

use super::{APP, Asked, Json, Ledger, NOTES, PAIR, ROOMS, STOCKS, Site, note_key, pause, soon, value_of};
use crate::machine::EPOCH_MICROS;
use crate::rng::Rng;
use crate::shared::Phase;
use serde_json::json;
use skein_apps::{CallMode, CallRequest, Called, Due};
use skein_cell::TxOutcome;
use skein_model::apps::RowChange;
use skein_model::{RowOp, Transaction, TxClock, TxId, WriteOp};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// Counts a request as in flight until it completes or its peer crashes.
struct RequestUnderWay<'a>(&'a RefCell<Ledger>);

impl Drop for RequestUnderWay<'_> {
    fn drop(&mut self) {
        self.0.borrow_mut().under_way -= 1;
    }
}

impl Site {
    /// Sends requests for as long as the chaos phase lasts.
    pub(super) async fn be_client(self, mut rng: Rng) {
        loop {
            pause(rng.between(20, 100 + self.shared.plan.think_millis)).await;
            match self.shared.phase.get() {
                Phase::Beginning => continue,
                Phase::Chaos => self.ledger.borrow_mut().under_way += 1,
                Phase::Healing | Phase::Over => return,
            }
            let _under_way = RequestUnderWay(&self.ledger);
            match rng.below(8) {
                0 => self.write_notes(&mut rng).await,
                1 => self.repeat(&mut rng).await,
                _ => self.send(self.draw_request(&mut rng), &mut rng).await,
            }
        }
    }

    /// Adds a random request to the ledger and returns its index.
    fn draw_request(&self, rng: &mut Rng) -> usize {
        let due = rng.one_in(4).then(|| match (rng.one_in(2), rng.below(2_000_000)) {
            (true, micros) => Due::After(Duration::from_micros(micros)),
            // Compute the due time from the true time, because clock faults do not affect clients.
            (false, micros) => Due::At(TxClock(EPOCH_MICROS + self.shared.millis() * 1000 + micros)),
        });
        let queued = CallMode::Queued { due, has_record: rng.one_in(2) };
        let (either, lane) = (rng.below(2) as usize, format!("lane-{}", rng.below(32)));
        let (name, key, mode, data) = match rng.below(25) {
            0..5 => {
                let article = STOCKS[either].0;
                (
                    "order",
                    article.into(),
                    CallMode::Now,
                    json!({ "article": article, "n": rng.between(1, 3) }),
                )
            }
            5..9 => ("raise", PAIR[either].into(), CallMode::Now, json!({ "row": PAIR[either] })),
            9..11 => ("look", lane, CallMode::Read(None), json!({})),
            11..14 => ("count", lane, queued, json!({})),
            // Several of these events are queued at once, which tests their ordering.
            14..16 => ("count", PAIR[0].into(), CallMode::Queued { due: None, has_record: false }, json!({})),
            16 => (
                "fan",
                lane,
                if rng.one_in(2) { queued } else { CallMode::Now },
                json!({ "n": rng.between(1, 4) }),
            ),
            20 => ("timer", lane, CallMode::Now, json!({ "millis": rng.between(1, 3000) })),
            21..24 => ("book", lane, CallMode::Now, json!({ "room": rng.below(ROOMS) })),
            24 => ("clear", lane, CallMode::Now, json!({ "prefix": note_key(rng.below(NOTES))[..2] })),
            17 => ("flow", lane, CallMode::Now, json!({})),
            _ => {
                let key = note_key(rng.below(NOTES));
                ("note", key.clone(), CallMode::Now, json!({ "key": key, "note": self.draw_note(rng) }))
            }
        };
        let has_id = mode != CallMode::Read(None) && rng.one_in(3);
        let id = has_id.then(|| TxId::from_be_bytes(&rng.draw().to_be_bytes()));
        self.enter(name, (!rng.one_in(4)).then_some(key), mode, id, data)
    }

    /// Adds a request to the ledger and returns its index.
    pub(super) fn enter(
        &self,
        name: &str,
        key: Option<String>,
        mode: CallMode,
        id: Option<TxId>,
        mut data: Json,
    ) -> usize {
        let mut ledger = self.ledger.borrow_mut();
        let (position, after) = (ledger.asked.len(), ledger.acknowledged.len());
        data["id"] = position.to_string().into();
        let (key, data) = (key.map(Into::into), value_of(&data));
        let request = CallRequest {
            app: APP.into(),
            name: name.into(),
            key,
            data,
            user: String::new(),
            is_admin: true,
            caller: None,
            access_version: 0,
            id,
            mode,
        };
        ledger.asked.push(Asked { request, answers: Vec::new(), after, sent_millis: self.shared.millis() });
        position
    }

    /// Retries a recent request that has an ID. The request may still be running elsewhere.
    async fn repeat(&self, rng: &mut Rng) {
        let position = {
            let ledger = self.ledger.borrow();
            let with_id = ledger.asked.iter().enumerate().filter(|(_, it)| it.request.id.is_some());
            with_id
                .rev()
                .nth(if rng.one_in(2) { 0 } else { rng.below(8) as usize })
                .map(|(position, _)| position)
        };
        if let Some(position) = position {
            self.shared.count("calls repeated");
            self.send(position, rng).await;
        }
    }

    /// Sends a request from the ledger and records the response.
    pub(super) async fn send(&self, position: usize, rng: &mut Rng) {
        let (request, sending) = {
            let asked = &mut self.ledger.borrow_mut().asked[position];
            asked.answers.push(None);
            (asked.request.clone(), asked.answers.len() - 1)
        };
        self.shared.trace.say(|| format!("request {position}: {request:?}"));
        let within = Duration::from_millis(if rng.one_in(8) { rng.between(10, 200) } else { 1500 });
        let mode = request.mode;
        let mut response = self.apps.call(request, Instant::now() + within).await;
        // Sometimes fetch the replies while the run may still be in progress, to check that
        // incomplete replies are never returned.
        if let Ok(Called::Began(run)) = response
            && rng.one_in(2)
            && let Ok(Some(replies)) = self.apps.replies(APP, run, None, Instant::now() + within / 3).await
        {
            response = Ok(Called::Replied(replies));
        }
        self.shared.trace.say(|| format!("request {position}: -> {response:?}"));
        self.shared.count(match (&response, mode) {
            (Err(_), _) => "calls refused or failed",
            (Ok(_), CallMode::Queued { .. }) => "events acknowledged",
            (Ok(_), _) => "calls completed",
        });
        if self.cell.atlas().cohorts.len() == 16 {
            self.shared.count("calls with 16 cohorts");
        }
        let mut ledger = self.ledger.borrow_mut();
        ledger.acknowledged.extend(response.is_ok().then_some(position));
        ledger.asked[position].answers[sending] = Some(response);
    }

    /// Generates a value for the table that has triggers. Some values are too large to be copied
    /// into their trigger events.
    fn draw_note(&self, rng: &mut Rng) -> Json {
        let padding = "x".repeat(if rng.one_in(16) { RowChange::COPIED_BYTES_MAX } else { 0 });
        json!({ "mark": rng.draw() >> 16, "fires": self.ledger.borrow().has_triggers, "padding": padding })
    }

    /// Writes up to three rows in one transaction, which may span several cohorts.
    async fn write_notes(&self, rng: &mut Rng) {
        let keys: BTreeSet<String> = (0..rng.between(1, 3)).map(|_| note_key(rng.below(NOTES))).collect();
        let op = |key: String| {
            let op =
                if rng.one_in(6) { WriteOp::Delete } else { WriteOp::Update(value_of(&self.draw_note(rng))) };
            RowOp::new(self.notes(), key.into(), op)
        };
        let ops: Vec<RowOp> = keys.iter().cloned().map(op).collect();
        let id = self.cell.draw_tx_id(&ops);
        let tx = Transaction { id, id_from_client: false, condition: None, author: None, ops };
        let outcome = Box::pin(self.cell.write(tx, soon())).await;
        self.shared.trace.say(|| format!("notes {keys:?}: {outcome:?}"));
        if let Ok(TxOutcome::Committed(_)) = outcome {
            self.shared.count("commits");
        }
    }
}
