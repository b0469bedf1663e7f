//! Dynamic shell completion. The script from `skein completions` calls this binary at each Tab, so
//! it can offer the host IDs and the tables of the running cell.

use crate::args::Cli;
use clap::{Command, CommandFactory as _};
use clap_complete::env::{Bash, EnvCompleter, Fish, Zsh};
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate};
use http::Method;
use serde_json::Value;
use skein_cli::args::{CompletionsArgs, Shell};
use skein_cli::client::{Call, Connection};
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use std::time::Duration;

/// The variable by which the script asks for completions.
const VARIABLE: &str = "SKEIN_COMPLETE";
/// If the cell takes longer to respond, no completions are offered, so that the shell does not
/// hang.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Bash splits words at `:` and `=`, so a URL would count as several arguments.
const BASH_END: &str = r#"_skein() {
    local word glue= whole=()
    for word in "${COMP_WORDS[@]:0:COMP_CWORD}"; do
        if [[ $glue || ($word == : && ${whole[-1]} != --*) ]]; then
            whole[-1]+=$word
        elif [[ $word != = ]]; then
            whole+=("$word")
        fi
        [[ $word == : ]] && glue=1 || glue=
    done
    local COMP_WORDS=("${whole[@]}" "$2") COMP_CWORD=${#whole[@]}
    _clap_complete_skein "$@"
}
complete -o nospace -o bashdefault -F _skein skein"#;
/// When the script is installed by a package, zsh loads it at the first Tab and expects it to
/// perform that completion.
const ZSH_END: &str = r#"[[ $funcstack[1] != _skein ]] || _clap_dynamic_completer_skein "$@""#;

/// If a shell asks for completions, prints them and exits.
pub fn answer_shell() {
    CompleteEnv::with_factory(|| with_candidates(Cli::command())).var(VARIABLE).complete();
}

/// Runs `skein completions`.
pub fn run(args: &CompletionsArgs) -> Result<Exit, CliError> {
    let shell: &dyn EnvCompleter = match args.shell {
        Shell::Bash => &Bash,
        Shell::Zsh => &Zsh,
        Shell::Fish => &Fish,
    };
    let mut script = Vec::new();
    shell
        .write_registration(VARIABLE, "skein", "skein", "skein", &mut script)
        .map_err(|e| CliError::new(Exit::Failed, "cannot write the script").because_of(&e))?;
    output::out(String::from_utf8_lossy(&script).trim_end());
    match args.shell {
        Shell::Bash => output::out(BASH_END),
        Shell::Zsh => output::out(ZSH_END),
        Shell::Fish => {}
    }
    Ok(Exit::Done)
}

/// Adds the cell's hosts and tables to all arguments that name an existing one.
fn with_candidates(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let has_row_port = command.get_arguments().any(|arg| arg.get_id() == "url");
    let command = command.mut_args(|arg| match (name.as_str(), arg.get_id().as_str()) {
        ("init" | "serve" | "create", _) => arg,
        (_, "host" | "hosts" | "spread") => arg.add(ArgValueCandidates::new(hosts)),
        (_, "table") if has_row_port => arg.add(ArgValueCandidates::new(tables_at_row_port)),
        (_, "table") => arg.add(ArgValueCandidates::new(tables_at_admin_port)),
        _ => arg,
    });
    command.mut_subcommands(with_candidates)
}

fn hosts() -> Vec<CompletionCandidate> {
    let status = ask_admin_port("/admin/status").unwrap_or_default();
    let status: Value = serde_json::from_slice(&status).unwrap_or_default();
    let candidate = |peer: &Value| {
        let health = peer["health"].as_str().map(|health| health.to_owned().into());
        Some(CompletionCandidate::new(peer["host"].as_str()?).help(health))
    };
    status["peers"].as_array().into_iter().flatten().filter_map(candidate).collect()
}

fn tables_at_admin_port() -> Vec<CompletionCandidate> {
    let text = ask_admin_port("/admin/schema").unwrap_or_default();
    let Ok(schema) = skein_model::Schema::parse(&String::from_utf8_lossy(&text)) else { return Vec::new() };
    schema.tables().map(|(name, _)| CompletionCandidate::new(name)).collect()
}

fn tables_at_row_port() -> Vec<CompletionCandidate> {
    let topology = ask(&url(&["--url"], "SKEIN_URL", "127.0.0.1:7070"), "/flock").unwrap_or_default();
    let topology: Value = serde_json::from_slice(&topology).unwrap_or_default();
    topology["tables"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, _)| CompletionCandidate::new(name))
        .collect()
}

fn ask_admin_port(path: &str) -> Option<bytes::Bytes> {
    ask(&url(&["--admin-url", "--url"], "SKEIN_ADMIN_URL", "127.0.0.1:9990"), path)
}

/// The server that the command would use: that of the line being completed, or of the environment.
fn url(flags: &[&str], variable: &str, default: &str) -> String {
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let given = flags.iter().find_map(|flag| value_after(&words, flag));
    given.or_else(|| std::env::var(variable).ok()).unwrap_or_else(|| default.to_owned())
}

/// The value of a flag, after a space or `=`.
fn value_after(words: &[String], flag: &str) -> Option<String> {
    let line = words.join(" ");
    let (_, rest) = line.split_once(&format!(" {flag}"))?;
    Some(rest.strip_prefix([' ', '='])?.split(' ').next()?.to_owned())
}

/// The body of a successful GET.
fn ask(url: &str, path: &str) -> Option<bytes::Bytes> {
    let mut connection = Connection::new(url.parse().ok()?);
    let runtime = crate::small_runtime().ok()?;
    let call =
        async { tokio::time::timeout(ANSWER_WITHIN, connection.call(Call::new(Method::GET, path))).await };
    let answer = runtime.block_on(call);
    // A DNS lookup may still be running.
    runtime.shutdown_background();
    answer.ok()?.ok().filter(|answer| answer.status.is_success()).map(|answer| answer.body)
}
