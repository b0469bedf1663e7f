//! A stateful, model-based test of all row properties against all operations (as in Hughes,
//! "QuickCheck Testing for Fun and Profit", 2007). Random sequences of steps run on real cells and
//! on a reference model, and the reads are compared after each step.

mod cells;
mod reference;
mod run;
mod steps;

use run::{Coverage, Run};
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use steps::Step;

/// The number of steps in a random sequence. Each sequence starts with fresh cells.
const SEQUENCE_STEPS: u32 = 500;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// Runs a sequence. On failure, returns the number of steps up to the failing step, and the reason.
fn run(steps: &[Step]) -> Result<Coverage, (usize, String)> {
    let mut run = Run::start();
    for (done, step) in steps.iter().enumerate() {
        catch_unwind(AssertUnwindSafe(|| run.step(step)))
            .map_err(|panic| (done + 1, panic.downcast_ref::<String>().cloned().unwrap_or_default()))?;
    }
    Ok(run.coverage)
}

/// Runs a sequence. On failure, shrinks it within a time limit and panics with the shortest failing
/// sequence found.
fn check(what: &str, steps: &[Step]) -> Coverage {
    run(steps).unwrap_or_else(|(length, mut reason)| {
        let until = Instant::now() + Duration::from_secs(setting("SKEIN_SHRINK_SECONDS", 120));
        let fails =
            |steps: &[Step]| Instant::now() < until && run(steps).map_err(|(_, why)| reason = why).is_err();
        let shrunk = steps::shrink(steps[..length].to_vec(), fails);
        let lines: Vec<String> = shrunk.iter().map(|step| format!("  {step:?}")).collect();
        panic!("{what} fails at step {length}. These steps suffice:\n{}\n{reason}", lines.join("\n"));
    })
}

#[test]
fn every_operation_treats_every_property_as_documented() {
    let covered = check("the tour", &steps::tour());
    let page = std::fs::read_to_string(skein_testkit::repository().join("docs/ROWS.md")).unwrap();
    let lines = page
        .lines()
        .skip_while(|line| !line.starts_with("| operation |"))
        .take_while(|line| !line.is_empty());
    let table: Vec<Vec<&str>> =
        lines.map(|line| line.trim_matches('|').split('|').map(str::trim).collect()).collect();
    let documented =
        table[2..].iter().flat_map(|row| table[0][1..].iter().map(|property| (row[0], *property)));
    let documented: std::collections::BTreeSet<_> = documented.collect();
    let covered: std::collections::BTreeSet<(&str, &str)> = covered;
    assert!(documented == covered, "either undocumented or never exercised: {:?}", &documented ^ &covered);
}

/// `SKEIN_STEPS` sets the number of steps, and `SKEIN_SEED` sets the seed of the first sequence.
/// Sequences spend most of their time waiting for servers, so set `SKEIN_JOBS` to parallelise long
/// runs.
#[test]
fn random_sequences_agree_with_the_model() {
    let (first, count) = (setting("SKEIN_SEED", 1), setting("SKEIN_STEPS", 1000));
    let seeds = Mutex::new(first..first + count.div_ceil(SEQUENCE_STEPS.into()));
    let fails = |seed: &u64| {
        let what = format!("SKEIN_SEED={seed}");
        let result = catch_unwind(|| check(&what, &steps::draw(*seed, SEQUENCE_STEPS)));
        // The test harness would hide `println!` output, and with it the progress of a long run.
        let line = format!("{what}: {}\n", if result.is_ok() { "passed" } else { "FAILED" });
        let _ = std::io::stderr().write_all(line.as_bytes());
        result.is_err()
    };
    let job = || Vec::from_iter(std::iter::from_fn(|| seeds.lock().unwrap().next()).filter(fails));
    let failed: Vec<u64> = std::thread::scope(|scope| {
        let jobs = Vec::from_iter((0..setting("SKEIN_JOBS", 1).max(1)).map(|_| scope.spawn(job)));
        jobs.into_iter().flat_map(|job| job.join().unwrap()).collect()
    });
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
}
