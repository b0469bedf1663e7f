//! Checks the conventions in `docs/COMMAND-LINE.md` for every command.

use super::{COLUMNS_MAX, COMMAND_HEADINGS, FLAG_HEADINGS, command};
use clap::Command;
use skein_cli::args::parse_time;
use std::time::UNIX_EPOCH;

/// The height of one screen.
const LINES_MAX: usize = 40;

/// All visible commands at every level, laid out independently of the terminal's width.
fn all_commands() -> Vec<Command> {
    let mut root = command().term_width(COLUMNS_MAX);
    root.build();
    let (mut pending, mut all) = (vec![root], Vec::new());
    while let Some(next) = pending.pop() {
        pending.extend(
            next.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help").cloned(),
        );
        all.push(next);
    }
    assert!(all.len() > 70);
    all
}

#[test]
fn every_command_is_under_exactly_one_heading() {
    let root = command();
    let mut visible: Vec<&str> =
        root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name).collect();
    let mut listed: Vec<&str> = COMMAND_HEADINGS.iter().flat_map(|(_, names)| names.split(' ')).collect();
    visible.sort_unstable();
    listed.sort_unstable();
    assert_eq!(listed, visible);
}

#[test]
fn every_listed_flag_exists_and_every_flag_of_serve_has_a_heading() {
    let root = command();
    for &(owner, _, common, advanced) in FLAG_HEADINGS {
        for flag in common.split_whitespace().chain(advanced.split_whitespace()) {
            let mut args = root.find_subcommand(owner).unwrap().get_arguments();
            assert!(args.any(|arg| arg.get_long() == Some(flag)), "{owner} --{flag}");
        }
    }
    for arg in root.find_subcommand("serve").unwrap().get_arguments() {
        assert!(
            arg.is_positional() || arg.is_hide_set() || arg.get_help_heading().is_some(),
            "{}",
            arg.get_id()
        );
    }
}

#[test]
fn short_help_fits_on_one_screen_and_all_help_is_wrapped() {
    for mut command in all_commands() {
        let (short, long) = (command.render_help().to_string(), command.render_long_help().to_string());
        assert!(short.lines().count() <= LINES_MAX, "{short}");
        for line in short.lines().chain(long.lines()) {
            assert!(line.trim_end().chars().count() <= COLUMNS_MAX, "{}: {line}", command.get_name());
        }
    }
}

#[test]
fn at_is_always_a_timestamp_and_the_server_is_always_url() {
    for command in all_commands() {
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            assert_ne!(arg.get_long(), Some("admin-url"), "{}", command.get_name());
            if arg.get_long() == Some("at") {
                assert_eq!(arg.get_value_names().unwrap()[0].as_str(), "TIMESTAMP", "{}", command.get_name());
            }
        }
    }
}

#[test]
fn no_command_or_flag_has_a_hidden_alias() {
    for command in all_commands() {
        assert_eq!(command.get_aliases().count(), 0, "{}", command.get_name());
        for arg in command.get_arguments() {
            assert_eq!(arg.get_aliases().unwrap_or_default(), [""; 0], "{}", command.get_name());
        }
    }
}

#[test]
fn a_timestamp_can_be_relative() {
    let expected = || UNIX_EPOCH.elapsed().unwrap().as_micros() - 300_000_000;
    let (earliest, parsed, latest) = (expected(), parse_time("5m ago").unwrap(), expected());
    assert!((earliest..=latest).contains(&u128::from(parsed.0)));
    for text in ["ago", "5m", "5 ago", "-5m ago", "9999w ago"] {
        assert!(parse_time(text).is_err(), "{text}");
    }
}

/// clap waives `requires` if the required flag conflicts with a flag that is present. The dependent
/// flag would then be ignored, so it must have the same conflicts.
#[test]
fn a_flag_conflicts_with_whatever_its_required_flag_conflicts_with() {
    use clap::error::{ContextKind, ContextValue};
    let (mut commands, mut faults, mut checked) =
        (vec![<crate::args::Cli as clap::CommandFactory>::command()], Vec::new(), 0);
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().cloned());
        let any_text = |arg: clap::Arg| match arg.get_action().takes_values() {
            true => arg.value_parser(clap::value_parser!(String)),
            false => arg,
        };
        let mut command = command.mut_args(any_text);
        command.build();
        let missing = |flags: &[&str]| {
            let error = command.clone().try_get_matches_from(["skein"].iter().chain(flags)).err();
            match error.as_ref().and_then(|it| it.get(ContextKind::InvalidArg)) {
                Some(ContextValue::Strings(missing)) => missing.clone(),
                _ => Vec::new(),
            }
        };
        let excludes = |a: &clap::Arg, b: &clap::Arg| command.get_arg_conflicts_with(a).contains(&b);
        let conflict = |a, b| excludes(a, b) || excludes(b, a);
        for (flag, name) in command.get_arguments().filter_map(|it| Some((it, it.get_long()?))) {
            let (always, mut missing) = (
                missing(&[]),
                missing(&[&format!("--{name}{}", if flag.get_action().takes_values() { "=1" } else { "" })]),
            );
            missing.retain(|it| !always.contains(it));
            let is_required = |it: &&clap::Arg| {
                !it.is_positional() && !it.is_required_set() && missing.contains(&it.to_string())
            };
            for required in command.get_arguments().filter(is_required) {
                checked += 1;
                let waivers = command
                    .get_arguments()
                    .filter(|it| *it != flag && conflict(required, it) && !conflict(flag, it));
                faults.extend(waivers.map(|other| format!("{} {flag} {other}", command.get_name())));
            }
        }
    }
    assert!(0 < checked && faults.is_empty(), "{faults:#?}");
}
