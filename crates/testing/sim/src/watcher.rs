//! Simulated watch clients: each receives changes, sometimes disconnects, and resumes from a closed
//! timestamp, either its own or that of another watcher.

use super::rng::Rng;
use super::shared::{Phase, Shared};
use super::system::{Changes, News, Peer, Trouble};
use super::workload::TABLE;
use skein_check::Watched;
use skein_model::TxClock;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Runs a watch client against one peer, for at most the lifetime of that peer's process.
pub async fn live<P: Peer>(shared: Rc<Shared>, peer: Rc<P>, number: u64) {
    let mut rng = shared.rng.fork("watcher", number);
    loop {
        let pause = rng.between(20, 1000);
        sleep(Duration::from_millis(pause)).await;
        match shared.phase.get() {
            Phase::Beginning => continue,
            Phase::Chaos | Phase::Healing => {}
            Phase::Over => return,
        }
        let since = since(&shared, &mut rng);
        shared.trace.say(|| format!("watcher {number:x}: since {since:?}"));
        let patience = rng.between(1000, 8000);
        let deadline = Instant::now() + Duration::from_millis(patience);
        let heard = match Box::pin(peer.watch(TABLE, since, deadline)).await {
            Ok(changes) => hear(&shared, &mut rng, since, changes).await,
            Err(trouble) => trouble,
        };
        match heard {
            Trouble::Broken(why) => shared.break_with(format!("watcher {number:x}: {why}")),
            Trouble::Nothing(why) | Trouble::Gone(why) | Trouble::Unknown(why) => {
                shared.count("watches that ended");
                shared.trace.say(|| format!("watcher {number:x}: {why}"));
            }
        }
    }
}

/// Picks a watch's start timestamp, usually one up to which some watcher has received everything.
fn since(shared: &Shared, rng: &mut Rng) -> Option<TxClock> {
    let (closed, times) = (shared.closed.borrow(), shared.times.borrow());
    let from = if rng.one_in(4) { &times } else { &closed };
    let place = rng.below(from.len() as u64) as usize;
    from.get(place).copied()
}

/// Records all events until the watch ends. Returns why it ended.
async fn hear(
    shared: &Shared,
    rng: &mut Rng,
    since: Option<TxClock>,
    mut changes: Box<dyn Changes>,
) -> Trouble {
    let slow = rng.one_in(4);
    let mut watched = since.map(|from| Watched { table: TABLE, from, versions: Vec::new(), to: None });
    let why = loop {
        let pause = if slow { rng.below(300) } else { rng.below(10) };
        sleep(Duration::from_millis(pause)).await;
        if rng.one_in(100) {
            break Trouble::Nothing("it has heard enough".into());
        }
        match changes.next().await {
            Ok(News::Versions(versions)) => {
                shared.tally.borrow_mut().add("versions watched", versions.len() as u64);
                match &mut watched {
                    Some(watched) => watched.versions.extend(versions),
                    None => break Trouble::Broken("versions came before it was said from when on".into()),
                }
            }
            Ok(News::Closed(time)) => {
                shared.count("times closed to watchers");
                let mut closed = shared.closed.borrow_mut();
                closed.push_back(time);
                if 50 < closed.len() {
                    closed.pop_front();
                }
                let next = Watched { table: TABLE, from: time, versions: Vec::new(), to: None };
                if let Some(watched) = watched.replace(next) {
                    shared.watched.borrow_mut().push(Watched { to: Some(time), ..watched });
                }
            }
            Err(trouble) => break trouble,
        }
    };
    // The versions since the last closed timestamp are checked as well.
    shared.watched.borrow_mut().extend(watched);
    why
}
