//! Checks that the data of every release stays readable, and that the documented format numbers
//! match the code.

use crate::support::{next_release, said, skein, without_settings};
use skein_testkit::{has_programs, repository};
use std::process::Command;

fn check_golden_data(binary: &Command) {
    if has_programs(&["python3"]) {
        let mut script =
            without_settings(Command::new(repository().join("crates/skein/tests/golden/run.py")));
        script.envs(binary.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let output = script.arg("check").arg(binary.get_program()).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
    }
}

#[test]
fn the_golden_directories_open_and_the_golden_backups_restore() {
    check_golden_data(&skein());
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn the_next_release_reads_the_golden_data() {
    check_golden_data(&next_release());
}

#[test]
fn the_documentation_lists_every_format_number() {
    let page = std::fs::read_to_string(repository().join("docs/format/index.md")).unwrap();
    let rows = page.lines().map(|line| Vec::from_iter(line.split('|').map(|it| it.trim().trim_matches('`'))));
    let mut documented = Vec::from_iter(rows.filter_map(|row| match row[..] {
        ["", _, number, constant, file, ""] if file.ends_with(".rs") => {
            Some(format!("{file} {constant} {number}"))
        }
        _ => None,
    }));
    let (root, mut found) = (repository().join("crates"), Vec::new());
    for file in crate::tidy::files(&root, "rs") {
        let text = std::fs::read_to_string(&file).unwrap().replace("=\n", "=");
        let file = file.strip_prefix(&root).unwrap().display();
        found
            .extend(text.lines().filter_map(format_constant).map(|(name, it)| format!("{file} {name} {it}")));
    }
    documented.sort();
    found.sort();
    assert!(30 < found.len());
    assert_eq!(documented, found);
}

/// Parses the declaration of a format number or of a kind of small file.
fn format_constant(line: &str) -> Option<(&str, u32)> {
    let (before, declaration) = line.split_once("const ")?;
    let (name, rest) = declaration.split_once(':').filter(|_| !before.starts_with(' '))?;
    let number = match name.ends_with("FORMAT") || name.ends_with("VERSION") {
        true => rest.split_once("= ")?.1.strip_suffix(';')?,
        false => rest.split_once("format: ")?.1.split(',').next()?,
    };
    Some((name, number.parse().ok()?))
}
