//! The checkers find every planted bug of a server.

use skein_model::planted::Bug;
use std::process::Command;

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn every_bug_planted_in_the_server_is_caught_within_200_seeds() {
    for bug in Bug::ALL.iter().filter(|bug| !bug.is_in_raft()) {
        let ran = Command::new(env!("CARGO_BIN_EXE_skein-sim"))
            .args(["--seeds", "200", "--planted", bug.name()])
            .env("RUST_BACKTRACE", "0")
            .output()
            .unwrap();
        let output = String::from_utf8(ran.stdout).unwrap();
        assert!(ran.status.success(), "{}", output.lines().last().unwrap_or_default());
        assert!(
            output.lines().any(|line| line.starts_with("seed ") && line.contains(": FAILED ")),
            "{output}"
        );
    }
}
