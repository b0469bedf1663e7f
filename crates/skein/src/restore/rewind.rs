//! `skein rewind`.

use super::changes::Changes;
use super::{announce_timestamp, retry_advice};
use crate::backup::Report;
use http::Method;
use serde_json::json;
use skein_api::tables::TableLine;
use skein_cli::admin::{connection, parse, request};
use skein_cli::args::backups::RewindArgs;
use skein_cli::client::Call;
use skein_cli::error::{CliError, Exit};
use skein_cli::output;

/// Runs `skein rewind`.
pub async fn rewind(args: RewindArgs) -> Result<Exit, CliError> {
    announce_timestamp(args.to);
    let what = &format!("cannot rewind {}", args.table.as_deref().unwrap_or("the tables"));
    let mut admin = connection(&args.admin, what)?;
    let tables = match &args.table {
        Some(table) => vec![table.clone()],
        None => {
            let listed =
                request(&mut admin, &args.admin, what, Call::new(Method::GET, "/admin/tables").slow())
                    .await?;
            let is_on_disk = |it: &TableLine| {
                it.dropped.is_none() && it.settings.get("keep").is_none_or(|keep| keep != "memory")
            };
            parse::<Vec<TableLine>>(&listed, what)?
                .into_iter()
                .filter(is_on_disk)
                .map(|it| it.name.unwrap_or(it.id))
                .collect()
        }
    };
    if !args.overwrite.yes {
        let (preview, failures) = rewind_tables(&args, &tables, true).await?;
        if let Some(report) =
            preview.confirm(args.table.as_deref().unwrap_or("all tables"), args.to, args.overwrite)?
        {
            return conclude(report.print(args.json), failures);
        }
    }
    let (changes, failures) = rewind_tables(&args, &tables, false).await?;
    let report = match (args.to, &tables[..]) {
        (Some(to), [table]) => changes.report(table, to),
        _ => {
            let mut text = format!("restored the TTLs of {}", output::count(changes.rows as usize, "row"));
            if changes.rows == 0 {
                text.push_str(
                    "; rows that expired early can be detected only after the clock has been corrected",
                );
            }
            Report(text, json!({"rows": changes.rows}))
        }
    };
    conclude(report.print(args.json), failures)
}

/// Returns the changes and any non-fatal errors.
async fn rewind_tables<'a>(
    args: &'a RewindArgs,
    tables: &[String],
    is_dry_run: bool,
) -> Result<(Changes<'a>, Vec<CliError>), CliError> {
    let goal = &args.to.map_or("expired&".to_owned(), |to| format!("to={to}&"));
    let mut changes = Changes::new(&args.admin, args.overwrite, Some(&args.range), is_dry_run)?;
    let (mut duplicates, mut failures) = (Vec::new(), Vec::new());
    for table in tables {
        let what = &format!("cannot rewind table {table}");
        changes.restart();
        let rewound = match args.expired || is_dry_run {
            true => changes.finish(table, what, goal).await,
            false => changes.cancellably(table, what, async |it| it.finish(table, what, goal).await).await,
        };
        match rewound {
            // An error, such as a read-only table, must not prevent the remaining tables from being
            // rewound.
            Err(error) if args.table.is_none() => failures.push(error),
            rewound => rewound?,
        }
        duplicates.extend(changes.duplicates.drain(..).map(|key| format!("{table}/{key}")));
    }
    if !duplicates.is_empty() {
        let error = CliError::new(Exit::Failed, format!("cannot restore {}", duplicates.join(", ")))
            .because("other rows now have the same values in a unique index")
            .next(format!("change or delete those rows, and {}", retry_advice(args.to)));
        failures.push(error);
    }
    Ok((changes, failures))
}

fn conclude(exit: Exit, mut failures: Vec<CliError>) -> Result<Exit, CliError> {
    let last = failures.pop();
    failures.iter().for_each(|error| output::err(error.render().trim_end()));
    last.map_or(Ok(exit), Err)
}
