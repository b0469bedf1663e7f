//! Tests that a seed produces the same result in every process.

use std::process::Command;

/// Runs the given seeds and returns the trace hashes that they print.
fn traces(what: &str, first: u64, seeds: u64) -> Vec<String> {
    let ran = Command::new(env!("CARGO_BIN_EXE_skein-sim"))
        .args(["--what", what, "--first", &first.to_string(), "--seeds", &seeds.to_string(), "--jobs", "1"])
        .output()
        .unwrap();
    let output = String::from_utf8(ran.stdout).unwrap();
    let trace =
        |line: &str| Some((line.split(':').next()?.to_owned(), line.split("trace ").nth(1)?.to_owned()));
    output
        .lines()
        .filter(|line| line.starts_with("seed "))
        .filter_map(trace)
        .map(|(seed, trace)| format!("{seed} {trace}"))
        .collect()
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
#[cfg(target_os = "linux")]
fn a_seed_tells_the_same_story_in_another_process_alone_or_among_others() {
    for what in ["cell", "cohorts"] {
        let together = traces(what, 2, 2);
        let apart = [traces(what, 2, 1), traces(what, 3, 1)].concat();
        assert_eq!(together.len(), 2);
        assert_ne!(together[0].split(' ').nth(2), together[1].split(' ').nth(2));
        assert_eq!(together, apart, "{what}");
    }
}

#[test]
fn a_reader_that_goes_away_ends_the_simulator_quietly() {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_skein-sim"))
        .args(["--what", "cohorts", "--seeds", "2", "--trace"])
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    // `| head` closes the pipe like this.
    drop(sim.stdout.take());
    let ended = sim.wait_with_output().unwrap();
    let complaints = String::from_utf8_lossy(&ended.stderr);
    assert!(!complaints.contains("panicked"), "{complaints}");
    assert_eq!(ended.status.code(), Some(130));
}
