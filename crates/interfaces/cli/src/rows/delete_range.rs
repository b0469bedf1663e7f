//! `skein delete --prefix`.

use super::{exact_time, percent_encoded, printable};
use crate::args::DeleteArgs;
use crate::client::{Call, Connection, Target, path_segment};
use crate::error::{CliError, Exit};
use crate::output;
use std::fmt::Display;
use std::io::{self, IsTerminal as _};

#[derive(serde::Deserialize)]
struct DeletionBody {
    rows: Option<usize>,
}

pub(super) async fn run(args: DeleteArgs) -> Result<Exit, CliError> {
    let (table, prefix) = (&args.of.table, args.prefix.unwrap_or_default());
    let rows = format!("the rows of {table} that begin with \"{}\"", printable(prefix.as_encoded_bytes()));
    let what = &format!("cannot delete {rows}");
    if prefix.is_empty() {
        return Err(CliError::new(Exit::Usage, what)
            .because("the prefix is empty")
            .next(format!("to delete all rows, run `skein table empty {table}`")));
    }
    if !args.yes && io::stdin().is_terminal() {
        output::err(format_args!("This deletes {rows}."));
        if !output::confirmed()? {
            output::err("nothing changed");
            return Ok(Exit::Done);
        }
    }
    let failed = |why: &dyn Display| CliError::new(Exit::Failed, what).because(why);
    let target: Target = args.of.url.parse().map_err(|error| failed(&error))?;
    let mut peer = Connection::new(target.data_port().await.map_err(|error| failed(&error))?);
    let path = format!("/table/{}?prefix={}", path_segment(table), percent_encoded(&prefix));
    // With an ID, the deletion is either one transaction or rejected.
    let id = format!("skein delete {} {:?}", std::process::id(), std::time::SystemTime::now());
    let mut call = Call::new(http::Method::DELETE, path).header("idempotency-key", id);
    if let Some(time) = args.if_unchanged_since {
        call = call.header("condition-txclock", time.0.to_string());
    }
    let unknown = "either all of the rows or none were deleted; check with `skein scan --prefix`";
    let response = peer.call(call).await.map_err(|error| failed(&error).next(unknown))?;
    if !response.status.is_success() {
        return Err(failed(&response.explanation()));
    }
    let DeletionBody { rows } = crate::admin::parse(&response, what)?;
    let (before, time) = (response.read_time, response.read_time.next());
    output::out(match args.json {
        true => serde_json::json!({"written": true, "time": time.0, "rows": rows}).to_string(),
        false => format!(
            "deleted {} at {}\nto read them during the retention period, scan with --at {before}",
            rows.map_or_else(|| "the rows".to_owned(), |rows| output::count(rows, "row")),
            exact_time(time)
        ),
    });
    Ok(Exit::Done)
}
