//! `skein schema`: declarative table definitions, applied as a difference from the cell's schema.

use crate::admin::{connection, request};
use crate::args::AdminArgs;
use crate::client::Call;
use crate::error::{CliError, Exit};
use crate::output;
use crate::table::{describe, wait_for_indexes, with_wish};
use clap::{Args, Subcommand};
use http::Method;
use skein_model::{Schema, TableSettings};
use std::path::PathBuf;

/// The examples and notes in `skein schema --help`.
pub const HELP: &str = "\
Examples:
  skein schema apply shop.schema --dry-run
  skein schema apply shop.schema
  skein schema show

A schema file lists tables with all their settings:
  table users    { unique: email; index: city \"/address/city\"; };
  table sessions { expire: 30m idle; retain: 1h; };";

const PATH: &str = "/admin/schema";

/// Arguments of `skein schema`.
#[derive(Debug, Args)]
pub struct SchemaArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(subcommand)]
    verb: SchemaVerb,
}

#[derive(Debug, Subcommand)]
enum SchemaVerb {
    /// Print the definitions of all tables, as a schema file
    Show,
    /// Create or change tables so that they match a schema file. No table is dropped
    Apply(ApplyArgs),
}

#[derive(Debug, Args)]
struct ApplyArgs {
    /// The schema file
    file: PathBuf,
    /// Print the plan, and change nothing
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Do not ask for confirmation before changing a setting or removing an index
    #[arg(long)]
    yes: bool,
    /// Wait until all indexes in the file are ready
    #[arg(long)]
    wait: bool,
}

/// Runs `skein schema`.
pub async fn run(args: SchemaArgs) -> Result<Exit, CliError> {
    match &args.verb {
        SchemaVerb::Apply(options) => apply(&args.admin, options).await?,
        SchemaVerb::Show => {
            let (what, call) = ("cannot read the schema", Call::new(Method::GET, PATH));
            let response = request(&mut connection(&args.admin, what)?, &args.admin, what, call).await?;
            output::out(String::from_utf8_lossy(&response.body).trim_end());
        }
    }
    Ok(Exit::Done)
}

async fn apply(args: &AdminArgs, options: &ApplyArgs) -> Result<(), CliError> {
    let what = &format!("cannot apply {}", options.file.display());
    let invalid = |why: String| {
        CliError::new(Exit::Config, what).because(why).next("correct the file; nothing was changed")
    };
    let text = skein_files::read_text(&options.file)
        .map_err(|e| CliError::new(Exit::Failed, what).because_of(&e))?;
    let wanted = Schema::parse_with_optional_ids(&text).map_err(|e| invalid(e.to_string()))?;

    let mut admin = connection(args, what)?;
    let response = request(&mut admin, args, what, Call::new(Method::GET, PATH)).await?;
    let current = Schema::parse(&String::from_utf8_lossy(&response.body)).ok();
    let (current, version) = current.zip(response.etag).ok_or_else(|| {
        CliError::new(Exit::Failed, what)
            .because("cannot parse the server's schema")
            .next("use a skein binary of the same release as the server")
    })?;
    let plan = Plan::new(&current, &wanted).map_err(invalid)?;
    plan.lines.iter().for_each(output::out);
    let alters = plan.altered != current;
    let has_changes = alters || !plan.created.is_empty();
    if has_changes && (options.dry_run || plan.needs_confirmation && !options.yes && !output::confirmed()?) {
        output::out("nothing was changed");
        return Ok(());
    }

    // The version ensures that the plan is applied to the schema from which it was computed.
    let alter = Call::new(Method::PUT, PATH).header("if-match", version).body(plan.altered.text().to_owned());
    let create =
        |(name, settings): &(String, _)| with_wish(Method::PUT, name, settings).header("if-none-match", "*");
    for call in alters.then_some(alter).into_iter().chain(plan.created.iter().map(create)) {
        let next = "part of the plan may have been applied; run the command again to see what remains";
        request(&mut admin, args, what, call).await.map_err(|error| error.next(next))?;
    }
    output::out(if has_changes { "applied" } else { "the schema is up to date" });

    for (name, _) in wanted.tables().filter(|(_, table)| wanted.indexes(table.id).next().is_some()) {
        if options.wait {
            wait_for_indexes(args, name).await?;
            continue;
        }
        let table = describe(&mut admin, args, name, "cannot show the state of the indexes").await?;
        for (index, state) in table.indexes.iter().filter(|(_, state)| *state != "ready") {
            output::out(format_args!("{name}: the index {index} {state}"));
        }
    }
    Ok(())
}

/// The steps from the current schema to the desired tables.
#[derive(Debug, Default)]
struct Plan {
    /// The current schema, with all changes to existing tables.
    altered: Schema,
    /// The new tables. Each needs its own request, in which the server assigns an ID.
    created: Vec<(String, TableSettings)>,
    /// Whether the plan does more than add tables and indexes.
    needs_confirmation: bool,
    lines: Vec<String>,
}

impl Plan {
    fn new(current: &Schema, wanted: &Schema) -> Result<Plan, String> {
        let mut plan = Plan { altered: current.clone(), ..Plan::default() };
        let (mut old_settings, new_settings) = (current.settings(), wanted.settings());
        for (name, table) in wanted.tables() {
            let (id, existing) = (Some(table.id).filter(|id| !id.is_reserved()), current.table(name));
            if let Some(id) = id {
                if let Some(other) = current.name_of(id).filter(|other| *other != name) {
                    return Err(format!(
                        "the ID of {name} belongs to {other}; to rename a table, use `skein table rename`"
                    ));
                }
                if let Some(existing) = existing.filter(|existing| existing.id != id) {
                    return Err(format!(
                        "table {name} has the ID {}, not {id}; IDs may be omitted",
                        existing.id
                    ));
                }
            }
            let (old, new) = (old_settings.remove(name).unwrap_or_default(), &new_settings[name]);
            let differing = old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key));
            let mut changes: TableSettings =
                differing.map(|key| (key.clone(), new.get(key).cloned())).collect();
            // Ignore other spellings of the same value, such as `60m` and `1h`.
            changes.retain(|key, value| {
                let changed = || current.with_settings(name, &[(key.clone(), value.clone())].into());
                let is_same = |it: Schema| it.table(name) == existing && it.configs() == current.configs();
                existing.is_none() || !changed().is_ok_and(is_same)
            });
            match existing {
                Some(_) if changes.is_empty() => continue,
                Some(_) if changes.contains_key("partition") => {
                    return Err(format!(
                        "the partition setting of table {name} is fixed; to change it, create another \
                         table and import an export into it"
                    ));
                }
                Some(_) => plan.lines.push(format!("change table {name}")),
                None => plan.lines.push(format!("create table {name}")),
            }
            for key in changes.keys() {
                plan.lines.extend(old.get(key).map(|value| format!("  - {key} {value}")));
                plan.lines.extend(new.get(key).map(|value| format!("  + {key} {value}")));
                let is_index = key.starts_with("index ") || key.starts_with("unique ");
                plan.needs_confirmation |= existing.is_some() && (!is_index || old.contains_key(key));
            }
            if existing.is_some() {
                plan.altered = plan.altered.with_settings(name, &changes).map_err(|e| e.to_string())?;
            } else {
                changes.extend(id.map(|id| ("id".to_owned(), Some(id.to_string()))));
                // Explicit IDs come first, so that the server cannot assign one to another table.
                let position = if id.is_some() { 0 } else { plan.created.len() };
                plan.created.insert(position, (name.to_owned(), changes));
            }
        }
        if let Some(name) = plan.altered.moved_since(current) {
            return Err(format!("table {name} cannot move between disk and memory"));
        }
        plan.lines
            .extend(old_settings.keys().map(|name| format!("keep table {name}, which is not in the file")));
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(file: &str) -> Result<Plan, String> {
        let current = Schema::parse("table a { id: 1; retain: 7d; index: x; };").unwrap();
        Plan::new(&current, &Schema::parse_with_optional_ids(file).unwrap())
    }

    #[test]
    fn only_new_tables_and_new_indexes_need_no_confirmation() {
        for (file, expected) in [
            ("table b { expire: 1s; index: x; }; table c { index: x; };", false),
            ("table a { retain: 7d; index: x; unique: y; };", false),
            ("table a { retain: 7d; index: x; expire: 1s; };", true),
            ("table a { retain: 7d; unique: x; };", true),
            ("table a { retain: 7d; };", true),
            ("table a { retain: 1w; index: x; writes: yes; };", false),
            ("table a { index: x; };", true),
        ] {
            assert_eq!(plan(file).unwrap().needs_confirmation, expected, "{file}");
        }
    }

    #[test]
    fn a_plan_never_separates_a_name_from_its_rows() {
        for (file, error) in [
            ("table a { id: 2; };", "has the ID"),
            ("table b { id: 1; };", "belongs to a"),
            ("table a { keep: memory; size: 1MiB; };", "between disk and memory"),
        ] {
            assert!(plan(file).unwrap_err().contains(error), "{file}");
        }
    }
}
