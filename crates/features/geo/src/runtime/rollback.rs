//! Detects that this cell was rolled back, by a check like Raft's log matching (section 5.3).
//!
//! Each cell remembers the newest write that it has received from every other one, and names it in
//! its requests and responses. A cell that lacks its own write has lost a part of its history. It
//! fences its ranges, and recovers them by a full sync from each other cell.

use super::{Geo, GeoError};
use crate::rules::messages::Question;
use futures_util::future::{BoxFuture, join_all};
use skein_catalog::geo::group::GeoGroup;
use skein_catalog::geo::state::GeoChange;
use skein_cell::{RequestError, ScanRequest, ScanWindow, step_deadline};
use skein_model::planted::{self, Bug};
use skein_model::system_tables::ORIGINS;
use skein_model::{Pick, TxClock, locked};
use skein_storage::rows::IndexEntry;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a starting server waits for the other cells.
const STARTUP_WITHIN: Duration = Duration::from_secs(3);
const REMEMBERED: usize = 256;

/// The timestamps of some writes that this process has seen in its cell. They need no lookup.
#[derive(Default)]
pub(super) struct SentWrites(Mutex<VecDeque<TxClock>>);

impl SentWrites {
    pub(super) fn add(&self, time: TxClock) {
        let mut times = locked(&self.0);
        times.push_front(time);
        times.truncate(REMEMBERED);
    }
}

impl Geo {
    /// Asks the other cells whether this one was rolled back or replaced as the writer. A server
    /// calls this before it accepts requests. Takes three seconds at most; the links check later
    /// what does not respond in time.
    pub fn check_at_startup(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (groups, deadline) = (self.groups(), Instant::now() + STARTUP_WITHIN);
            let cells = groups.iter().flat_map(|group| group.others().map(move |cell| (group, cell)));
            let asked: Vec<_> =
                cells.map(|(group, cell)| self.ask_cell(group, cell, Question::State, 0, deadline)).collect();
            let _ = timeout_at(deadline, join_all(asked)).await;
        })
    }

    /// Checks that this cell has its own write with this timestamp. If not, begins the recovery and
    /// fails with [`GeoError::Changed`].
    pub(super) fn check_last_write<'a>(
        &'a self,
        group: &'a GeoGroup,
        time: TxClock,
    ) -> BoxFuture<'a, Result<(), GeoError>> {
        Box::pin(async move {
            if !self.has_lost(group, time).await? {
                return Ok(());
            }
            tracing::error!(group = group.name, %time, "this cell was rolled back: it lacks a write that it has replicated");
            self.change_group(&group.name, GeoChange::RolledBack(time), step_deadline()).await?;
            Err(GeoError::Changed)
        })
    }

    /// Whether this cell lacks its own write with this timestamp, and is not recovering yet.
    pub(super) fn has_lost<'a>(
        &'a self,
        group: &'a GeoGroup,
        time: TxClock,
    ) -> BoxFuture<'a, Result<bool, RequestError>> {
        Box::pin(async move {
            let is_known = time <= group.indexed_after() || locked(&self.sent.0).contains(&time);
            if is_known || group.rollback.is_some() || planted::is(Bug::UnnoticedRollback) {
                return Ok(false);
            }
            match self.has_own_write(time).await {
                // Until `keep` has passed, the group keeps the history that another cell has not
                // confirmed. So a snapshot has not dropped the time of a later write.
                Ok(true) | Err(RequestError::Gone { .. }) => {
                    self.sent.add(time);
                    Ok(false)
                }
                found => found.map(|_| true),
            }
        })
    }

    async fn has_own_write(&self, time: TxClock) -> Result<bool, RequestError> {
        let cut = self.present_cut().await?;
        if cut < time {
            return Ok(false);
        }
        let [first, end] = [time.prev(), time].map(|time| IndexEntry::first_after(self.home().site, time));
        let window = ScanWindow { pick: Pick::Between, since: time.prev(), until: Some(cut) };
        let request = ScanRequest { window, ..ScanRequest::keys(ORIGINS, first, Some(end)) };
        Ok(!self.scan(request, step_deadline()).await?.next(1, 1).await?.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::messages::{
        ChangesWanted, LinkAnswer, LinkReply, LinkRequest, Links, is_refusal, pack,
    };
    use bytes::Bytes;
    use skein_api::geo::document::GeoMember;
    use skein_catalog::geo::group::digest;
    use skein_cell::{Cell, CellOptions};
    use skein_model::{CellId, Cohort, HostId};
    use std::sync::{Arc, OnceLock};

    /// The other cell, which is down until it has a response.
    #[derive(Default)]
    struct Forger(OnceLock<Bytes>);

    impl Links for Forger {
        fn ask<'a>(
            &'a self,
            _: &'a str,
            _: &'a str,
            _: &'a GeoMember,
            _: Bytes,
        ) -> BoxFuture<'a, Result<Bytes, String>> {
            Box::pin(async { self.0.get().cloned().ok_or_else(|| "it is down".to_owned()) })
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forged_request_fences_nothing_and_a_recovery_in_the_future_is_rejected() {
        let (dir, forger) = (tempfile::tempdir().unwrap(), Arc::new(Forger::default()));
        let options = CellOptions::new(dir.path().to_owned(), HostId(1), CellId(1));
        let cell = Geo::start(Cell::open(options).await.unwrap(), forger.clone());
        let soon = Instant::now() + Duration::from_secs(60);
        cell.admin()
            .put_atlas(vec![Cohort::Settled { hosts: [HostId(1)].into() }], None, soon)
            .await
            .unwrap();
        cell.admin().put_schema("table t { id: 1; };", None, soon).await.unwrap();
        let document = r#"{"cells": {"a": {"cell": "0x1", "at": ["a"]}, "b": {"cell": "0x2", "at": ["b"]}},
            "tables": [{"table": "t", "writer": "a"}]}"#;
        cell.put_group("g", serde_json::from_str(document).unwrap(), None, soon).await.unwrap();
        let (group, site) = (cell.settled_group("g", soon).await.unwrap(), cell.home().site);

        for (last_write, is_refused) in [(TxClock::MAX, true), (TxClock::ZERO, false)] {
            let (after, until) = (vec![TxClock::ZERO], TxClock::MAX);
            let wanted =
                ChangesWanted { site, after, until, divergent_writes: vec![], last_write, waits: false };
            let (layout, question) = (digest(&group.layout()), Question::Changes(wanted));
            let request = LinkRequest { from: CellId(2), to: CellId(1), layout, known: [0; 2], question };
            assert_eq!(is_refusal(&cell.answer_link("g", pack(&request)).await), is_refused);
            assert_eq!(cell.group("g").unwrap().rollback, None);
        }

        let (mut forged, state) = (GeoGroup::clone(&group), cell.group_cut("g").await.unwrap().state);
        forged.recovered.0.insert(site, TxClock(1 << 62));
        let reply = LinkReply { state, lineage: Some(forged.lineage()), answer: LinkAnswer::State, bytes: 0 };
        forger.0.set(pack(&Ok::<_, String>(reply))).unwrap();
        let error = cell.ask_cell(&group, "b", Question::State, 0, soon).await.unwrap_err();
        assert!(error.to_string().contains("in the future"), "{error}");
        assert!(!cell.group_cut("g").await.unwrap().state.is_rolled_back);
        cell.shutdown(Duration::from_secs(5)).await;
    }
}
