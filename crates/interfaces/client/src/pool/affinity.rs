//! Keeps a client of replicated rows in its cell, and its writes in order.
//!
//! A proxy may send each request on a connection to a different cell, and only a response about
//! replicated rows names its cell. After the first such response, every request has `Cell`, and
//! every write also has `After-TxClock`.

use super::{Call, Fault, Pool};
use http::{HeaderMap, Method, StatusCode};
use skein_model::CellId;
use std::borrow::Cow;
use std::str::FromStr;
use std::sync::atomic::Ordering;

fn parsed<T: FromStr>(headers: &HeaderMap, name: &str) -> Option<T> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn is_read(call: &Call) -> bool {
    matches!(call.method, Method::GET | Method::HEAD)
}

impl Pool {
    /// Adds the headers that the request lacks.
    pub(super) fn with_affinity<'a>(&self, call: &'a Call) -> Cow<'a, Call> {
        let latest = self.latest_replicated.load(Ordering::Acquire);
        if latest == 0 {
            return Cow::Borrowed(call);
        }
        let lacks = |name: &str| call.headers.iter().all(|(given, _)| given != name);
        let tagged = if lacks("cell") { self.in_cell(call.clone()) } else { call.clone() };
        Cow::Owned(match !is_read(call) && lacks("after-txclock") {
            true => tagged.header("after-txclock", latest),
            false => tagged,
        })
    }

    /// Records a response's timestamps, or rejects it if it has another cell's rows. A rejection by
    /// another cell, or a write that has committed there, is passed on.
    pub(super) fn check_affinity(&self, call: &Call, status: u16, headers: &HeaderMap) -> Result<(), Fault> {
        let Some(cell) = parsed::<CellId>(headers, "cell") else { return Ok(()) };
        let is_own = self.belongs(cell);
        let times = ["value-txclock", "read-txclock"].into_iter().filter(|_| is_own);
        let latest = times.filter_map(|name| parsed(headers, name)).fold(1, u64::max);
        self.latest_replicated.fetch_max(latest, Ordering::AcqRel);
        let has_committed = !is_read(call) && headers.contains_key("origin-txclock");
        match is_own || has_committed || status == StatusCode::PRECONDITION_FAILED {
            true => Ok(()),
            false => Err(Fault::Foreign(cell)),
        }
    }
}
