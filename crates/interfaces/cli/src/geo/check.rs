//! `skein group check` and `skein group repair`: on-demand anti-entropy between cells. The commands
//! drive the server through a series of short steps.

use super::{CellAdmin, call, go_on, thousands};
use crate::args::CompareArgs;
use crate::error::{CliError, Exit};
use crate::output;
use crate::progress;
use http::Method;
use serde::Serialize;
use skein_api::geo::checks::{CheckProgress, CheckRequest, CheckStep, DifferenceKind, RowDifference};
use skein_api::geo::status::GeoStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Instant;

/// The maximum number of differences listed in text output and in JSON output.
const SHOWN_MAX: usize = 20;
const LISTED_MAX: usize = 1_000;
/// The maximum number of rows listed in one request, and the maximum total size of their names.
const NAMED_MAX: usize = 1_000;
const NAMED_BYTES_MAX: usize = 1 << 20;

/// The result for one pair of cells.
#[derive(Default, Serialize)]
struct PairReport {
    cell: String,
    with: String,
    equal: bool,
    seconds: f64,
    #[serde(flatten)]
    totals: CheckProgress,
    /// The number of unrepaired differences of each kind.
    kinds: BTreeMap<DifferenceKind, u64>,
    differences: Vec<RowDifference>,
    unknown: Vec<String>,
}

/// One run of the command.
struct CheckRun<'a> {
    args: &'a CompareArgs,
    repairs: bool,
    named: Option<Vec<String>>,
    dump: Option<File>,
}

fn file_trouble(verb: &str, path: &Path, error: &std::io::Error) -> CliError {
    CliError::new(Exit::Failed, format!("cannot {verb} {}", path.display())).because_of(error)
}

/// Compares each cell with the others.
pub(super) async fn check(cells: Vec<CellAdmin>, args: &CompareArgs) -> Result<Exit, CliError> {
    CheckRun::new(args, false)?.run(cells).await
}

/// Repairs each cell from the others. If `yes_delete` is set and a full sync is waiting for
/// confirmation, confirms the sync instead of running a repair.
pub(super) async fn repair(
    mut cells: Vec<CellAdmin>,
    args: &CompareArgs,
    yes_delete: bool,
) -> Result<Exit, CliError> {
    let mut allowed = 0;
    for cell in cells.iter_mut().filter(|_| yes_delete) {
        let call = call(Method::POST, &args.name, "/allow-deletions");
        allowed += cell.ask::<u64>("cannot allow the deletions", call).await?;
    }
    match allowed {
        0 => CheckRun::new(args, true)?.run(cells).await,
        _ if args.json => {
            output::out(serde_json::json!({ "deleting": allowed }));
            Ok(Exit::Done)
        }
        _ => {
            let (rows, name) = (thousands(allowed), &args.name);
            output::out(format_args!(
                "the full sync will continue and delete {rows} rows; see `skein group status {name}`"
            ));
            Ok(Exit::Done)
        }
    }
}

impl<'a> CheckRun<'a> {
    fn new(args: &'a CompareArgs, repairs: bool) -> Result<CheckRun<'a>, CliError> {
        let read = |path: &Path| {
            let text = skein_files::read_text(path).map_err(|error| file_trouble("read", path, &error))?;
            let rows: BTreeSet<&str> = text.lines().filter(|line| !line.is_empty()).collect();
            Ok::<_, CliError>(rows.into_iter().map(str::to_owned).collect())
        };
        let named = args.keys.as_deref().map(read).transpose()?;
        let create = |path| File::create(path).map_err(|error| file_trouble("write", path, &error));
        Ok(CheckRun { args, repairs, named, dump: args.dump.as_deref().map(create).transpose()? })
    }

    async fn run(mut self, mut cells: Vec<CellAdmin>) -> Result<Exit, CliError> {
        let (name, mut exit) = (&self.args.name, Exit::Done);
        // Keep one report per pair of cells. If a pair is repaired twice, the later report replaces
        // the earlier one.
        let mut reports: BTreeMap<BTreeSet<String>, PairReport> = BTreeMap::new();
        let is_alone = cells.len() == 1;
        for cell in &mut cells {
            let status: GeoStatus =
                cell.ask("cannot read the group", call(Method::GET, name, "/status")).await?;
            let others = match &self.args.with {
                Some(with) if *with == status.cell && !is_alone => Vec::new(),
                Some(with) => vec![with.clone()],
                None => status.links.into_iter().map(|link| link.from).collect(),
            };
            for with in others {
                let pair = BTreeSet::from([status.cell.clone(), with.clone()]);
                if !self.repairs && reports.contains_key(&pair) {
                    continue;
                }
                let report = PairReport { cell: status.cell.clone(), with, ..PairReport::default() };
                match self.compare(cell, report).await {
                    Ok(report) => {
                        let json = || serde_json::json!(report).to_string();
                        output::out(if self.args.json { json() } else { report.text() });
                        reports.insert(pair, report);
                    }
                    Err(trouble) => exit = go_on(&trouble),
                }
            }
        }
        for report in reports.values().filter(|report| !report.equal) {
            exit = Exit::Failed;
            report.advice(name).into_iter().filter(|_| !self.args.json).for_each(output::out);
        }
        Ok(exit)
    }

    async fn compare(
        &mut self,
        cell: &mut CellAdmin,
        mut report: PairReport,
    ) -> Result<PairReport, CliError> {
        let (verb, path) = if self.repairs { ("repair", "/repair") } else { ("compare", "/check") };
        let what = format!("cannot {verb} {} with {}", report.cell, report.with);
        let mut request =
            CheckRequest { with: report.with.clone(), deep: self.args.deep, ..Default::default() };
        let (began, bar, mut named) = (Instant::now(), progress::spinner(""), self.named.clone());
        loop {
            request.rows = named.as_mut().map(|named| {
                let mut bytes = 0;
                let fits = |row: &&String| {
                    let before = bytes;
                    bytes += row.len();
                    before < NAMED_BYTES_MAX
                };
                let count = named.iter().rev().take(NAMED_MAX).take_while(fits).count();
                named.split_off(named.len() - count)
            });
            let call = call(Method::POST, &self.args.name, path).body(serde_json::json!(request).to_string());
            let step: CheckStep = cell.ask(&what, call.slow()).await?;
            if let Some(row) = &step.resumed_at {
                output::err(format_args!("{} is resuming an interrupted repair at {row}", report.cell));
            }
            self.write_dump(&step.differences)?;
            for difference in step.differences.iter().filter(|it| !it.repaired) {
                *report.kinds.entry(difference.kind).or_default() += 1;
            }
            let room = LISTED_MAX - report.differences.len();
            report.differences.extend(step.differences.into_iter().take(room));
            report.unknown.extend(step.unknown);
            if let Some(named) = &mut named {
                named.extend(step.remaining);
            }
            let totals = step.progress;
            if totals.next.is_none() && named.as_ref().is_none_or(Vec::is_empty) {
                bar.finish_and_clear();
                let equal = totals.differing == 0 && totals.postponed.is_empty();
                return Ok(PairReport { equal, seconds: began.elapsed().as_secs_f64(), totals, ..report });
            }
            let at = totals.next.as_ref().map(|row| format!(", at {row}")).unwrap_or_default();
            let (rows, differing) = (thousands(totals.rows), thousands(totals.differing + totals.repaired));
            bar.set_message(format!("{}: {rows} rows, {differing} different{at}", report.with));
            request.progress = Some(totals);
        }
    }

    fn write_dump(&mut self, differences: &[RowDifference]) -> Result<(), CliError> {
        let (Some(file), Some(path)) = (&mut self.dump, &self.args.dump) else { return Ok(()) };
        let lines: String = differences.iter().flat_map(|it| [&it.row[..], "\n"]).collect();
        file.write_all(lines.as_bytes()).map_err(|error| file_trouble("write", path, &error))
    }
}

impl PairReport {
    fn text(&self) -> String {
        let PairReport { cell, with, totals, .. } = self;
        let line = |it: &RowDifference| {
            let how = match it.kind {
                DifferenceKind::MissingHere => format!("missing in {cell}"),
                DifferenceKind::OlderHere => format!("older in {cell}"),
                DifferenceKind::MissingThere => format!("missing in {with}"),
                DifferenceKind::OlderThere => format!("older in {with}"),
                DifferenceKind::Damaged => "different values from the same write".to_owned(),
            };
            format!("{}  {how}{}", it.row, if it.repaired { "; repaired" } else { "" })
        };
        let mut lines: Vec<String> = self.differences.iter().take(SHOWN_MAX).map(line).collect();
        if SHOWN_MAX < self.differences.len() {
            lines.push("more rows differ; use --dump FILE to list all of them".to_owned());
        }
        lines.extend(self.unknown.iter().map(|row| format!("{row}  unknown in {cell} and {with}")));
        lines.extend(totals.postponed.iter().map(|why| format!("cannot compare yet: {why}")));
        let rows = format!("{} rows in {cell} and {with}", thousands(totals.rows));
        let mut summary = match totals.differing {
            0 if self.equal => format!("equal: {rows}"),
            0 => format!("incomplete: no difference in {rows}"),
            differing => format!("different: {} of {rows}", thousands(differing)),
        };
        for (count, what) in [(totals.repaired, "repaired"), (totals.in_transit, "still being replicated")] {
            if 0 < count {
                summary += &format!("; {} {what}", thousands(count));
            }
        }
        lines.push(summary);
        lines.join("\n")
    }

    /// Returns advice on resolving the remaining differences.
    fn advice(&self, name: &str) -> BTreeSet<String> {
        let advice = |kind: &DifferenceKind| match kind {
            DifferenceKind::Damaged => {
                "for each row whose values differ, read it in both cells and write the correct value"
                    .to_owned()
            }
            _ if kind.is_repaired_here() => format!("run `skein group repair {name}` in {}", self.cell),
            _ => format!("run `skein group repair {name}` in {}", self.with),
        };
        self.kinds.keys().map(advice).collect()
    }
}
