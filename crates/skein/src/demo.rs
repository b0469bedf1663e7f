//! `skein demo`: runs a multi-process cell with sample data, a workload, and interactive fault
//! injection.
//!
//! [`processes`] runs the peers, [`directory`] removes their files, and [`load`] populates the cell
//! and generates traffic. [`terminal`] and [`site`] accept commands from the keyboard and the web
//! page, and [`actions`] executes them. [`site`] also forwards the page's requests to a live peer.
//! [`samples`] adds content for the rest of the console.

mod actions;
pub mod directory;
mod load;
mod processes;
mod samples;
mod site;
mod terminal;

use actions::Action;
use directory::DemoDir;
use futures_util::FutureExt;
use load::Visitors;
use processes::Processes;
use serde_json::json;
use skein_cli::args::{DEMO_PORT, DemoArgs};
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use skein_cli::signals::Stops;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

/// The timeout for each startup step. Startup takes a second or two on an idle machine.
const START_WITHIN: Duration = Duration::from_secs(60);
/// The polling interval.
const POLL: Duration = Duration::from_millis(25);

/// A running demo.
struct Demo {
    addr: SocketAddr,
    processes: Arc<Processes>,
    visitors: Arc<Visitors>,
    /// Held during an action, so that actions run one at a time.
    turn: tokio::sync::Mutex<()>,
    /// Whether standard output is reserved for JSON.
    is_json: bool,
}

/// Runs `skein demo` until Ctrl-C, `q` or SIGTERM.
pub async fn run(args: DemoArgs) -> Result<Exit, CliError> {
    let mut stops = Stops::listen();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await.map_err(|e| {
        cannot_start(format!("cannot listen on port {}", args.port))
            .because_of(&e)
            .next("stop the other demo, or choose another port: --port 7091, or --port 0 for any free port")
    })?;
    let dir = match &args.keep {
        Some(path) => DemoDir::kept(path)?,
        None => DemoDir::temporary().map_err(|e| {
            cannot_start("cannot create a temporary directory")
                .because_of(&e)
                .next("set TMPDIR, or use --keep DIR")
        })?,
    };
    // Only one demo can listen on the default port, so demos never compete for the peers' ports.
    let processes = Arc::new(Processes::new(dir, args.peers, args.port == DEMO_PORT));
    let outcome = tokio::select! {
        outcome = show(&args, listener, processes.clone()) => outcome,
        _ = stops.next() => Ok(()),
    };
    processes.end();
    outcome.map(|()| Exit::Done)
}

fn cannot_start(why: impl std::fmt::Display) -> CliError {
    CliError::new(Exit::Failed, "cannot start the demo").because(why)
}

/// Starts the cell, and handles keystrokes until one ends the demo.
async fn show(args: &DemoArgs, listener: TcpListener, processes: Arc<Processes>) -> Result<(), CliError> {
    let addr = listener.local_addr().map_err(cannot_start)?;
    processes.start_all().await.map_err(cannot_start)?;
    actions::first_atlas(&processes).await.map_err(cannot_start)?;
    let visitors = Visitors::start(&processes, args.rate).await.map_err(cannot_start)?;
    let peer = processes.serving().ok_or_else(|| cannot_start(actions::NONE_RUNS))?.addrs;
    let (app, group) = tokio::join!(samples::add_index_and_app(peer), samples::add_group(&processes, peer));
    let demo = Arc::new(Demo { addr, processes, visitors, turn: Default::default(), is_json: args.json });
    tokio::spawn(site::serve(listener, demo.clone()).boxed());
    let mut keys = terminal::Keys::listen();
    // The demo is useful without its samples, for example on a system that cannot run apps.
    if let Err(why) = app {
        demo.say(&format!("cannot set up the sample index and app: {why}"));
    }
    demo.say(&match group {
        Ok(admin) => format!("a second cell replicates two tables; its console is at http://{admin}/"),
        Err(why) => format!("cannot set up the sample replication group: {why}"),
    });
    demo.say(&demo.welcome(args));
    if args.json {
        output::out(demo.describe());
    }
    let mut tick = tokio::time::interval(4 * POLL);
    loop {
        tokio::select! {
            _ = tick.tick() => demo.processes.check().iter().for_each(|news| demo.say(news)),
            key = keys.next() => match Action::ALL.into_iter().find(|action| action.key() == key) {
                Some(action) => drop(tokio::spawn(demo.clone().act(action, None).boxed())),
                None if key == 'q' => return Ok(()),
                None if key.is_ascii_graphic() => demo.say(KEYS),
                None => {}
            },
        }
    }
}

const KEYS: &str = "keys: k kill  f freeze  r restart  a add a peer  s spread  z look back  Ctrl-C quit";

impl Demo {
    fn say(&self, text: &str) {
        if self.is_json { output::err(text) } else { output::out(text) }
    }

    fn welcome(&self, args: &DemoArgs) -> String {
        let peers = self.processes.list();
        let end = if args.keep.is_some() { "is kept on exit" } else { "is deleted on exit" };
        let flags = match peers.first().map(|peer| peer.addrs) {
            Some(addrs) if (addrs.rows.port(), addrs.admin.port()) != (7070, 9990) => {
                format!("export SKEIN_URL=http://{}; ", self.addr)
            }
            _ => String::new(),
        };
        format!(
            "{} peers, 7,884 airports, {} requests per second; all data is in {} and {end}\nopen \
             http://{}/\nor try in another terminal: {flags}skein status; skein get airports OSL; \
             skein watch visits\n{KEYS}",
            peers.len(),
            args.rate,
            self.processes.path().display(),
            self.addr,
        )
    }

    /// The JSON document returned by `--json` and `GET /demo`.
    fn describe(&self) -> serde_json::Value {
        let peers = self.processes.list().into_iter().map(|peer| {
            json!({
                "host": peer.host.to_string(),
                "state": peer.state().name(),
                "pid": peer.pid.map(|pid| pid.as_raw_nonzero().get()),
                "url": format!("http://{}", peer.addrs.rows),
                "adminUrl": format!("http://{}", peer.addrs.admin),
            })
        });
        let action = |it: Action| json!({ "action": it.name(), "key": it.key(), "label": it.label() });
        json!({
            "url": format!("http://{}/", self.addr),
            "directory": self.processes.path().to_string_lossy(),
            "serving": self.processes.serving().map(|peer| peer.host.to_string()),
            "peers": peers.collect::<Vec<_>>(),
            "load": self.visitors.describe(),
            "actions": Action::ALL.map(action),
        })
    }
}

/// Retries a startup step until it succeeds. On timeout, returns the last error.
async fn patiently<T, F: Future<Output = Result<T, String>>>(
    mut step: impl FnMut() -> F,
) -> Result<T, String> {
    let began = tokio::time::Instant::now();
    loop {
        match step().await {
            Err(_) if began.elapsed() < START_WITHIN => tokio::time::sleep(2 * POLL).await,
            outcome => return outcome,
        }
    }
}

/// Builds a command that runs this binary without the user's settings. The child runs in its own
/// process group, so that Ctrl-C is delivered only to the demo.
fn this_binary() -> std::io::Result<std::process::Command> {
    use std::os::unix::process::CommandExt as _;
    let mut command = std::process::Command::new(std::env::current_exe()?);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"SKEIN_")) {
        command.env_remove(name);
    }
    command.env_remove(crate::supervisor::NOTIFY_SOCKET).process_group(0);
    Ok(command)
}
