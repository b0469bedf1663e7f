//! `/admin/drives`: lists, attaches and drains a peer's drives.

use crate::relay::{self, PeerRequest};
use bytes::Bytes;
use http::StatusCode;
use serde_json::{Map, Value, json};
use skein_cell::{DriveChange, DriveChangeError, Geometry};
use skein_server::View;
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::params::parameter;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{JSON, empty, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use std::path::PathBuf;

pub(crate) async fn get(view: &View<'_>, query: Option<&str>) -> HttpResult {
    let host = relay::host_or_own(view, parameter(query, "host"))?;
    Ok(whole(JSON, relay::ask::<Value>(view, host, PeerRequest::Drives).await?.to_string()))
}

pub(crate) async fn post(
    view: &View<'_>,
    path: &str,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let host = relay::host_or_own(view, parameter(query, "host"))?;
    let limit = BodyLimit { what: "A drive change request", bytes_max: 64 << 10 };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let value = serde_json::from_slice(&body)
        .map_err(|why| Problem::bad_request(format!("The body is not JSON: {why}. Nothing changed.")))?;
    let Err(problem) = relay::ask::<()>(view, host, PeerRequest::ChangeDrives(value)).await else {
        return Ok(empty(StatusCode::OK));
    };
    let Some(errors) = errors(&problem).filter(|_| path.starts_with("/admin/treode/")) else {
        return Err(problem);
    };
    let mut response = whole(JSON, errors);
    *response.status_mut() = problem.kind.status();
    Ok(response)
}

/// Returns the errors for a request that [`change`] rejected, as a JSON array.
pub(crate) fn errors(problem: &Problem) -> Option<Bytes> {
    problem.members.iter().find(|(name, _)| *name == "errors").map(|(_, errors)| errors.clone())
}

/// Changes this peer's drive configuration.
pub(crate) async fn change(view: &View<'_>, value: &Value) -> HttpResult<()> {
    let mut parser = DrivesParser::default();
    let change = parser.change(value);
    let (kind, messages) = if parser.errors.is_empty() {
        match view.cell()?.admin().change_drives(change).await {
            Ok(()) => return Ok(()),
            Err(DriveChangeError::Invalid(errors)) => (Kind::InvalidDrives, errors),
            Err(DriveChangeError::NoPlace(why)) => (Kind::LastDrive, vec![why]),
            Err(DriveChangeError::Disk(why)) => {
                let detail =
                    format!("The change is not in effect, but may take effect after a restart: {why}.");
                return Err(Problem::new(Kind::DiskFailed, detail));
            }
        }
    } else {
        (Kind::InvalidDrives, [parser.errors, view.cell()?.admin().check_drive_change(change).await].concat())
    };
    let errors = Value::from_iter(messages.iter().map(|it| json!({ "message": it }))).to_string();
    let sentences: Vec<&str> = messages.iter().map(|it| it.trim_end_matches(['.', ' '])).collect();
    let mut problem = Problem::new(kind, format!("{}. Nothing changed.", sentences.join(". ")));
    problem.members.push(("errors", errors.into()));
    Err(problem)
}

/// Parses the valid parts of a request and collects errors for the rest. `at` is the path to a
/// value, such as `attach/0/path`.
#[derive(Default)]
struct DrivesParser {
    errors: Vec<String>,
}

impl DrivesParser {
    fn require<T>(&mut self, found: Option<T>, error: String) -> Option<T> {
        self.errors.extend(found.is_none().then_some(error));
        found
    }

    fn object<'a>(&mut self, value: &'a Value, at: &str, known: &[&str]) -> Option<&'a Map<String, Value>> {
        let object = self.require(value.as_object(), format!("Expected JSON object at {at}"))?;
        // Reject unknown fields. If a typo such as `"drian"` were ignored, the operator would
        // believe that a drain had started.
        let unknown = object.keys().filter(|name| !known.contains(&name.as_str()));
        self.errors.extend(
            unknown.map(|name| format!("Unknown field {}; expected one of {}", clip(name), known.join(", "))),
        );
        Some(object)
    }

    fn array<'a>(&mut self, value: Option<&'a Value>, at: &str) -> &'a [Value] {
        let array = value.and_then(|it| self.require(it.as_array(), format!("Expected JSON array at {at}")));
        array.map_or(&[], Vec::as_slice)
    }

    fn path(&mut self, value: &Value, at: &str) -> Option<PathBuf> {
        let path = value.as_str().filter(|it| !it.is_empty() && !it.contains(char::is_control));
        self.require(path.map(PathBuf::from), format!("Expected {at} be a file path."))
    }

    fn geometry(&mut self, value: &Value, at: &str) -> Option<Geometry> {
        self.object(value, at, &["segmentBits", "blockBits", "diskBytes"])?;
        let mut number = |name: &str, max: i64| {
            let number = value[name].as_i64().filter(|it| (1..=max).contains(it));
            self.require(number, format!("Expected {at}/{name} be a number between 1 and {max}"))
        };
        let (segment, block) = (number("segmentBits", i32::MAX.into()), number("blockBits", i32::MAX.into()));
        let disk_bytes = number("diskBytes", i64::MAX)? as u64;
        let (segment_bits, block_bits) = (segment? as u32, block? as u32);
        if segment_bits < block_bits + 4 {
            self.errors.push(format!("A segment must have at least 16 blocks at {at}"));
        }
        if disk_bytes.checked_shr(segment_bits).unwrap_or(0) < 16 {
            self.errors.push(format!("A drive must have at least 16 segments at {at}"));
        }
        Some(Geometry { segment_bits, block_bits, disk_bytes })
    }

    fn change(&mut self, value: &Value) -> DriveChange {
        let mut change = DriveChange::default();
        let Some(object) = self.object(value, "", &["attach", "drain", "rebalance"]) else { return change };
        for (index, item) in self.array(object.get("attach"), "attach").iter().enumerate() {
            let at = format!("attach/{index}");
            if self.object(item, &at, &["path", "geometry"]).is_some() {
                let path = self.path(&item["path"], &format!("{at}/path"));
                let geometry =
                    item.get("geometry").and_then(|it| self.geometry(it, &format!("{at}/geometry")));
                change.attach.extend(path.map(|path| (path, geometry)));
            }
        }
        for (index, item) in self.array(object.get("drain"), "drain").iter().enumerate() {
            change.drain.extend(self.path(item, &format!("drain/{index}")));
        }
        let rebalance = object.get("rebalance").map_or(Some(false), Value::as_bool);
        change.rebalance =
            self.require(rebalance, "Expected rebalance to be true or false".into()) == Some(true);
        change
    }
}
