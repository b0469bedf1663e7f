//! `skein group plan` and `skein group apply`: validates a group's document in a dry run, and
//! applies it to the cells.

use super::{CellAdmin, call, go_on, thousands};
use crate::args::GeoFileArgs;
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::columns;
use bytes::Bytes;
use http::Method;
use skein_api::format::size;
use skein_api::geo::document::GeoDocument;
use skein_api::geo::status::GeoLine;
use skein_api::geo::survey::{GeoPlan, RangePlan};

/// The assumed rate of an initial copy. Only its order of magnitude matters.
const ROWS_PER_SECOND: u64 = 50_000;
const BYTES_PER_SECOND: u64 = 20 << 20;

/// A replication group document that all of the specified cells would accept.
struct CheckedDocument {
    name: String,
    text: Bytes,
    document: GeoDocument,
    /// One plan per cell, in the same order as the cells.
    plans: Vec<GeoPlan>,
}

pub(super) async fn plan(
    mut cells: Vec<CellAdmin>,
    args: &GeoFileArgs,
    json: bool,
) -> Result<Exit, CliError> {
    let checked = check(&mut cells, args).await?;
    if json {
        checked.plans.iter().for_each(|plan| output::out(serde_json::to_string(plan).unwrap_or_default()));
        return Ok(if checked.warn() { Exit::Failed } else { Exit::Done });
    }
    let rows = copies(&checked.plans, checked.document.bytes_per_second.map(Into::into));
    match (rows.is_empty(), checked.plans.iter().any(|plan| plan.changes)) {
        (false, _) => output::out(columns(&rows).trim_end()),
        (true, true) => output::out("no rows to copy"),
        (true, false) => output::out("nothing would change"),
    }
    for cell in checked.not_asked() {
        output::out(format_args!(
            "{cell} was not contacted; add its address to --url to check it and count its rows"
        ));
    }
    Ok(if checked.warn() { Exit::Failed } else { Exit::Done })
}

pub(super) async fn apply(mut cells: Vec<CellAdmin>, args: &GeoFileArgs) -> Result<Exit, CliError> {
    let checked = check(&mut cells, args).await?;
    let (name, mut exit, mut lacking) = (&checked.name, Exit::Done, Vec::new());
    for (cell, plan) in cells.iter_mut().zip(&checked.plans) {
        let put = call(Method::PUT, name, "").body(checked.text.clone());
        let put = match plan.version {
            0 => put.header("if-none-match", "*"),
            version => put.header("if-match", format!("\"{version}\"")),
        };
        match cell.ask::<GeoLine>(&format!("cannot apply group {name}"), put).await {
            Ok(_) if plan.changes => {
                output::out(format_args!("{} now has the configuration of group {name}", plan.cell))
            }
            Ok(_) => {
                output::out(format_args!("{} already had this configuration of group {name}", plan.cell))
            }
            Err(trouble) => {
                exit = go_on(&trouble);
                lacking.push(&plan.cell);
            }
        }
    }
    for cell in checked.not_asked() {
        match checked.plans.iter().any(|plan| plan.others.get(cell).is_some_and(|it| it.agrees)) {
            true => output::out(format_args!("{cell} was not contacted; it has the same cells and tables")),
            false => lacking.push(cell),
        }
    }
    for cell in lacking {
        output::out(format_args!(
            "{cell} may not have the group document, which its replication links need; run this command \
             with that cell's --url"
        ));
    }
    checked.warn();
    Ok(exit)
}

/// Reads the document, and requests a plan from each cell.
async fn check(cells: &mut [CellAdmin], args: &GeoFileArgs) -> Result<CheckedDocument, CliError> {
    let unusable = || CliError::new(Exit::Config, format!("cannot use {}", args.file.display()));
    let text =
        Bytes::from(skein_files::read_text(&args.file).map_err(|error| unusable().because_of(&error))?);
    let document: GeoDocument = serde_json::from_slice(&text).map_err(|error| {
        unusable().because(error).next("see `skein group --help` for an example document")
    })?;
    let stem = || args.file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let (name, mut plans) = (args.name.clone().unwrap_or_else(stem), Vec::<GeoPlan>::new());
    let what = format!("nothing changed: cannot plan group {name}");
    for cell in cells {
        let plan: GeoPlan = cell.ask(&what, call(Method::POST, &name, "/plan").body(text.clone())).await?;
        if plans.iter().any(|earlier| earlier.cell == plan.cell) {
            let why = format!("two of the URLs point to {}; specify one URL for each cell", plan.cell);
            return Err(CliError::new(Exit::Failed, what).because(why));
        }
        plans.push(plan);
    }
    Ok(CheckedDocument { name, text, document, plans })
}

impl CheckedDocument {
    fn not_asked(&self) -> impl Iterator<Item = &String> {
        self.document.cells.keys().filter(|cell| self.plans.iter().all(|plan| plan.cell != **cell))
    }

    /// Prints a warning for the rows that a new replica has, and for the replication links that
    /// would not work. Returns `true` if there are such links.
    fn warn(&self) -> bool {
        let mut has_any = false;
        for plan in &self.plans {
            for range in plan.ranges.iter().filter(|range| range.is_replaced && range.rows != Some(0)) {
                output::err(format_args!(
                    "warning: {} has rows of {}, but is not the writer. Those that differ from the writer's \
                     are set aside; see `skein group divergent {}`",
                    plan.cell, range.range, self.name
                ));
            }
            for (other, why) in plan.others.iter().filter_map(|(name, it)| Some((name, it.trouble.as_ref()?)))
            {
                output::err(format_args!("warning: {} cannot replicate from {other}: {why}", plan.cell));
                has_any = true;
            }
        }
        has_any
    }
}

/// Returns one line of output for each initial copy that the plans require.
fn copies(plans: &[GeoPlan], limit: Option<u64>) -> Vec<Vec<String>> {
    let has_had = |plan: &GeoPlan, name: &str| plan.ranges.iter().any(|it| it.range == name && !it.is_new);
    let mut lines = Vec::new();
    for (position, source) in plans.iter().enumerate() {
        for range in source.ranges.iter().filter(|range| !range.is_replaced && range.rows != Some(0)) {
            // Cells that already replicate the range hold the same rows, so count only one of them.
            if !range.is_new && plans[..position].iter().any(|earlier| has_had(earlier, &range.range)) {
                continue;
            }
            for (target, member) in &source.others {
                let is_new_there = plans.iter().any(|it| it.cell == *target && !has_had(it, &range.range));
                if range.is_new || member.is_new || is_new_there {
                    let line = [range.range.clone(), format!("{} -> {target}", source.cell)];
                    lines.push(line.into_iter().chain(amount(range, limit)).collect());
                }
            }
        }
    }
    lines
}

/// The row count, size and estimated duration of a copy.
fn amount(range: &RangePlan, limit: Option<u64>) -> Vec<String> {
    let Some((rows, bytes)) = range.rows.zip(range.bytes) else { return vec!["rows not counted".to_owned()] };
    let pace = limit.map_or(BYTES_PER_SECOND, |limit| limit.min(BYTES_PER_SECOND));
    let time = match rows.div_ceil(ROWS_PER_SECOND).max(bytes.div_ceil(pace)) {
        seconds @ ..120 => format!("about {seconds} s"),
        seconds @ ..7200 => format!("about {} min", seconds / 60),
        seconds => format!("about {} h", seconds / 3600),
    };
    vec![format!("{} row{}", thousands(rows), if rows == 1 { "" } else { "s" }), size(bytes), time]
}
