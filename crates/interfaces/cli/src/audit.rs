//! `skein audit`: shows the audit log of changes to the cell.

use crate::admin::{connection, parse, request};
use crate::args::AuditArgs;
use crate::client::Call;
use crate::error::{CliError, Exit};
use crate::output;
use crate::units::date_and_time;
use http::Method;
use skein_api::audit::ChangeBody;

/// Runs `skein audit`.
pub async fn run(args: AuditArgs) -> Result<Exit, CliError> {
    let what = "cannot read the audit log";
    let mut admin = connection(&args.admin, what)?;
    let response = request(&mut admin, &args.admin, what, Call::new(Method::GET, "/admin/audit")).await?;
    if args.json {
        output::out(String::from_utf8_lossy(&response.body));
        return Ok(Exit::Done);
    }
    let changes: Vec<ChangeBody> = parse(&response, what)?;
    match changes.is_empty() {
        true => {
            output::out("no user has changed the atlas, the schema, the access list or the cell's membership")
        }
        false => changes.iter().for_each(|change| output::out(render(change))),
    }
    Ok(Exit::Done)
}

fn render(ChangeBody { time, user, change }: &ChangeBody) -> String {
    format!("{}  {user}  {}", date_and_time(*time), change.replace('\n', "\n    "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lines_of_a_change_are_indented() {
        let change = ChangeBody {
            time: 1_403_130_358_674_001,
            user: "ann".to_owned(),
            change: "schema:\n- table a { id: 1; };".to_owned(),
        };
        assert_eq!(render(&change), "2014-06-18T22:25:58Z  ann  schema:\n    - table a { id: 1; };");
    }
}
