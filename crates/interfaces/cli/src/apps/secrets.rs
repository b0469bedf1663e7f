//! `skein app secret`. A value is never an argument, so it stays out of the shell's history.

use super::{AppAdmin, call};
use crate::args::SecretVerb;
use crate::client::path_segment;
use crate::error::{CliError, Exit};
use crate::output;
use http::Method;
use skein_api::apps::AppInfo;
use skein_model::apps::Secret;
use std::io::{self, IsTerminal, Read};

pub(super) async fn run(admin: &mut AppAdmin, verb: &SecretVerb) -> Result<Exit, CliError> {
    let path = |name| format!("/secrets?name={}", path_segment(name));
    match verb {
        SecretVerb::Set { app, name, misplaced } => {
            let what = format!("cannot set a secret of app {app}");
            if !misplaced.is_empty() {
                return Err(CliError::new(Exit::Usage, what)
                    .because("the value is read from standard input, because other users can see arguments")
                    .next("redirect a file with <, or use a pipe"));
            }
            admin.request(&what, call(Method::PUT, app, &path(name)).body(read_value(&what)?)).await?;
            output::out(format_args!("{app}: secret {name} set"));
        }
        SecretVerb::Remove { app, name } => {
            let what = format!("cannot remove a secret of app {app}");
            admin.request(&what, call(Method::DELETE, app, &path(name))).await?;
            output::out(format_args!("{app}: secret {name} removed"));
        }
        SecretVerb::List { app, json } => {
            let what = format!("cannot list the secrets of app {app}");
            let info: AppInfo = admin.ask(&what, call(Method::GET, app, "")).await?;
            match json {
                true => output::out(serde_json::json!(info.secrets)),
                false if info.secrets.is_empty() => output::out(format_args!("{app} has no secrets")),
                false => info.secrets.keys().for_each(output::out),
            }
            warn_of_missing_values(&info);
        }
    }
    Ok(Exit::Done)
}

fn read_value(what: &str) -> Result<Vec<u8>, CliError> {
    if io::stdin().is_terminal() {
        return Err(CliError::new(Exit::Usage, what)
            .because("the value is read from standard input, and a terminal would display it")
            .next("redirect a file with <, or use a pipe"));
    }
    let mut value = Vec::new();
    let read = io::stdin().take(2 * Secret::BYTES_MAX as u64).read_to_end(&mut value);
    read.map_err(|e| CliError::new(Exit::Failed, what).because_of(&e))?;
    Ok(value.strip_suffix(b"\r\n").or(value.strip_suffix(b"\n")).unwrap_or(&value).to_vec())
}

pub(super) fn warn_of_missing_values(AppInfo { name: app, secrets, .. }: &AppInfo) {
    for (name, _) in secrets.iter().filter(|(_, has_value)| !**has_value) {
        output::err(format_args!(
            "warning: secret {name} has had no value since the restore; run `skein app secret set {app} {name}`"
        ));
    }
}
