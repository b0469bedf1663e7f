//! The command line. Every setting is an `Option`, so that [`crate::config`] can tell a flag that
//! was not given from a default.

use crate::serve_args;
use crate::serve_args::{InitArgs, ServeArgs};
use clap::{Args, Parser, Subcommand};
use skein_cli::args::{
    AtlasArgs, AuditArgs, CertArgs, CompletionsArgs, ConsoleArgs, DeleteArgs, DemoArgs, DrainArgs,
    ExportArgs, ForgetArgs, GetArgs, HistoryArgs, ImportArgs, ManArgs, PutArgs, RecoverArgs, RejoinArgs,
    StatusArgs, TableArgs, TicketsArgs, UserArgs, WatchArgs, atlas, bulk, peers, rows, security, table,
    tools,
};
use skein_cli::error::EXIT_CODES;
use std::ffi::OsString;
use std::path::PathBuf;

/// A distributed, transactional key-value database with an HTTP API
#[derive(Debug, Parser)]
#[command(name = "skein", version = crate::VERSION, propagate_version = true, after_help = EXIT_CODES, arg_required_else_help = true)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a local demo cell (cluster) with sample data, load and the web console
    #[command(after_help = tools::DEMO_HELP)]
    Demo(DemoArgs),
    /// Create the directory of a demo, and remove it when standard input ends
    #[command(hide = true)]
    DemoSweeper,
    /// Initialise a data directory with a host ID and a cell ID
    #[command(
        after_help = "Example:\n  skein init --host 0xF47F4AA7602F3857 --cell 0x3B69376FF6CE2141 ./data"
    )]
    Init(InitArgs),
    /// Run a server until it receives SIGTERM or SIGINT
    #[command(after_help = serve_args::SERVE_HELP)]
    Serve(Box<ServeArgs>),
    /// Open the web console of a cell in a browser
    #[command(after_help = tools::CONSOLE_HELP)]
    Console(ConsoleArgs),
    /// Print a row's current value, or its value at an earlier timestamp
    #[command(after_help = rows::GET_HELP)]
    Get(GetArgs),
    /// Write a row
    #[command(after_help = rows::PUT_HELP)]
    Put(PutArgs),
    /// Delete a row, keeping its history
    #[command(after_help = "Example:\n  skein delete airports OSL")]
    Delete(DeleteArgs),
    /// List the rows of a table, by key prefix or by index
    #[command(visible_alias = "query", after_help = rows::SCAN_HELP)]
    Scan(rows::ScanArgs),
    /// List the versions of a row and their authors, newest first
    #[command(after_help = "Example:\n  skein history airports OSL --limit 10")]
    History(HistoryArgs),
    /// Print changes to a table or a row as they happen
    #[command(after_help = rows::WATCH_HELP)]
    Watch(WatchArgs),
    /// Import JSON, CSV or Parquet into a table
    #[command(after_help = bulk::IMPORT_HELP)]
    Import(ImportArgs),
    /// Export a table as JSON Lines, CSV or Parquet
    #[command(after_help = bulk::EXPORT_HELP)]
    Export(ExportArgs),
    /// Report the health of a cell: its peers, cohorts, moves and catalog
    #[command(
        after_help = "Examples:\n  skein status --url http://127.0.0.1:9990\n  skein status --check >/dev/null || echo unhealthy"
    )]
    Status(StatusArgs),
    /// Show or change the atlas (shard map), which assigns rows to peers (nodes)
    #[command(after_help = atlas::ATLAS_HELP)]
    Atlas(AtlasArgs),
    /// Create, list, change, empty, drop and restore tables
    #[command(after_help = table::TABLE_HELP)]
    Table(TableArgs),
    /// Define tables and indexes in a file, and apply it
    #[command(after_help = skein_cli::schema::HELP)]
    Schema(skein_cli::schema::SchemaArgs),
    /// The commands provided by feature crates.
    #[command(flatten)]
    Feature(crate::features::FeatureCommand),
    /// List the background jobs of the peers, with their progress and last error
    #[command(after_help = "Examples:\n  skein job list\n  skein job list --host 0x2 --json")]
    Job(skein_cli::jobs::JobArgs),
    /// Transfer leadership away from the peer at --url, for example before a restart
    #[command(after_help = peers::DRAIN_HELP)]
    Drain(DrainArgs),
    /// Allow the drained peer at --url to become a leader again
    #[command(after_help = "Example:\n  skein rejoin --url http://db2:9990")]
    Rejoin(RejoinArgs),
    /// Mark a host's data as lost, so that it can return with an empty directory
    #[command(after_help = peers::FORGET_HELP)]
    Forget(ForgetArgs),
    /// Complete a rolling upgrade, after all peers have restarted with the new release
    #[command(
        after_help = "`skein status` shows the progress of an upgrade. To roll back before finalisation, \
        restart the peers with the old binary.\n\nExample:\n  skein upgrade finalize"
    )]
    Upgrade(skein_cli::upgrade::UpgradeArgs),
    /// Show the cell time, or accept a step of the wall clocks
    #[command(after_help = "Examples:\n  skein clock show\n  skein clock accept")]
    Clock(skein_cli::clock::ClockArgs),
    /// Make a cell available again after a majority of replicas is lost; may lose writes
    #[command(after_help = peers::RECOVER_HELP)]
    Recover(RecoverArgs),
    /// Create a CA, and the certificates that peers use for mutual TLS
    #[command(after_help = security::CERT_HELP)]
    Cert(CertArgs),
    /// Create tickets (credential files) that let hosts join a cell securely
    #[command(after_help = security::TICKETS_HELP)]
    Tickets(TicketsArgs),
    /// Manage users, tokens and permissions
    #[command(after_help = security::USER_HELP)]
    User(UserArgs),
    /// Show who changed the atlas, the schema, the users or the cell's membership
    #[command(
        after_help = "Example:\n  skein audit\n\nThe cell keeps the last 1,000 changes. The server logs contain more detail."
    )]
    Audit(AuditArgs),
    /// List, attach and drain the drives of the server at --url
    #[command(after_help = "Examples:\n  skein drive attach /mnt/c\n  skein drive drain /mnt/b --wait")]
    Drive(crate::drive::DriveArgs),
    /// Check the directory of a stopped server and report any damage
    #[command(
        after_help = "Example:\n  skein doctor ./data\n\nThe exit code is 0 if the directory is healthy, and 5 if it is damaged."
    )]
    Doctor(DoctorArgs),
    /// Query node attributes, such as free disk space, across all peers
    #[command(after_help = skein_cli::gossip::HELP)]
    #[command(name = "gossip")]
    Gossip(skein_cli::gossip::GossipArgs),
    /// Print a shell completion script
    #[command(after_help = tools::COMPLETIONS_HELP)]
    Completions(CompletionsArgs),
    /// Write the man pages to a directory
    #[command(after_help = "Example:\n  skein man ~/.local/share/man/man1 && man skein-atlas")]
    Man(ManArgs),
}

/// Arguments of `skein doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Directory to check
    pub dir: PathBuf,
    /// Print JSON, one line per part of the directory
    #[arg(long)]
    pub json: bool,
}

/// Translates TreodeDB's single-dash flags, such as `-init -httpAddr=:7070`.
pub fn modern_spelling(words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    const SPELLINGS: [(&str, &str); 13] = [
        ("-solo", "--solo"),
        ("-host", "--host"),
        ("-cell", "--cell"),
        ("-init", "--init"),
        ("-hail", "--hail"),
        ("-peerAddr", "--peer-addr"),
        ("-httpAddr", "--http-addr"),
        ("-shareHttpAddr", "--advertise-http-addr"),
        ("-admin.port", "--admin-addr"),
        ("-serve", "serve"),
        // `-port` is TreodeDB's peer port, whereas Skein's `--port` is the HTTP port.
        ("-port", "--peer-addr"),
        ("-com.twitter.finatra.config.port", "--http-addr"),
        ("-com.twitter.finatra.config.adminPort", "--admin-addr"),
    ];
    let mut words: Vec<OsString> = words
        .into_iter()
        .map(|word| {
            let Some(text) = word.to_str() else { return word };
            let (name, value) = text.split_once('=').map_or((text, None), |(n, v)| (n, Some(v)));
            match (SPELLINGS.iter().find(|(old, _)| *old == name), value) {
                (Some((_, new)), None) => (*new).into(),
                (Some((_, new)), Some(value)) => format!("{new}={value}").into(),
                (None, _) => word,
            }
        })
        .collect();
    // `-init -serve DIR` and `-init DIR` name the command anywhere among the flags. clap expects it
    // first.
    if words
        .get(1)
        .is_some_and(|first| first.to_str().is_some_and(|t| t.starts_with("--init") || t == "--solo"))
    {
        match words.iter().position(|word| word == "serve") {
            Some(at) => words[1..=at].rotate_right(1),
            None if words[1] == "--init" => words[1] = "init".into(),
            None => {}
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve_args::IdArgs;
    use clap::CommandFactory as _;
    use skein_cli::args::parse_time;
    use skein_model::{HostId, TableId, TxClock};

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(modern_spelling(line.split(' ').map(OsString::from)))
    }

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_that_prints_data_has_a_json_flag() {
        // These commands print only progress or a confirmation. The exceptions are `completions`
        // and `schema show`, which print a file, and `export`, which always prints JSON.
        const WITHOUT_DATA: &str = "app dev, app pause, app remove, app replay, app resume, \
            app secret remove, app secret set, \
            atlas apply, atlas cancel, atlas watch, cert ca, cert peer, clock accept, completions, console, \
            demo-sweeper, drain, drive attach, drive drain, drive recover, export, forget, group apply, \
            group failover, group remove, group switchover, man, rejoin, schema apply, schema show, serve, \
            tickets, upgrade finalize";
        fn collect(command: &clap::Command, path: &str, found: &mut Vec<String>) {
            if !command.has_subcommands() && command.get_arguments().all(|it| it.get_long() != Some("json")) {
                found.push(path.trim().to_owned());
            }
            for child in command.get_subcommands().filter(|it| it.get_name() != "help") {
                collect(child, &format!("{path} {}", child.get_name()), found);
            }
        }
        let (mut root, mut found) = (Cli::command(), Vec::new());
        // Propagates global flags to the subcommands.
        root.build();
        collect(&root, "", &mut found);
        found.sort();
        assert_eq!(found.join(", "), WITHOUT_DATA);
    }

    #[test]
    fn treodedb_flags_are_accepted() {
        let cli =
            parse("skein -init -serve -host 0xF47F4AA7602F3857 -cell 0x3B69376FF6CE2141 store.db").unwrap();
        let Command::Serve(serve) = cli.command else { panic!("not serve") };
        assert!(serve.init);
        assert_eq!(serve.ids.host, Some(HostId(0xF47F_4AA7_602F_3857)));
        assert_eq!(serve.dir, PathBuf::from("store.db"));

        let cli = parse("skein serve -solo -httpAddr=:7071 -admin.port :9991 store.db").unwrap();
        let Command::Serve(serve) = cli.command else { panic!("not serve") };
        assert_eq!(serve.settings.solo, Some(true));
        assert_eq!(serve.settings.http_addr.as_deref(), Some(":7071"));
        assert_eq!(serve.settings.admin_addr.as_deref(), Some(":9991"));

        let cli = parse("skein -init -serve -host 0x1 -cell 0x2 -hail 0xF=localhost:6278 store2.db").unwrap();
        let Command::Serve(serve) = cli.command else { panic!("not serve") };
        assert_eq!(serve.settings.hail, ["0xF=localhost:6278"]);

        let cli = parse(
            "skein -init -serve -com.twitter.finatra.config.port :7071 -com.twitter.finatra.config.adminPort :9991 -host 0x1 -cell 0x2 \
             -port 6279 -hail 0xF=localhost:6278 store2.db",
        );
        let Command::Serve(serve) = cli.unwrap().command else { panic!("not serve") };
        let settings = [serve.settings.http_addr, serve.settings.admin_addr, serve.settings.peer_addr];
        assert_eq!(settings.map(Option::unwrap), [":7071", ":9991", "6279"]);

        let cli = parse("skein init -host=0x1 -cell=0x2 store.db").unwrap();
        assert!(matches!(
            cli.command,
            Command::Init(InitArgs { ids: IdArgs { host: Some(HostId(1)), .. }, .. })
        ));
    }

    #[test]
    fn a_time_is_a_number_or_a_date() {
        assert_eq!(parse_time("1436030454000000"), Ok(TxClock(1_436_030_454_000_000)));
        assert_eq!(parse_time("2015-07-04T17:20:54Z"), Ok(TxClock(1_436_030_454_000_000)));
        assert_eq!(parse_time("2015-07-04 17:20:54"), Ok(TxClock(1_436_030_454_000_000)));
        assert_eq!(parse_time("2015-07-04T17:20Z"), Ok(TxClock(1_436_030_400_000_000)));
        assert_eq!(parse_time("2015-07-04"), Ok(TxClock(1_435_968_000_000_000)));
        assert!(parse_time("yesterday").is_err());
    }

    #[test]
    fn an_import_needs_a_key_unless_the_format_has_one() {
        assert!(parse("skein import t --format jsonl x.jsonl").is_err());
        assert!(parse("skein import t --format csv x.csv").is_ok(), "an export has its keys");
        assert!(parse("skein import t --key id x.jsonl").is_ok());
        assert!(parse("skein import t --format rows x.jsonl").is_ok());
        assert!(parse("skein import t x.jsonl").is_ok(), "the file may come from skein export");
    }

    #[test]
    fn help_states_the_actual_defaults() {
        let help = Cli::command().find_subcommand_mut("serve").unwrap().render_long_help().to_string();
        let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
        let config = crate::config::Config::default();
        for (flag, default) in [
            ("--http-addr", config.http_addr),
            ("--admin-addr", config.admin_addr),
            ("--request-timeout", config.request_timeout.to_string()),
            ("--slow-request", config.slow_request.to_string()),
            ("--memory", config.memory.to_string()),
            ("--disk-reserve", config.disk_reserve.to_string().replace(' ', "")),
            ("--log-segment", config.log_segment.to_string().replace(' ', "")),
            ("--checkpoint-every", config.checkpoint_every.to_string().replace(' ', "")),
            ("--copy-rate", config.copy_rate.to_string()),
            ("--log-format", format!("{:?}", config.log_format).to_lowercase()),
            ("--log-level", config.log_level),
        ] {
            let about = help.split(&format!("{flag} <")).nth(1).unwrap();
            let stated = about.split("[default: ").nth(1).unwrap().split(']').next().unwrap();
            assert_eq!(stated, default, "{flag}");
        }
    }

    #[test]
    fn a_table_can_be_created_with_or_without_an_id() {
        let create = |line: &str| match parse(line).unwrap().command {
            Command::Import(import) => import.create_table,
            _ => panic!("not import"),
        };
        assert_eq!(create("skein import t --key id x"), None);
        assert_eq!(create("skein import t --create-table --key id x"), Some(None));
        assert_eq!(create("skein import t --create-table=0x10 --key id x"), Some(Some(TableId(16))));
    }
}
