//! Golden-file tests, which fail if an encoding changes without a new format number.
//!
//! Each file in `crates/testing/testkit/golden` is named after an encoding and its format number.
//! `SKEIN_GOLDEN=record` creates the files of new formats, but never overwrites a file.
//!
//! An enum may gain variants at its end without a new format number, if a version gate guards them.
//! A second file, whose name ends with `+` and the cell version, then has the extended layout.

mod layout;

pub use layout::Layout;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use std::collections::BTreeSet;
use std::fmt::{Debug, Display, Write as _};
use std::path::{Path, PathBuf};

/// The number of candidates from which samples are chosen.
const CANDIDATES: usize = 3000;

/// Defines a test that compares the [`Layout`] of some types with a golden file.
#[macro_export]
macro_rules! golden_layout {
    ($name:ident, $format:expr, $($type:ty),+ $(,)?) => {
        #[test]
        fn $name() {
            let mut layout = $crate::golden::Layout::default();
            $(layout.add::<$type>();)+
            let name = stringify!($name).trim_start_matches("golden_");
            $crate::golden::check_text(name, $format, &layout.to_string());
        }
    };
}

/// Compares text with a golden file.
pub fn check_text(name: &str, format: impl Display, text: &str) {
    let (path, golden) = read_or_record(name, &format, || text.to_owned());
    let lines = BTreeSet::from_iter(text.lines());
    if golden == text || !golden.lines().all(|line| lines.contains(line)) {
        return compare(&path, &golden, text);
    }
    let version = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
    let (path, golden) = read_or_record(name, format!("{format}+{version}"), || text.to_owned());
    compare(&path, &golden, text);
}

/// Compares the encodings of fixed values with a golden file.
pub fn check_values<T: Debug>(name: &str, format: impl Display, values: &[T], encode: impl Fn(&T) -> Bytes) {
    check_text(name, format, &String::from_iter(values.iter().map(|value| sample(value, &encode(value)))));
}

/// Checks that the samples in a golden file still decode to the same values, which encode to the
/// same bytes. A new file gets each candidate that shows another variant or field.
pub fn check_samples<T: Debug, E>(
    name: &str,
    format: impl Display,
    candidates: impl Strategy<Value = Bytes>,
    decode: impl Fn(Bytes) -> Result<T, E>,
    encode: impl Fn(&T) -> Bytes,
) {
    let recode = |bytes| decode(bytes).ok().map(|value| sample(&value, &encode(&value)));
    let (path, golden) = read_or_record(name, format, || {
        let mut runner = TestRunner::deterministic();
        let drawn = (0..CANDIDATES).filter_map(|_| Some(candidates.new_tree(&mut runner).ok()?.current()));
        choose(drawn.filter_map(recode).collect())
    });
    assert!(!golden.is_empty(), "{} has no samples", path.display());
    let recoded = golden.lines().skip(1).step_by(2).map(str::trim).filter_map(|hex| {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal digits");
        recode((0..hex.len()).step_by(2).map(byte).collect())
    });
    compare(&path, &golden, &String::from_iter(recoded));
}

fn sample(value: &dyn Debug, bytes: &[u8]) -> String {
    let mut text = format!("{value:?}\n  ");
    bytes.iter().for_each(|byte| _ = write!(text, "{byte:02x}"));
    text + "\n"
}

/// Keeps the shortest samples that together contain all pairs of consecutive identifiers.
fn choose(mut samples: Vec<String>) -> String {
    samples.sort_by_key(String::len);
    let mut seen = BTreeSet::new();
    samples.retain(|sample| {
        let value = sample.lines().next().unwrap_or_default().replace("\\\\", "").replace("\\\"", "");
        let words = value.split('"').step_by(2).flat_map(|it| it.split(|c| " ,()[]{}".contains(c)));
        let is_identifier = |word: &&str| 1 < word.len() && !word.contains(|c: char| c.is_ascii_digit());
        let words = Vec::from_iter([""].into_iter().chain(words.filter(is_identifier)));
        0 < words.windows(2).filter(|pair| seen.insert(pair.join(" "))).count()
    });
    samples.concat()
}

fn read_or_record(name: &str, format: impl Display, record: impl FnOnce() -> String) -> (PathBuf, String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("golden/{name}-{format}.txt"));
    if !path.exists() && std::env::var("SKEIN_GOLDEN").is_ok_and(|it| it == "record") {
        std::fs::write(&path, record()).expect("a writable directory");
    }
    match std::fs::read_to_string(&path) {
        Ok(text) => (path, text),
        Err(error) => panic!("{}: {error}; for a new format, set SKEIN_GOLDEN=record", path.display()),
    }
}

fn compare(path: &Path, golden: &str, found: &str) {
    let only_in = |sign: char, one: &str, other: &str| -> String {
        let other = BTreeSet::from_iter(other.lines());
        one.lines().filter(|line| !other.contains(line)).map(|line| format!("{sign} {line}\n")).collect()
    };
    assert!(
        golden == found,
        "the encoding differs from {}:\n{}{}A changed encoding needs a new format number and a version \
         gate; see docs/internals/upgrades.md. If you have only renamed something, edit the file.",
        path.display(),
        only_in('-', golden, found),
        only_in('+', found, golden),
    );
}
