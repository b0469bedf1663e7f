//! Planted bugs in the core, and the tests that find them.

use super::{random, reported, search};
use skein_model::planted::{self, Bug};
use std::panic::catch_unwind;

/// The model checker's state limit, which is high enough to find these bugs.
const STATES: usize = 20_000;

/// How a bug is found.
struct Found {
    bug: Bug,
    /// A scenario test that exposes the bug.
    by: fn(),
    /// The number of random runs needed to expose the bug; `None` if they would take more than a
    /// few seconds.
    runs: Option<u64>,
    /// Whether a search of `STATES` states must also find the bug.
    search: bool,
}

const FOUND: [Found; 6] = [
    Found {
        bug: Bug::CountedReplicas,
        by: reported::an_entry_of_an_earlier_term_is_not_committed_by_counting_replicas,
        runs: Some(1),
        search: true,
    },
    Found {
        bug: Bug::ShorterLog,
        by: reported::a_candidate_with_a_shorter_log_gets_no_vote,
        runs: Some(11),
        search: true,
    },
    Found {
        bug: Bug::AckUnreceived,
        by: reported::a_follower_acknowledges_only_what_its_leader_has_sent,
        // Random run 93 exposes this bug, but reaching that run takes too long for this test.
        runs: None,
        search: false,
    },
    Found {
        bug: Bug::AckUnsynced,
        by: reported::an_entry_is_acknowledged_when_it_is_on_disk,
        runs: Some(10),
        search: true,
    },
    // Random runs rarely expose this bug, because it requires a candidate's disk to be slower than
    // two other disks and the network.
    Found { bug: Bug::UnsavedVote, by: reported::a_replica_leads_a_term_once, runs: None, search: false },
    // This bug manifests only if a disk loses synced data, which neither the random runs nor the
    // search simulate.
    Found {
        bug: Bug::StaleAck,
        by: reported::acknowledgements_from_before_a_restart_do_not_count,
        runs: None,
        search: false,
    },
];

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn each_planted_bug_is_found() {
    assert!(Bug::ALL.iter().filter(|bug| bug.is_in_raft()).eq(FOUND.iter().map(|found| &found.bug)));
    for Found { bug, by, runs, search } in FOUND {
        let name = bug.name();
        by();
        planted::with(bug, || {
            assert!(catch_unwind(by).is_err(), "{name}: its own test does not find it");
            if let Some(runs) = runs {
                let failed = (0..runs).find(|seed| catch_unwind(|| random::run(*seed)).is_err());
                assert!(failed.is_some(), "{name}: {runs} random runs do not find it");
            }
            if search {
                let wrong = search::SEARCHES
                    .iter()
                    .any(|(_, bounds)| search::deepen(bounds, STATES).0.wrong.is_some());
                assert!(wrong, "{name}: the search does not find it");
            }
        });
    }
}
