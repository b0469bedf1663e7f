//! The writer's operations on leases.

use super::{Call, Effect, Work, Writer};
use crate::rules::budget::{ReadBudget, ResponseBudget};
use crate::rules::draft::{Change, Previous, Size};
use crate::rules::error::{Error, Result, code};
use crate::rules::messages::{
    HeaderResponse, LeaseGrantRequest, LeaseId, LeaseLeasesResponse, LeaseResponse, Request, Response,
};
use crate::rules::range::Keys;
use crate::rules::requests::Requester;
use crate::rules::rows::{self, Lease};
use crate::runtime::store::Snapshot;
use bytes::Bytes;
use skein_cell::ScanRow;
use skein_model::Value;
use std::collections::BTreeSet;
use tokio::time::Instant;

/// The shortest TTL in seconds, as in etcd with its default election timeout.
const TTL_MIN: i64 = 2;
/// The maximum number of leases in a space. Each uses about 150 bytes of the writer's memory.
const LEASES_MAX: usize = 1_000_000;

impl Writer {
    pub(super) async fn execute_on_lease(
        &mut self,
        call: &Call,
        budget: &mut ResponseBudget,
    ) -> Result<Response> {
        let state = |id, ttl| LeaseResponse { id, ttl, ..LeaseResponse::default() };
        Ok(Response::Lease(match &*call.request {
            Request::Grant(grant) => self.grant(grant, &call.requester).map(|it| state(it.id, it.ttl))?,
            Request::KeepAlive(LeaseId { id }) => match self.leases.usable(*id, &call.requester) {
                Ok(lease) => {
                    self.leases.start(lease, Instant::now());
                    state(*id, lease.ttl)
                }
                Err(error) if error == Error::LEASE_NOT_FOUND => state(*id, 0),
                Err(error) => return Err(error),
            },
            Request::TimeToLive(request) => match self.leases.get(request.id).filter(|it| it.0.ttl != 0) {
                Some((lease, deadline)) => {
                    let mut keys = Vec::new();
                    let mut add = |key: Bytes| {
                        budget.add(size_of::<Bytes>() + key.len())?;
                        keys.push(key);
                        Ok(true)
                    };
                    if request.keys {
                        self.visit_keys(lease.id, &mut add).await?;
                    }
                    let left = deadline.saturating_duration_since(Instant::now()).as_secs() as i64;
                    LeaseResponse { granted_ttl: lease.ttl, keys, ..state(lease.id, left) }
                }
                None => state(request.id, -1),
            },
            Request::Revoke(LeaseId { id }) => {
                let (lease, _) = self.leases.get(*id).ok_or(Error::LEASE_NOT_FOUND)?;
                lease.check_owner(&call.requester)?;
                let mut check = |key: Bytes| {
                    call.requester
                        .may_write(Keys::new(&key, b""))
                        .then_some(true)
                        .ok_or(Error::PERMISSION_DENIED)
                };
                if call.requester.writable.is_some() {
                    self.visit_keys(*id, &mut check).await?;
                }
                return self.revoke(lease).await.map(|_| Response::Done(HeaderResponse::default()));
            }
            _ => {
                budget.add(self.leases.len() * size_of::<LeaseId>())?;
                let leases = self.leases.ids().map(|id| LeaseId { id }).collect();
                return Ok(Response::Leases(LeaseLeasesResponse { header: None, leases }));
            }
        }))
    }

    fn grant(&mut self, request: &LeaseGrantRequest, requester: &Requester) -> Result<Lease> {
        let id = if request.id == 0 { (self.store.cell.random_u64() >> 1).max(1) as i64 } else { request.id };
        if self.leases.get(id).is_some() {
            return Err(Error::LEASE_EXISTS);
        }
        let is_over_share =
            requester.writable.is_some() && LEASES_MAX / 10 <= self.leases.owned_by(requester.author);
        if LEASES_MAX <= self.leases.len() || is_over_share {
            let text =
                format!("a space can have {LEASES_MAX} leases, and a user with a prefix a tenth of that");
            return Err(Error::new(code::RESOURCE_EXHAUSTED, &text));
        }
        let lease = Lease { id, ttl: request.ttl.max(TTL_MIN), owner: requester.author };
        self.set_lease(id, Some(lease));
        Ok(lease)
    }

    fn set_lease(&mut self, id: i64, lease: Option<Lease>) {
        self.draft.former_leases.push((id, self.leases.get(id)));
        self.draft.leases.insert(id, lease);
        match lease {
            Some(lease) => self.leases.start(lease, Instant::now()),
            None => self.leases.replace(id, None),
        }
    }

    pub(super) async fn expire(&mut self, id: i64) -> Result<()> {
        match self.leases.get(id) {
            Some((lease, deadline)) if deadline <= Instant::now() => self.revoke(lease).await.map(drop),
            _ => Ok(()),
        }
    }

    pub(super) async fn resume_revocation(&mut self, id: i64, call: Call) -> Result<()> {
        match self.leases.get(id) {
            Some((lease, _)) if lease.ttl == 0 && !self.revoke(lease).await? => {
                self.waiting.push_back(Work::Resume(id, call));
            }
            _ => self.add_reply(call, Effect::Partial, Ok(Response::Done(HeaderResponse::default()))),
        }
        Ok(())
    }

    /// Deletes as many of a lease's keys as one revision can hold. Returns whether the lease is
    /// gone. Otherwise it is stored as ended, so that any later writer deletes the remaining keys.
    async fn revoke(&mut self, lease: Lease) -> Result<bool> {
        let (mut keys, mut size) = (BTreeSet::new(), Size::default());
        let revision = self.draft.head.revision + 1;
        let mut add = |key: Bytes| {
            size = size.with_key(&key, 2, 0);
            Ok(!size.exceeds(Size::REQUEST_MAX) && keys.insert(key))
        };
        self.visit_keys(lease.id, &mut add).await?;
        let snapshot = Snapshot { store: &self.store, time: None, overlays: &self.overlays(), reads: None };
        let mut changes = Vec::with_capacity(keys.len());
        let (reads, mut has_more) = (ReadBudget::default(), size.exceeds(Size::REQUEST_MAX));
        for key in keys {
            let previous = Previous::of(snapshot.get(&key).await?);
            if reads.charge(ReadBudget::of_value(previous.bytes.unwrap_or(0))).is_err() {
                has_more = true;
                break;
            }
            changes.push(Change { revision, key, new: None, previous });
        }
        self.draft.add(changes);

        self.set_lease(lease.id, has_more.then_some(Lease { ttl: 0, ..lease }));
        Ok(!has_more)
    }

    /// Passes each key of a lease to `visit`, in no particular order, until it returns `false`.
    async fn visit_keys(
        &self,
        lease: i64,
        visit: &mut (dyn FnMut(Bytes) -> Result<bool> + Send),
    ) -> Result<()> {
        let [older, newer] = self.overlays();
        for (key, version) in older.iter().filter(|it| !newer.contains_key(it.0)).chain(newer) {
            if version.as_ref().is_some_and(|kv| kv.lease == lease) && !visit(key.clone())? {
                return Ok(());
            }
        }
        let mut stored = |row: &ScanRow, _: &Value| match rows::key_of_attachment(&row.key) {
            key if older.contains_key(&key) || newer.contains_key(&key) => Ok(true),
            key => visit(key),
        };
        self.store
            .visit((self.store.layout.log, rows::attachment_rows(lease)), None, usize::MAX, &mut stored)
            .await
    }
}
