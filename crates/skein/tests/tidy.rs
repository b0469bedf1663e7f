//! Rules of the house that a compiler does not check: `CONTRIBUTING.md` has them in words.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The folders of a crate from the ground up. A file imports from its own floor and from lower
/// ones. What lies beside them is on the ground.
const FLOORS: &[(&str, &[&str])] = &[
    ("raft", &["core", "shell", "group"]),
    ("cohort", &["rules", "replica", "leader", "cohort"]),
    ("cell", &["rules", "catalog", "peer", "tasks", "cell"]),
    ("apps", &["rules", "workers", "runtime"]),
    ("server", &["http", "connection", "state", "handlers", "dispatch", "server"]),
];

/// Widest line of prose. Tables, links and diagrams may be wider.
const COLUMNS_MAX: usize = 100;

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// All files below a folder with this extension, but for what was built or fetched.
fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            if !name.starts_with('.') && name != "target" && name != "node_modules" {
                found.extend(files(&path, extension));
            }
        } else if path.extension().is_some_and(|it| it == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The text before the tests at the end of a file, without comments.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().enumerate().take_while(|(_, line)| *line != "#[cfg(test)]");
    lines.filter(|(_, line)| !line.trim_start().starts_with("//")).map(|(at, line)| (at + 1, line))
}

/// The modules that a line of code names from the root of its crate: `crate::a::b` names `a`.
fn named(line: &str) -> impl Iterator<Item = &str> {
    line.split("crate::")
        .skip(1)
        .filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric() && c != '_').next())
}

#[test]
fn no_import_runs_upwards() {
    let mut wrong = Vec::new();
    for (name, floors) in FLOORS {
        let source = repository().join("crates").join(name).join("src");
        let floor = |module: &str| floors.iter().position(|it| *it == module).map_or(0, |at| at + 1);
        for file in files(&source, "rs") {
            let inside = file.strip_prefix(&source).unwrap();
            let module = inside.components().next().unwrap().as_os_str().to_string_lossy();
            let module = module.trim_end_matches(".rs");
            // These see the whole crate.
            if ["lib", "fuzzing"].contains(&module) || inside.to_string_lossy().contains("tests") {
                continue;
            }
            for (at, line) in code(&std::fs::read_to_string(&file).unwrap()) {
                let up = named(line).find(|it| floor(module) < floor(it));
                if let Some(up) = up {
                    wrong.push(format!("{}:{at}: {module} uses {up}, which is above it", file.display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_type_has_one_meaning_in_its_crate() {
    let mut wrong = Vec::new();
    for folder in std::fs::read_dir(repository().join("crates")).unwrap() {
        let source = folder.unwrap().path().join("src");
        let mut types: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for file in files(&source, "rs").iter().filter(|file| !file.to_string_lossy().contains("tests")) {
            for (at, line) in code(&std::fs::read_to_string(file).unwrap()) {
                let mut words = line.split_whitespace().skip_while(|word| word.starts_with("pub"));
                // Traits' types are indented.
                if line.starts_with(' ')
                    || !matches!(words.next(), Some("struct" | "enum" | "trait" | "type"))
                {
                    continue;
                }
                let name = words.next().unwrap().split(|c: char| !c.is_alphanumeric()).next().unwrap();
                types.entry(name.to_owned()).or_default().push(format!("{}:{at}", file.display()));
            }
        }
        wrong.extend(types.into_iter().filter(|(_, places)| 1 < places.len()));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn prose_is_not_wider_than_a_page() {
    let root = repository();
    let mut wrong = Vec::new();
    let mut check = |file: &Path, at: usize, line: &str| {
        // A link or a path cannot be broken.
        let has_long_word = line.split_whitespace().any(|word| 70 <= word.chars().count());
        if COLUMNS_MAX < line.chars().count() && !has_long_word {
            wrong.push(format!("{}:{}: {} columns", file.display(), at + 1, line.chars().count()));
        }
    };
    for file in files(&root, "rs") {
        let mut in_diagram = false;
        for (at, line) in std::fs::read_to_string(&file).unwrap().lines().enumerate() {
            let Some(comment) = line.trim_start().strip_prefix("//") else { continue };
            let comment = comment.trim_start_matches(['/', '!']).trim_start();
            in_diagram ^= comment.starts_with("```");
            if !in_diagram && !comment.starts_with('|') {
                check(&file, at, line);
            }
        }
    }
    for file in files(&root, "md") {
        let mut in_code = false;
        for (at, line) in std::fs::read_to_string(&file).unwrap().lines().enumerate() {
            in_code ^= line.trim_start().starts_with("```");
            if !in_code && !line.trim_start().starts_with(['|', '!', '<']) {
                check(&file, at, line);
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
