//! Autoscaling of worker pools: starts built-in workers, borrows external workers, and stops idle
//! workers.

use super::{Apps, step_deadline};
use crate::rules::error::AppError;
use crate::workers::{Pool, WorkerKind};
use bytes::Bytes;
use skein_model::apps::{AppLimits, AppVersion, Code};
use skein_model::system_tables::APP_CODE;
use skein_model::{HostId, locked};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The idle timeout of a built-in worker.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// How often a pool is cleaned up and its external workers are announced.
const ROUND: Duration = Duration::from_secs(1);
/// How long a peer's announcement of its external workers remains valid.
const ANNOUNCED_FOR: Duration = Duration::from_secs(3);
/// The retry delay after a worker fails to start.
const LAUNCH_PAUSE: Duration = Duration::from_millis(200);

/// The app name and code ID. Pools of external workers have no code ID.
type PoolName = (String, Option<u64>);

/// This peer's worker pools.
#[derive(Default)]
pub(super) struct Pools {
    pools: Mutex<BTreeMap<PoolName, Arc<Pool>>>,
    /// When each remote peer last announced workers for an app, and whether the local peer is
    /// borrowing from that peer.
    lenders: Mutex<BTreeMap<(String, HostId), (Instant, bool)>>,
}

impl Pools {
    pub(super) fn clear(&self) {
        locked(&self.pools).clear();
    }

    /// The number of an app's workers on this peer.
    pub(super) fn workers(&self, app: &str) -> usize {
        locked(&self.pools).iter().filter(|(name, _)| name.0 == app).map(|(_, pool)| pool.workers()).sum()
    }
}

pub(super) const CODE_PREFIX: &str = "code/";

/// The key under which the code is stored in [`APP_CODE`].
pub(super) fn code_key(code: &Code) -> Bytes {
    format!("{CODE_PREFIX}{:016x}", code.id).into()
}

impl Apps {
    /// The pool for a version of an app, or for its external workers if there is no code.
    pub(super) fn pool(&self, app: &str, version: Option<&AppVersion>) -> Arc<Pool> {
        let code = version.and_then(|version| Some((version.code?, version.manifest.limits)));
        let mut pools = locked(&self.0.pools.pools);
        let pool = pools.entry((app.to_owned(), code.map(|(code, _)| code.id))).or_insert_with_key(|name| {
            let pool = Arc::<Pool>::default();
            self.spawn(Box::pin(self.clone().keep_pool(name.clone(), pool.clone(), code)));
            pool
        });
        pool.clone()
    }

    /// Records that a peer has external workers for an app.
    pub(super) fn announced(&self, app: String, host: HostId) {
        let pool = self.pool(&app, None);
        let now = Instant::now();
        locked(&self.0.pools.lenders).entry((app, host)).or_insert((now, false)).0 = now;
        pool.wake();
    }

    async fn keep_pool(self, name: PoolName, pool: Arc<Pool>, code: Option<(Code, AppLimits)>) {
        let (app, mut tidied, mut used) = (&name.0, None::<Instant>, Instant::now());
        let mut has_failed = false;
        loop {
            if tidied.is_none_or(|at| ROUND <= at.elapsed()) {
                tidied = Some(Instant::now());
                // Stop idle workers sooner if their app version has been superseded, because they
                // are rarely needed again.
                let is_current =
                    self.known_app(app).is_ok_and(|it| it.version.code.map(|it| it.id) == name.1);
                pool.tidy(if is_current || code.is_none() { IDLE_MAX } else { 2 * ROUND });
                if code.is_none() && (pool.take_offered() || pool.workers() != 0) {
                    self.announce(app);
                }
                let mut pools = locked(&self.0.pools.pools);
                if pool.workers() != 0 || 2 < Arc::strong_count(&pool) {
                    used = Instant::now();
                } else if ANNOUNCED_FOR < used.elapsed() {
                    pools.remove(&name);
                    return;
                }
            }
            let has_room = |limits| pool.workers() == 0 || self.0.platform.has_room(pool.workers(), limits);
            match code {
                Some((code, limits)) if pool.is_wanted() && has_room(limits) => {
                    let launched = self.launch(app, &pool, code, limits).await;
                    if let Err(why) = &launched {
                        tracing::warn!(app, %why, "cannot start a worker");
                        // A single failure is inconclusive, because the worker may have been killed
                        // for an unrelated reason. A timeout says nothing about the code.
                        if has_failed && pool.workers() == 0 && !matches!(why, AppError::TimedOut(_)) {
                            pool.fail(&format!("no worker can be started: {why}"));
                        }
                        sleep(LAUNCH_PAUSE).await;
                    }
                    has_failed = launched.is_err();
                    continue;
                }
                None if pool.is_wanted() => self.borrow_for(app, &pool),
                _ => {}
            }
            let _ = timeout(ROUND, pool.woken(code.is_some_and(|(_, limits)| !has_room(limits)))).await;
        }
    }

    async fn launch(
        &self,
        app: &str,
        pool: &Arc<Pool>,
        code: Code,
        limits: AppLimits,
    ) -> Result<(), AppError> {
        let Ok(read) = self.read(APP_CODE, code_key(&code), None, step_deadline()).await else {
            // The cohort that stores the code may be unavailable. Retry after a pause, and let
            // waiting calls time out at their own deadlines.
            sleep(LAUNCH_PAUSE).await;
            return Ok(());
        };
        let code = read.value.ok_or_else(|| AppError::Failed("the app's code was deleted".to_owned()))?;
        pool.add(self.0.platform.launch(app, code.bytes, limits).await?.0, WorkerKind::BuiltIn);
        Ok(())
    }

    /// Borrows workers from all peers that have announced any, for as long as calls or events are
    /// waiting.
    fn borrow_for(&self, app: &str, pool: &Arc<Pool>) {
        let mut lenders = locked(&self.0.pools.lenders);
        lenders.retain(|_, (heard, borrows)| *borrows || heard.elapsed() < ANNOUNCED_FOR);
        for (lender, (_, borrows)) in lenders.iter_mut().filter(|(lender, it)| lender.0 == app && !it.1) {
            *borrows = true;
            let (apps, pool, lender) = (self.clone(), pool.clone(), lender.clone());
            self.spawn(Box::pin(async move {
                let mut is_lending = true;
                while is_lending && pool.is_wanted() {
                    let worker = apps.borrow(lender.1, &lender.0).await;
                    is_lending = worker.map(|worker| pool.add(worker, WorkerKind::Borrowed)).is_some();
                }
                locked(&apps.0.pools.lenders).entry(lender).and_modify(|(_, borrows)| *borrows = false);
                if is_lending {
                    // Wake the pool, in case a call or event began waiting just as borrowing
                    // stopped.
                    pool.wake();
                }
            }));
        }
    }
}
