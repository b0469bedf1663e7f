//! ETags, HTTP dates, and the conditional headers of RFC 9110 §13. Reads evaluate them here. Writes
//! pass them on as expectations, which the cell checks together with the write.

use crate::http::headers::{RequestHeaders, clip};
use crate::http::problem::{HttpResult, Problem};
use crate::http::reply::etag_value;
use http::header::HeaderValue;
use skein_model::limits::BATCH_ETAGS_MAX;
use skein_model::number::parse_u64;
use skein_model::{Expect, SiteId, TableId, TxClock};
use std::time::UNIX_EPOCH;

/// The value of an `If-Match` or `If-None-Match` header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tags {
    /// `*`, which matches any version.
    Any,
    /// The listed versions.
    Listed(Vec<TxClock>),
}

impl Tags {
    /// Whether the tags match the given version.
    pub fn contain(&self, time: TxClock) -> bool {
        match self {
            Tags::Any => true,
            Tags::Listed(times) => times.contains(&time),
        }
    }
}

/// The table that ETags refer to. A batch can assign the same timestamp to rows in different
/// tables, so an ETag also includes the table ID if the version was written before the table took
/// over its name from another table.
///
/// A replica's timestamp can equal that of a newer version in the writer. A replica therefore
/// includes the table ID combined with its site, so that its ETags match in no other cell.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TagScope {
    pub(crate) table: TableId,
    /// When the table took over its name from another table, or zero if it never did.
    pub(crate) taken_over: TxClock,
    pub(crate) site: SiteId,
    /// Whether another cell is the only writer of the row.
    pub(crate) is_replica: bool,
}

impl TagScope {
    /// Whether the ETag of a version has more than its timestamp.
    pub(crate) fn qualifies(self, time: TxClock) -> bool {
        time != TxClock::ZERO && (self.is_replica || time < self.taken_over)
    }

    /// The ETag of a version.
    pub(crate) fn etag(self, time: TxClock) -> Option<HeaderValue> {
        if !self.qualifies(time) {
            return etag_value(time);
        }
        let qualifier = self.table.0 ^ if self.is_replica { self.site.0 } else { 0 };
        HeaderValue::try_from(format!("\"0x{:X}-0x{qualifier:X}\"", time.0)).ok()
    }
}

/// A request's parsed conditional headers.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// `If-Match`.
    pub if_match: Option<Tags>,
    /// `If-None-Match`.
    pub if_none_match: Option<Tags>,
    /// The `If-Modified-Since` date, in seconds since the Unix epoch.
    pub(crate) modified_since: Option<u64>,
    /// The `If-Unmodified-Since` date, in seconds since the Unix epoch.
    pub(crate) unmodified_since: Option<u64>,
}

/// The result of evaluating a read's conditions.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Send,
    /// Respond with 304.
    NotModified,
    /// Respond with 412. Contains the name of the header whose condition failed.
    Failed(&'static str),
}

impl Conditions {
    /// Parses the headers. A malformed ETag list is an error. A malformed date is ignored, as RFC
    /// 9110 requires.
    pub fn parse(headers: &RequestHeaders<'_>) -> HttpResult<Conditions> {
        Conditions::parse_in(headers, None)
    }

    /// Parses the headers of a row request. ETags from other tables never match.
    pub(crate) fn parse_in(headers: &RequestHeaders<'_>, scope: Option<TagScope>) -> HttpResult<Conditions> {
        Ok(Conditions {
            if_match: tags("If-Match", &headers.if_match, scope)?,
            if_none_match: tags("If-None-Match", &headers.if_none_match, scope)?,
            modified_since: headers.if_modified_since.and_then(date),
            unmodified_since: headers.if_unmodified_since.and_then(date),
        })
    }

    /// Evaluates a read's conditions against a value's timestamp, in the order specified by RFC
    /// 9110 §13.2.2.
    pub(crate) fn weigh(&self, time: TxClock) -> Verdict {
        match (&self.if_match, self.unmodified_since) {
            (Some(tags), _) if !tags.contain(time) => return Verdict::Failed("If-Match"),
            (None, Some(date)) if start_of_second(date) < time => {
                return Verdict::Failed("If-Unmodified-Since");
            }
            _ => {}
        }
        match (&self.if_none_match, self.modified_since) {
            (Some(tags), _) if tags.contain(time) => Verdict::NotModified,
            (None, Some(date)) if time <= start_of_second(date) => Verdict::NotModified,
            _ => Verdict::Send,
        }
    }

    /// Parses a write's preconditions from its headers. A malformed date is an error here, because
    /// the write would otherwise be unconditional.
    pub(crate) fn of_write(headers: &RequestHeaders<'_>, scope: TagScope) -> HttpResult<Vec<Expect>> {
        let conditions = Conditions::parse_in(headers, Some(scope))?;
        if headers.if_unmodified_since.is_some() && conditions.unmodified_since.is_none() {
            return Err(Problem::bad_request(
                "Bad If-Unmodified-Since. Send an HTTP date, or a timestamp in Condition-TxClock. Nothing changed.",
            ));
        }
        Ok(conditions.into_expects())
    }

    /// Converts the conditions into write preconditions. `If-Modified-Since` does not apply to
    /// writes.
    pub(crate) fn into_expects(self) -> Vec<Expect> {
        let mut expects = Vec::new();
        match self.if_match {
            Some(Tags::Any) => expects.push(Expect::Live),
            Some(Tags::Listed(times)) => expects.push(Expect::VersionIn(times)),
            None => {
                if let Some(date) = self.unmodified_since {
                    expects.push(Expect::NotAfter(start_of_second(date)));
                }
            }
        }
        match self.if_none_match {
            Some(Tags::Any) => expects.push(Expect::Absent),
            Some(Tags::Listed(times)) => expects.push(Expect::VersionNotIn(times)),
            None => {}
        }
        expects
    }
}

/// The latest timestamp in a row request's headers, if any. Malformed headers are left for the
/// handlers to report.
#[inline]
pub(crate) fn latest_in_headers(headers: &RequestHeaders<'_>) -> Option<TxClock> {
    let single =
        headers.read.or(headers.condition).or(headers.if_modified_since).or(headers.if_unmodified_since);
    if single.is_none() && headers.if_match.is_empty() && headers.if_none_match.is_empty() {
        return None;
    }
    let conditions = Conditions::parse(headers).unwrap_or_default();
    let dates = [conditions.modified_since, conditions.unmodified_since];
    let dates = dates.map(|date| date.map(start_of_second));
    let tags = [conditions.if_match, conditions.if_none_match].map(|tags| match tags {
        Some(Tags::Listed(times)) => times.into_iter().max(),
        _ => None,
    });
    let clocks = [headers.read_clock(), headers.condition_clock()].map(Result::unwrap_or_default);
    [dates, tags, clocks].into_iter().flatten().max().flatten()
}

/// The latest timestamp in a condition of a batch operation.
pub(crate) fn latest_in(expect: &Expect) -> Option<TxClock> {
    match expect {
        Expect::VersionIn(times) | Expect::VersionNotIn(times) => times.iter().copied().max(),
        Expect::NotAfter(time) => Some(*time),
        _ => None,
    }
}

/// The conditions of one batch operation, given as JSON fields instead of headers.
pub(crate) fn expects_of(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
    unchanged_since: Option<TxClock>,
    scope: Option<TagScope>,
) -> HttpResult<Vec<Expect>> {
    let parse = |name, text: Option<&str>| {
        if text.is_some_and(|text| text.split(',').nth(BATCH_ETAGS_MAX).is_some()) {
            return Err(Problem::too_large(name, BATCH_ETAGS_MAX, "ETags"));
        }
        let value = text.map(HeaderValue::from_str).transpose();
        let value = value.map_err(|_| Problem::bad_request(format!("Bad ETag in {name}.")))?;
        tags(name, &value.iter().collect::<Vec<_>>(), scope)
    };
    let conditions = Conditions {
        if_match: parse("ifMatch", if_match)?,
        if_none_match: parse("ifNoneMatch", if_none_match)?,
        ..Conditions::default()
    };
    let mut expects = conditions.into_expects();
    expects.extend(unchanged_since.map(Expect::NotAfter));
    Ok(expects)
}

/// The instant that an HTTP date stands for. If a date covered its whole second, a condition would
/// miss a second write within that second. See [`put_version`](super::reply::put_version).
fn start_of_second(seconds: u64) -> TxClock {
    TxClock(seconds.saturating_mul(1_000_000))
}

/// An HTTP date as seconds since the Unix epoch.
fn date(value: &HeaderValue) -> Option<u64> {
    let date = httpdate::parse_http_date(value.to_str().ok()?).ok()?;
    Some(date.duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs()))
}

/// Parses an ETag list: either `*` alone, or versions in `TxClock` syntax, such as `"0x4FC"`,
/// `0x4FC` or `W/"0x4FC"`. Returns `None` if the header is missing.
fn tags(name: &'static str, values: &[&HeaderValue], scope: Option<TagScope>) -> HttpResult<Option<Tags>> {
    if values.is_empty() {
        return Ok(None);
    }
    let mut times = Vec::new();
    let mut any = false;
    for value in values {
        let bad = |entry: &str| {
            Problem::bad_request(format!(
                "Bad ETag in {name}: {}. Send * or versions as returned by this server, such as \
                 \"0x4FC23BE9A3251\".",
                clip(entry)
            ))
        };
        let text = value.to_str().map_err(|_| bad("bytes that are not ASCII"))?;
        for entry in text.split(',').map(str::trim).filter(|e| !e.is_empty()) {
            match entry_time(entry, scope, matches!(name, "If-Match" | "ifMatch")) {
                Some(time) => times.push(time),
                None if entry == "*" => any = true,
                None => return Err(bad(entry)),
            }
        }
    }
    match (any, times.is_empty()) {
        (true, true) => Ok(Some(Tags::Any)),
        (false, false) => Ok(Some(Tags::Listed(times))),
        _ => Err(Problem::bad_request(format!(
            "Bad ETag list in {name}: expected either * alone or at least one version."
        ))),
    }
}

/// The version in an ETag, or zero if the ETag might belong to another table or cell. If
/// `trusts_bare` is set, an unquoted number is accepted as the `time` of a row in this table, as
/// returned by scans.
fn entry_time(entry: &str, scope: Option<TagScope>, trusts_bare: bool) -> Option<TxClock> {
    let entry = entry.strip_prefix("W/").or_else(|| entry.strip_prefix("w/")).unwrap_or(entry);
    let inner = entry.strip_prefix('"').map_or(Some(entry), |rest| rest.strip_suffix('"'))?;
    let (time, table) = inner.split_once('-').map_or((inner, None), |(time, table)| (time, Some(table)));
    let (time, table) = (TxClock(parse_u64(time).ok()?), table.map(parse_u64).transpose().ok()?);
    let is_own = |scope: TagScope| match table {
        Some(table) => table == scope.table.0 || table == scope.table.0 ^ scope.site.0,
        None => scope.taken_over <= time || (trusts_bare && inner == entry),
    };
    Some(if scope.is_none_or(is_own) { time } else { TxClock::ZERO })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::reply::{ETAG_BYTES_MAX, write_etag};
    use http::HeaderMap;
    use proptest::prelude::*;

    fn etag(time: TxClock) -> String {
        String::from_utf8(write_etag(&mut [0; ETAG_BYTES_MAX], time).to_vec()).unwrap()
    }

    fn conditions(pairs: &[(&'static str, &str)]) -> HttpResult<Conditions> {
        let mut map = HeaderMap::new();
        for (name, value) in pairs {
            map.append(*name, HeaderValue::from_str(value).unwrap());
        }
        Conditions::parse(&RequestHeaders::pick(&map))
    }

    const T: TxClock = TxClock(1_435_000_000_500_000);
    const T_DATE: &str = "Mon, 22 Jun 2015 19:06:41 GMT";
    const BEFORE: &str = "Mon, 22 Jun 2015 19:06:40 GMT";

    fn weigh(pairs: &[(&'static str, &str)]) -> Verdict {
        conditions(pairs).unwrap().weigh(T)
    }

    #[test]
    fn etags_are_read_quoted_bare_and_weak() {
        for list in ["\"0x10\"", "0x10", "W/\"0x10\"", "\"0xF\" , 0x10", "16", "\"16\","] {
            let tags = conditions(&[("if-match", list)]).unwrap().if_match.unwrap();
            assert!(tags.contain(TxClock(16)), "{list}");
            assert!(!tags.contain(TxClock(17)), "{list}");
        }
        assert_eq!(conditions(&[("if-none-match", "*")]).unwrap().if_none_match, Some(Tags::Any));
    }

    #[test]
    fn an_etag_is_the_time_in_hexadecimal_without_leading_zeros() {
        assert_eq!(etag(TxClock(0x4_FC23_BE9A_3251)), "\"0x4FC23BE9A3251\"");
        assert_eq!((etag(TxClock::ZERO), etag(TxClock(16))), ("\"0x0\"".into(), "\"0x10\"".into()));
        assert_eq!(etag(TxClock::MAX), "\"0xFFFFFFFFFFFFFFFF\"");
    }

    #[test]
    fn a_list_over_several_lines_is_one_list() {
        let tags = conditions(&[("if-match", "0x1"), ("if-match", "0x2")]).unwrap().if_match;
        assert_eq!(tags, Some(Tags::Listed(vec![TxClock(1), TxClock(2)])));
    }

    #[test]
    fn what_is_no_etag_is_refused_and_named() {
        for (name, list) in [
            ("if-match", "\"abc\""),
            ("if-none-match", "\"0x10"),
            ("if-match", ""),
            ("if-match", "*, 0x1"),
            ("if-none-match", "W/"),
            ("if-none-match", "\"0x10\" \"0x11\""),
        ] {
            let problem = conditions(&[(name, list)]).unwrap_err();
            assert!(problem.detail.to_ascii_lowercase().contains(name), "{list}: {}", problem.detail);
        }
    }

    #[test]
    fn reads_are_weighed_in_the_order_of_rfc_9110() {
        let tag = etag(T);
        assert_eq!(weigh(&[]), Verdict::Send);
        assert_eq!(weigh(&[("if-none-match", &tag)]), Verdict::NotModified);
        assert_eq!(weigh(&[("if-none-match", "*")]), Verdict::NotModified);
        assert_eq!(weigh(&[("if-none-match", "0x1")]), Verdict::Send);
        assert_eq!(weigh(&[("if-match", "0x1")]), Verdict::Failed("If-Match"));
        assert_eq!(weigh(&[("if-match", &tag), ("if-unmodified-since", BEFORE)]), Verdict::Send);
        assert_eq!(weigh(&[("if-unmodified-since", BEFORE)]), Verdict::Failed("If-Unmodified-Since"));
        assert_eq!(weigh(&[("if-unmodified-since", T_DATE)]), Verdict::Send);
        assert_eq!(weigh(&[("if-modified-since", T_DATE)]), Verdict::NotModified);
        assert_eq!(weigh(&[("if-modified-since", BEFORE)]), Verdict::Send);
        // An ETag takes precedence over the coarser date.
        assert_eq!(weigh(&[("if-none-match", "0x1"), ("if-modified-since", T_DATE)]), Verdict::Send);
    }

    #[test]
    fn a_date_that_is_none_is_ignored() {
        assert_eq!(conditions(&[("if-modified-since", "yesterday")]).unwrap(), Conditions::default());
        assert_eq!(conditions(&[("if-unmodified-since", "1435000000")]).unwrap(), Conditions::default());
    }

    #[test]
    fn writes_demand_what_their_headers_say() {
        let expects = |pairs: &[(&'static str, &str)]| conditions(pairs).unwrap().into_expects();
        assert_eq!(expects(&[("if-match", "*")]), [Expect::Live]);
        assert_eq!(expects(&[("if-none-match", "*")]), [Expect::Absent]);
        assert_eq!(expects(&[("if-match", "0x1")]), [Expect::VersionIn(vec![TxClock(1)])]);
        assert_eq!(expects(&[("if-none-match", "0x1")]), [Expect::VersionNotIn(vec![TxClock(1)])]);
        let limit = expects(&[("if-unmodified-since", T_DATE)]);
        assert_eq!(limit, [Expect::NotAfter(TxClock(1_435_000_001_000_000))]);
        assert!(limit[0].holds(T, true), "the date that we send as Last-Modified has to pass");
        assert_eq!(expects(&[("if-modified-since", T_DATE)]), []);
    }

    proptest! {
        #[test]
        fn our_own_etags_are_understood(time in any::<u64>()) {
            prop_assert_eq!(etag(TxClock(time)), format!("\"0x{time:X}\""));
            let tags = conditions(&[("if-match", &etag(TxClock(time)))]).unwrap().if_match;
            prop_assert_eq!(tags, Some(Tags::Listed(vec![TxClock(time)])));
        }

        #[test]
        fn arbitrary_lists_never_panic(list in "[ -~]{0,40}") {
            let _ = conditions(&[("if-match", &list), ("if-modified-since", &list)]);
        }
    }
}
