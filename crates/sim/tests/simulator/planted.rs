//! The checkers find every planted bug of a server.

use skein_model::planted::Bug;
use std::process::Command;

/// The seed that caught a bug when this was last looked at. It only shortens the search.
fn likely_seed(bug: Bug) -> u64 {
    match bug {
        Bug::ForgottenPromise | Bug::ForgottenOutcome | Bug::IgnoredHold | Bug::LostIndexRow => 3,
        Bug::ReadPastUndecided | Bug::IntervalWithoutCut => 3,
        Bug::LostHold => 1,
        Bug::TimedTrust => 6,
        Bug::EventTwice | Bug::DivergedRebuilt => 7,
        Bug::StaleShown => 4,
        Bug::LostDirectory => 5,
        Bug::LostLogTail => 11,
        Bug::LostCeiling => 13,
        _ => 2,
    }
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn every_bug_planted_in_the_server_is_caught_within_200_seeds() {
    for bug in Bug::ALL.iter().filter(|bug| !bug.is_in_raft()) {
        let what = match bug {
            _ if bug.is_in_groups() => "groups",
            _ if bug.is_in_apps() => "apps",
            _ if bug.is_in_data() => "data",
            _ if bug.is_in_rollbacks() => "rollbacks",
            _ => "cell",
        };
        let ran = Command::new(env!("CARGO_BIN_EXE_skein-sim"))
            .args(["--seeds", "200", "--planted", bug.name(), "--jobs", "1"])
            .args(["--what", what, "--first", &likely_seed(*bug).to_string()])
            .env("RUST_BACKTRACE", "0")
            .output()
            .unwrap();
        let output = String::from_utf8(ran.stdout).unwrap();
        let verdict = output.lines().last().unwrap_or_default();
        assert!(ran.status.success(), "{verdict}");
        println!("{verdict}");
        assert!(
            output.lines().any(|line| line.starts_with("seed ") && line.contains(": FAILED ")),
            "{output}"
        );
    }
}
