//! Checks project conventions that the compiler does not enforce. `CONTRIBUTING.md` describes them.

use skein_testkit::{crate_dirs, repository};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The layers of each crate, from the bottom up. A file may import from its own layer and from
/// lower layers. Unlisted modules belong to the bottom layer.
const FLOORS: &[(&str, &[&str])] = &[
    ("core/raft", &["core", "shell", "group"]),
    ("core/cohort", &["rules", "replica", "leader", "cohort"]),
    (
        "core/catalog",
        &[
            "geo",
            "backups",
            "state",
            "policy",
            "command",
            "content",
            "supervisor",
            "file",
            "link",
            "machine",
            "known",
            "errors",
            "recovery",
            "handle",
        ],
    ),
    ("core/cell", &["rules", "peer", "tasks", "cell"]),
    ("features/apps", &["rules", "workers", "runtime", "machine", "api"]),
    ("features/etcd", &["rules", "runtime", "api", "fuzzing"]),
    ("features/geo", &["rules", "runtime", "api"]),
    ("features/values", &["handle", "large", "indexes", "api"]),
    ("interfaces/server", &["http", "connection", "state", "handlers", "dispatch", "server"]),
];

/// The maximum line width for prose. Tables, links and diagrams may be wider.
const COLUMNS_MAX: usize = 100;

/// All files with this extension below a directory, except build output and downloads.
pub fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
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

/// A file's lines, excluding comments and test-only top-level items.
fn code(text: &str) -> impl Iterator<Item = &str> {
    let mut in_test_item = false;
    text.lines().filter(move |line| {
        let is_for_tests = in_test_item || *line == "#[cfg(test)]";
        in_test_item = is_for_tests && (line.starts_with([' ', '/']) || !line.ends_with(['}', ';']));
        !is_for_tests && !line.trim_start().starts_with("//")
    })
}

/// The top-level modules that a file refers to through `crate::a::b`, `crate::{a, c::d}`, or a
/// chain of `super::` that reaches the crate root. `depth` is the number of modules between the
/// root and the file's items.
fn named_modules(text: &str, depth: usize) -> BTreeSet<String> {
    let code: Vec<&str> = code(text).collect();
    let code = code.join(" ").replace(&"super::".repeat(depth), "crate::");
    let first_word =
        |path: &str| path.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    let mut named = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        named.insert(first_word(path));
        let mut braces = 0;
        for (at, c) in path.char_indices() {
            braces += i32::from(c == '{') - i32::from(c == '}');
            match (braces, c) {
                (0, _) => break,
                (1, '{' | ',') => _ = named.insert(first_word(&path[at + 1..])),
                _ => {}
            }
        }
    }
    named.remove("");
    named
}

#[test]
fn imports_are_found_in_groups_through_super_and_after_items_for_tests() {
    let text = "use crate::a::x;\nuse crate::{\n    b::{y, z},\n    c,\n};\nuse super::near;\n\
        #[cfg(test)]\nfn helper() {\n    crate::hidden();\n}\n#[cfg(test)]\nmod tests;\n\
        // crate::comment\nuse super::super::d;\n";
    assert_eq!(Vec::from_iter(named_modules(text, 2)), ["a", "b", "c", "d"]);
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
            // These modules may import from the whole crate.
            if ["lib", "fuzzing", "fixtures"].contains(&module) || inside.to_string_lossy().contains("tests")
            {
                continue;
            }
            let depth = inside.components().count() - usize::from(inside.ends_with("mod.rs"));
            for used in named_modules(&std::fs::read_to_string(&file).unwrap(), depth) {
                if floor(module) < floor(&used) {
                    wrong.push(format!("{}: {module} uses {used}, which is above it", file.display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn no_crate_depends_on_a_higher_layer() {
    let layers = ["core", "interfaces", "features"];
    let layer = |folder: &Path| layers.iter().position(|it| folder.parent().unwrap().ends_with(it));
    for (folder, own) in crate_dirs().iter().filter_map(|folder| Some((folder, layer(folder)?))) {
        let manifest = std::fs::read_to_string(folder.join("Cargo.toml")).unwrap();
        let needs = &toml::from_str::<serde_json::Value>(&manifest).unwrap()["dependencies"];
        for other in crate_dirs().iter().filter(|other| layer(other).is_none_or(|it| own < it)) {
            let name = format!("skein-{}", other.file_name().unwrap().display());
            assert!(needs.get(&name).is_none(), "{} depends on {name}", folder.display());
        }
    }
}

#[test]
fn prose_is_not_wider_than_a_page() {
    let root = repository();
    let mut wrong = Vec::new();
    let mut check = |file: &Path, at: usize, line: &str| {
        // Links and paths cannot be wrapped.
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

#[test]
fn a_crate_has_at_most_one_integration_test_binary() {
    for folder in crate_dirs() {
        let tests = folder.join("tests");
        let entries = std::fs::read_dir(&tests).into_iter().flatten().map(|entry| entry.unwrap().path());
        let is_binary = |it: &PathBuf| it.extension() == Some("rs".as_ref()) || it.join("main.rs").exists();
        let binaries: Vec<PathBuf> = entries.filter(is_binary).collect();
        assert!(binaries.len() <= 1, "each of these is compiled and linked separately: {binaries:#?}");
    }
}

#[test]
fn the_release_profile_optimises_all_but_ten_libraries() {
    let manifest = std::fs::read_to_string(repository().join("Cargo.toml")).unwrap();
    let release = &toml::from_str::<serde_json::Value>(&manifest).unwrap()["profile"]["release"];
    assert!(release["opt-level"].is_null(), "Cargo's default is level 3");
    let overrides = Vec::from_iter(release["package"].as_object().unwrap().keys());
    assert!(overrides.len() <= 10, "{overrides:?}");
    assert!(!overrides.iter().any(|name| name.starts_with("skein") || *name == "*"), "{overrides:?}");
}

#[test]
fn the_simulator_does_not_ask_which_bug_is_planted() {
    for file in files(&repository().join("crates/testing/sim/src"), "rs") {
        let text = std::fs::read_to_string(&file).unwrap();
        assert!(!text.contains("planted::is"), "{}: a blind search must not know", file.display());
    }
}

#[test]
fn each_alert_has_a_test_that_raises_it_and_one_that_clears_it() {
    let sources = files(&repository().join("crates"), "rs").into_iter();
    let text: String = sources.map(|file| std::fs::read_to_string(file).unwrap()).collect();
    for helper in ["raises(", "clears("] {
        let calls: String = text.lines().filter(|line| line.contains(helper)).collect();
        for name in skein_api::alerts::AlertKind::ALL.map(|kind| format!("{:?}", kind.name())) {
            assert!(calls.contains(&name), "no test calls {helper}{name})");
        }
    }
}
