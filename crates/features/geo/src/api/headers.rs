//! The HTTP headers for consistency across the cells of a group: `Copies` (write concern) and
//! `After` (read-your-writes).

use crate::{CopiesReport, CopiesWanted, CopyState};
use http::header::{HeaderName, HeaderValue};
use skein_model::{Origin, duration};
use skein_server::http::headers::clip;
use skein_server::http::problem::{HttpResult, Problem};
use std::time::Duration;

/// The header that reports how far this cell lags behind the cells that write a row.
pub(crate) const CELL_LAG: HeaderName = HeaderName::from_static("cell-lag");
pub(crate) const COPIES: HeaderName = HeaderName::from_static("copies");

/// How long a request waits for other cells, unless it specifies `within`.
const WITHIN_DEFAULT: Duration = Duration::from_secs(2);
const WITHIN_MAX: Duration = Duration::from_secs(60);

/// Parses `Copies: quorum; within=2s`.
pub(crate) fn parse_copies(value: &HeaderValue) -> HttpResult<(CopiesWanted, Duration)> {
    let parse = |text: &str| match text {
        "quorum" => Some(CopiesWanted::Quorum),
        "all" => Some(CopiesWanted::All),
        _ if text.starts_with(|c: char| c.is_ascii_digit()) => text.parse().ok().map(CopiesWanted::Count),
        _ => {
            let names = text.split(',').map(str::trim);
            let names = names.map(|name| (!name.is_empty() && clip(name) == name).then(|| name.to_owned()));
            names.collect::<Option<_>>().map(CopiesWanted::Cells)
        }
    };
    with_limit("Copies", "quorum, all, a number, or a list of cell names", value, parse)
}

/// Parses `After: TIME@SITE; within=2s`.
pub(crate) fn parse_after(value: &HeaderValue) -> HttpResult<(Origin, Duration)> {
    with_limit("After", "the Origin-TxClock of a write", value, |text| text.parse().ok())
}

fn with_limit<T>(
    name: &str,
    form: &str,
    value: &HeaderValue,
    parse: impl FnOnce(&str) -> Option<T>,
) -> HttpResult<(T, Duration)> {
    let text = String::from_utf8_lossy(value.as_bytes());
    let (first, within) = match text.split_once(';') {
        None => (&*text, Some(WITHIN_DEFAULT)),
        Some((first, rest)) => {
            (first, rest.trim().strip_prefix("within=").and_then(|it| duration::parse(it).ok()))
        }
    };
    parse(first.trim()).zip(within.filter(|it| *it <= WITHIN_MAX)).ok_or_else(|| {
        Problem::bad_request(format!(
            "Invalid {name}: {}. Expected {form}, optionally followed by a timeout of up to 60s, as in \
             \"; within=500ms\". Nothing changed.",
            clip(&text)
        ))
    })
}

/// Formats the `Copies` response header: `ams=written, nyc=behind;lag=4100ms`.
pub(crate) fn copies_text(report: &CopiesReport) -> String {
    let entry = |(cell, state): (&String, &CopyState)| match state {
        CopyState::Written => format!("{cell}=written"),
        CopyState::Behind { lag: None } => format!("{cell}=behind"),
        CopyState::Behind { lag: Some(lag) } => format!("{cell}=behind;lag={}ms", lag.as_millis()),
        CopyState::Unreachable => format!("{cell}=unreachable"),
        CopyState::BeyondRetention => format!("{cell}=lapsed"),
        CopyState::Divergent => format!("{cell}=stray"),
    };
    report.cells.iter().map(entry).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_a_word_a_number_or_names_with_a_limit() {
        let parse = |text| parse_copies(&HeaderValue::from_static(text)).ok();
        assert_eq!(parse("quorum"), Some((CopiesWanted::Quorum, WITHIN_DEFAULT)));
        assert_eq!(parse("2; within=250ms"), Some((CopiesWanted::Count(2), Duration::from_millis(250))));
        let named = CopiesWanted::Cells(["ams".to_owned(), "osl".to_owned()].into());
        assert_eq!(parse("ams, osl;within=60s"), Some((named, WITHIN_MAX)));
        for bad in ["", "2x", "ams,", "all; within=61s", "all; within=2", "all; soon", "all;"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }
}
