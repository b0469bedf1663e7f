//! `skein console`: opens a peer's web console in a browser.
//!
//! The token is passed in the URL fragment, which browsers never send to a server. All local users
//! can read the browser's command line, so the browser is given a private file that redirects to
//! the URL.

use crate::admin::{connection, parse, unreachable};
use crate::args::ConsoleArgs;
use crate::client::{Call, Connection};
use crate::error::{CliError, Exit};
use crate::output;
use crate::units::Span;
use crate::users::{self, TOKENS};
use http::{Method, StatusCode};
use skein_api::access::UserBody;
use skein_model::access::AccessToken;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const WHAT: &str = "cannot open the console";
const TOKEN_LASTS: Span = Span(Duration::from_secs(3600));
/// A browser that is still running after this long is assumed to have started successfully.
const START_WITHIN: Duration = Duration::from_secs(1);

/// Runs `skein console`.
pub async fn run(args: ConsoleArgs) -> Result<Exit, CliError> {
    // The admin port serves the console.
    let target = connection(&args.admin, WHAT)?.into_target().await;
    let mut target = target.map_err(|e| unreachable(&args.admin, WHAT, &e))?;
    let page = format!("{target}/console/");
    target.token = None;
    let response = Connection::new(target).call(Call::new(Method::GET, "/admin/atlas")).await;
    let response = response.map_err(|e| unreachable(&args.admin, WHAT, &e))?;
    let (address, how) = match response.status {
        StatusCode::UNAUTHORIZED => match user_of(&args).await? {
            Some(user) => {
                let token = users::new_token(&args.admin, WHAT, user.clone(), TOKEN_LASTS).await?;
                (format!("{page}#token={token}"), format!(", signed in as {user} for one hour"))
            }
            None => {
                output::err(
                    "creating a token requires the `access` permission, so the console will ask \
                    for your own token",
                );
                (page.clone(), String::new())
            }
        },
        status if status.is_client_error() => {
            return Err(CliError::new(Exit::Failed, WHAT).because(response.explanation()).next(
                "check that --url is the address of a Skein server; the admin port is 9990 by default",
            ));
        }
        _ => (page.clone(), String::new()),
    };
    if !args.print && open_browser(&address) {
        output::out(format_args!("opened {page} in your browser{how}"));
        if address != page {
            output::err("if the browser cannot read local files, run this command again with --print");
        }
    } else {
        // Print the instructions to standard error, so that scripts can read just the address from
        // standard output.
        output::err(format_args!("open this address in a browser{how}:"));
        output::out(address);
    }
    Ok(Exit::Done)
}

/// The user to sign in as, or `None` if the caller is not allowed to create tokens.
async fn user_of(args: &ConsoleArgs) -> Result<Option<String>, CliError> {
    if args.user.is_some() {
        return Ok(args.user.clone());
    }
    let response = connection(&args.admin, WHAT)?.call(Call::new(Method::GET, TOKENS)).await;
    let response = response.map_err(|e| unreachable(&args.admin, WHAT, &e))?;
    if response.problem_type().is_some_and(|kind| kind.ends_with(":forbidden")) {
        return Ok(None);
    }
    let failed = || CliError::new(Exit::Failed, WHAT);
    if !response.status.is_success() {
        return Err(failed().because(response.explanation()));
    }
    let users: Vec<UserBody> = parse(&response, WHAT)?;
    let own = std::env::var("SKEIN_TOKEN").ok();
    let own =
        own.and_then(|text| AccessToken::parse(text.trim().as_bytes()).ok()).map(|it| it.id.to_string());
    let owner = users.iter().find(|user| user.tokens.iter().any(|token| Some(&token.id) == own.as_ref()));
    match (owner, &users[..]) {
        (Some(user), _) | (None, [user]) => Ok(Some(user.user.clone())),
        (None, []) => Err(failed()
            .because("the cell has no users yet")
            .next("create a user with `skein user add NAME --grant all`")),
        (None, _) => {
            let names: Vec<&str> = users.iter().map(|user| user.user.as_str()).collect();
            let why = format!("the cell has several users: {}", names.join(", "));
            Err(failed().because(why).next("choose one with --user"))
        }
    }
}

/// Writes a redirect page that only this user can read, replacing the previous page.
fn write_redirect(address: &str) -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let dir = variable("XDG_RUNTIME_DIR").or_else(|| Some(variable("HOME")?.join(".cache")))?;
    let file = dir.join("skein-console.html");
    let address = address.replace('&', "&amp;").replace('"', "&quot;");
    let page = format!("<!doctype html>\n<meta http-equiv=\"refresh\" content=\"0;url={address}\">\n");
    std::fs::create_dir_all(&dir).ok()?;
    // Ignore errors here: if the old file cannot be removed, creating the new file fails below.
    let _ = std::fs::remove_file(&file);
    skein_files::create(&file, 0o600, page.as_bytes()).ok().map(|()| file)
}

/// Launches the user's browser. Returns `false` if no browser is available, for example over SSH.
fn open_browser(address: &str) -> bool {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let desktop = || set("DISPLAY").or_else(|| set("WAYLAND_DISPLAY")).map(|_| OsString::from("xdg-open"));
    let Some(program) = set("BROWSER").or_else(desktop) else { return false };
    let address = match address.contains('#').then(|| write_redirect(address)) {
        None => OsString::from(address),
        Some(Some(file)) => file.into(),
        Some(None) => return false,
    };
    let mut command = Command::new(program);
    command.arg(address).env_remove("SKEIN_TOKEN").process_group(0);
    let Ok(mut browser) = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    else {
        return false;
    };
    let began = Instant::now();
    while began.elapsed() < START_WITHIN {
        if let Ok(Some(status)) = browser.try_wait() {
            return status.success();
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    true
}
