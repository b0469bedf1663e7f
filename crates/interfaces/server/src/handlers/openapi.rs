//! `/openapi.json`, built from the table of routes, so that it lists exactly what is served.

mod apps;
mod data;
mod groups;

use crate::http::problem::Kind;
use crate::http::route::{MonitorRoute, Port, Route, RouteSpec, Verb, routes};
use serde_json::{Map, Value, json};

/// The OpenAPI document of a port, as JSON text.
pub(crate) fn document(port: Port) -> String {
    let mut paths = Map::new();
    for spec in routes().filter(|spec| spec.ports.contains(&port)) {
        for path in spec.paths {
            paths.insert((*path).to_owned(), path_item(spec, path));
        }
    }
    let title = match port {
        Port::Data => "Skein: rows, scans and batches",
        Port::Admin => "Skein: administration",
    };
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": title,
            "version": env!("CARGO_PKG_VERSION"),
            "description": "A distributed, transactional key-value database. docs/HTTP.md tells the whole contract.",
            "license": { "name": "MIT OR Apache-2.0" },
        },
        "paths": paths,
        "components": { "schemas": schemas(), "parameters": parameters() },
    })
    .to_string()
}

fn path_item(spec: &RouteSpec, path: &str) -> Value {
    let mut item = Map::new();
    let in_path: Vec<Value> = ["table", "name", "key", "catalogKey", "fact", "group", "app", "handler"]
        .iter()
        .filter(|name| path.contains(&format!("{{{name}}}")))
        .map(|name| reference("parameters", name))
        .collect();
    if !in_path.is_empty() {
        item.insert("parameters".to_owned(), Value::Array(in_path));
    }
    for verb in spec.verbs.iter().chain([&Verb::Options]) {
        item.insert(verb.name().to_ascii_lowercase(), operation(spec.route, *verb));
    }
    Value::Object(item)
}

fn operation(route: Route, verb: Verb) -> Value {
    let facts = facts(route, verb);
    let mut responses = Map::new();
    for (status, what) in facts.answers {
        let mut response = json!({ "description": what });
        if let (200, Some(media)) = (status, facts.media) {
            response["content"] = content(media, facts.schema);
        }
        responses.insert(status.to_string(), response);
    }
    responses.insert(
        "default".to_owned(),
        json!({
            "description": "What went wrong.",
            "content": content("application/problem+json", Some("Problem")),
        }),
    );
    let mut operation = json!({ "summary": facts.summary, "responses": responses });
    if !facts.parameters.is_empty() {
        operation["parameters"] =
            facts.parameters.iter().map(|name| reference("parameters", name)).collect::<Vec<_>>().into();
    }
    if let Some((media, schema)) = facts.body {
        operation["requestBody"] = json!({ "required": true, "content": content(media, Some(schema)) });
    }
    operation
}

fn content(media: &str, schema: Option<&str>) -> Value {
    json!({ media: { "schema": schema.map_or(json!({}), |name| reference("schemas", name)) } })
}

fn reference(kind: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{kind}/{name}") })
}

/// The description of one method of one route.
struct Facts {
    summary: &'static str,
    parameters: Vec<&'static str>,
    body: Option<(&'static str, &'static str)>,
    answers: Vec<(u16, &'static str)>,
    media: Option<&'static str>,
    schema: Option<&'static str>,
}

const READ: [&str; 10] = [
    "Cell",
    "After",
    "Prefer",
    "Read-TxClock",
    "Cache-Control",
    "Condition-TxClock",
    "If-Match",
    "If-None-Match",
    "If-Modified-Since",
    "If-Unmodified-Since",
];
const WRITE: [&str; 7] = [
    "Cell",
    "Copies",
    "Transaction-ID",
    "Condition-TxClock",
    "If-Match",
    "If-None-Match",
    "If-Unmodified-Since",
];
const TOO_FEW_COPIES: (u16, &str) = (202, "Written here, but not in all cells that Copies asks for.");
const SCAN: [&str; 15] = [
    "scanKey", "prefix", "keys", "count", "reverse", "time", "end", "since", "until", "pick", "slice",
    "nslices", "limit", "watch", "clip",
];

fn facts(route: Route, verb: Verb) -> Facts {
    let plain = |summary, media, schema| Facts {
        summary,
        parameters: Vec::new(),
        body: None,
        answers: vec![(200, "Done.")],
        media: Some(media),
        schema,
    };
    let of_a_peer = |facts| Facts { parameters: vec!["host"], ..facts };
    let json = "application/json";
    match (route, verb) {
        (_, Verb::Options) => Facts {
            summary: "List the methods.",
            parameters: Vec::new(),
            body: None,
            answers: vec![(204, "The header Allow lists the methods.")],
            media: None,
            schema: None,
        },
        (Route::Scan, Verb::Delete) => Facts {
            summary: "Delete the rows of a range.",
            parameters: vec!["scanKey", "prefix", "end"],
            body: None,
            answers: vec![(200, "How many rows there were; with more, repeat the request.")],
            media: Some(json),
            schema: None,
        },
        (Route::Scan, _) => Facts {
            summary: "Scan the table.",
            parameters: SCAN.into_iter().chain(data::QUERY).chain(["Accept", "Cell", "After"]).collect(),
            answers: vec![(200, "The selected versions, in key order; Link leads to the next page.")],
            ..plain("", json, Some("Rows"))
        },
        (Route::Table | Route::Row, Verb::Get | Verb::Head) => {
            let mut facts = Facts {
                summary: "Read a row.",
                parameters: READ.to_vec(),
                answers: vec![(200, "The value, as it was stored."), (304, "The value is the one known.")],
                ..plain("", json, None)
            };
            facts.parameters.extend(["Range", "If-Range", "upload"]);
            facts.answers.extend(data::READ_ANSWERS);
            if route == Route::Table {
                facts.summary = "Read the row of a key, or scan the table.";
                facts.parameters.extend(SCAN.into_iter().chain(data::QUERY));
                facts.parameters.push("Accept");
            }
            facts
        }
        (Route::Table | Route::Row, _) => {
            let (summary, body) = match verb {
                Verb::Put => ("Write a row, whether or not it exists.", Some((json, "Value"))),
                Verb::Post => ("Create a row that does not exist.", Some((json, "Value"))),
                Verb::Patch => {
                    ("Change a row's value: merge, JSON Patch, add or append.", Some((json, "Value")))
                }
                _ => ("Delete a row.", None),
            };
            let (more, answer) = data::of_write(verb);
            let mut parameters = [&WRITE, more].concat();
            if route == Route::Table {
                parameters.push("rowKey");
            }
            Facts {
                summary,
                parameters,
                body,
                answers: vec![
                    (200, "Written; Value-TxClock is the time of the new version."),
                    TOO_FEW_COPIES,
                    answer,
                ],
                media: None,
                schema: None,
            }
        }
        (Route::BatchWrite, _) => Facts {
            summary: "Write many rows whole or not at all.",
            parameters: vec!["Transaction-ID", "Condition-TxClock", "Cell", "Copies"],
            body: Some((json, "Batch")),
            answers: vec![(200, "Written; Value-TxClock is the time of all new versions."), TOO_FEW_COPIES],
            media: None,
            schema: None,
        },
        (Route::BatchRead, _) => Facts {
            parameters: vec!["Read-TxClock", "Cell", "After"],
            body: Some((json, "Value")),
            answers: vec![(200, "The rows in the order of the request, with null for each that is missing.")],
            ..plain("Read many rows as they are at one time.", json, Some("Rows"))
        },
        (Route::TxStatus, _) => Facts {
            summary: "The outcome of a transaction. Aborts an undecided one, unless look is set.",
            parameters: vec!["requiredTransaction-ID", "look"],
            body: None,
            answers: vec![
                (200, "Committed; Value-TxClock is its time."),
                (404, "With look: not decided."),
                (409, "Aborted."),
            ],
            media: None,
            schema: None,
        },
        (Route::Atlas, Verb::Put) => Facts {
            summary: "Set a target atlas: other hosts for the cohorts, or another number of cohorts.",
            parameters: vec!["If-Match", "onlyAbsent"],
            body: Some((json, "Atlas")),
            media: None,
            ..plain("", json, None)
        },
        (Route::Atlas, _) => Facts {
            parameters: vec!["If-None-Match"],
            answers: vec![
                (200, "The cohorts; ETag is their version."),
                (304, "The version is the one known."),
            ],
            ..plain("The cohorts of the cell.", json, Some("Atlas"))
        },
        (Route::Peers | Route::Hosts, _) => Facts {
            summary: "The peers that store part of a slice.",
            parameters: vec!["slice", "nslices"],
            ..plain("", json, Some("Peers"))
        },
        (Route::Schema, Verb::Put) => Facts {
            summary: "Replace the schema.",
            parameters: vec!["If-Match", "onlyAbsent"],
            body: Some(("text/plain", "Text")),
            answers: vec![
                (200, "In force; ETag is its version."),
                (409, "It leaves out tables that have rows, and has no If-Match."),
            ],
            media: None,
            ..plain("", json, None)
        },
        (Route::Schema, _) => Facts {
            parameters: vec!["If-None-Match"],
            answers: vec![(200, "The text; ETag is its version."), (304, "The version is the one known.")],
            ..plain("The schema, as it was put.", "text/plain", Some("Text"))
        },
        (Route::Tables, _) => plain("The tables on this host.", json, None),
        (Route::AdminTable, Verb::Get | Verb::Head) => plain("One table, as in the list.", json, None),
        (Route::AdminTable, Verb::Delete) => Facts {
            parameters: vec!["now"],
            ..plain("Drop a table. It can be restored for a while.", json, None)
        },
        (Route::Backups, Verb::Post) => {
            plain("For skein backup create: a part of a backup.", "application/octet-stream", None)
        }
        (Route::Backups, _) => plain("The state of each target of scheduled backups.", json, None),
        (Route::BackupSchedule, Verb::Put) => {
            Facts { body: Some((json, "Value")), ..plain("Replace the schedule of backups.", json, None) }
        }
        (Route::BackupSchedule, _) => plain("The schedule of backups.", json, None),
        (Route::Rewind, _) => Facts {
            parameters: vec!["to", "scanKey"],
            ..plain("Give the rows the values that they had at a time.", json, None)
        },
        (Route::TableRows, Verb::Put) => plain("For skein restore: the rows of a range.", json, None),
        (Route::TableRows, _) => {
            Facts { parameters: vec!["now"], ..plain("Delete all rows of a table at one time.", json, None) }
        }
        (Route::RestoreTable, _) => {
            Facts { parameters: vec!["as"], ..plain("Return a dropped table to use.", json, None) }
        }
        (Route::PurgeTable, _) => plain("Delete the rows of a dropped table for good.", json, None),
        (Route::AdminTable, _) => Facts {
            body: Some((json, "Table")),
            answers: vec![(200, "The table exists, and has these settings now."), (201, "It was created.")],
            ..plain("Create a table of this name, or change its settings.", json, Some("Table"))
        },
        (Route::Reclaim, Verb::Post) => Facts {
            answers: vec![
                (200, "Done on all peers that answer."),
                (202, "The reclaim is running; GET returns its progress."),
            ],
            ..plain("Free the disk space of a table's deleted data now.", json, Some("Reclaim"))
        },
        (Route::Reclaim, _) => plain(
            "How much space a table's deleted data takes, and how far a reclaim is.",
            json,
            Some("Reclaim"),
        ),
        (Route::CatalogKey, Verb::Put) => Facts {
            summary: "Write a key of the catalog.",
            parameters: vec!["If-Match", "onlyAbsent"],
            body: Some((json, "Value")),
            answers: vec![(200, "Written; ETag is the key's new version.")],
            media: None,
            schema: None,
        },
        (Route::CatalogKey, Verb::Delete) => Facts {
            summary: "Remove a key of the catalog.",
            parameters: vec!["If-Match"],
            body: None,
            answers: vec![(200, "The key has no value now.")],
            media: None,
            schema: None,
        },
        (Route::CatalogKey, _) => Facts {
            parameters: vec!["local", "watchKey", "timeout", "If-Match", "If-None-Match"],
            answers: vec![
                (200, "The value, as it was stored; ETag is its version."),
                (304, "The version is the one known, or nothing changed while it was watched."),
            ],
            ..plain("Read a key of the catalog, or wait until it changes.", json, None)
        },
        (Route::Catalog, _) => Facts {
            parameters: vec!["prefix", "after", "limit", "local"],
            answers: vec![(200, "Keys, versions and values in key order; Link leads to the next page.")],
            ..plain("List keys of the catalog.", json, Some("Keys"))
        },
        (Route::Topology, _) => Facts {
            parameters: vec!["If-None-Match"],
            answers: vec![(200, "Done."), (304, "Nothing but the commit index has changed.")],
            ..plain(
                "The catalog's members, the leader of each cohort, and the addresses of the peers.",
                json,
                None,
            )
        },
        (Route::Monitor(route), _) => monitor(route, verb),
        (Route::Group(route), _) => groups::describe(route, verb),
        (Route::App(route), _) => apps::describe(route, verb),
        (Route::Drain, _) => of_a_peer(plain("Make a peer hand over what it leads.", json, None)),
        (Route::Drives, Verb::Post) => Facts {
            parameters: vec!["host"],
            body: Some((json, "Value")),
            media: None,
            ..plain("Attach drives to a peer, or begin to drain them.", json, None)
        },
        (Route::Drives, _) => of_a_peer(plain("The drives of a peer.", json, None)),
        (Route::Rejoin, _) => of_a_peer(plain("Let a peer lead again.", json, None)),
        (Route::Forget, _) => Facts {
            parameters: vec!["requiredHost"],
            ..plain(
                "Give up the directory of a host, so that it may come back with an empty one.",
                json,
                None,
            )
        },
        (Route::Recovery, Verb::Post) => Facts {
            parameters: vec!["requiredPlan", "keepHost"],
            ..plain("Carry out a plan for a forced recovery. Acknowledged writes may be lost.", json, None)
        },
        (Route::Recovery, _) => Facts {
            parameters: vec!["keepHost"],
            ..plain("The plan for a forced recovery: what each reachable replica has.", json, None)
        },
        (Route::Status, _) => plain("How the cell is doing: peers, cohorts, moves, the catalog.", json, None),
        (Route::Ping, _) => plain("Answers pong.", "text/plain", Some("Text")),
        (Route::OpenApi, _) => plain("This document.", json, None),
        (Route::Live, _) => plain("Whether the process lives.", "text/plain", Some("Text")),
        (Route::Ready, _) => Facts {
            answers: vec![(200, "Rows are served."), (503, "They are not; the problem says why.")],
            ..plain("Whether rows are served.", "text/plain", Some("Text"))
        },
        (Route::Access, Verb::Put) => Facts {
            parameters: vec!["If-Match", "onlyAbsent"],
            body: Some(("text/plain", "Text")),
            answers: vec![(200, "In force; waitsFor lists the peers that cannot be reached.")],
            ..plain("Replace the access list.", json, None)
        },
        (Route::Access, _) => Facts {
            parameters: vec!["If-None-Match"],
            answers: vec![(200, "The text; ETag is its version."), (304, "The version is the one known.")],
            ..plain("The access list: users, roles and rights.", "text/plain", Some("Text"))
        },
        (Route::Tokens, Verb::Post) => Facts {
            body: Some((json, "Value")),
            ..plain("Add a token to a user, and the user, too, if may says its rights.", json, None)
        },
        (Route::Tokens, Verb::Delete) => Facts {
            parameters: vec!["tokenId", "user"],
            ..plain("End one token, or all of a user.", json, None)
        },
        (Route::Audit, _) => plain("The latest changes of the cell by its users.", json, None),
        (Route::Tokens, _) => plain("The users and their tokens, without secrets.", json, None),
        (Route::Metrics, _) => plain("Metrics for Prometheus.", "text/plain", Some("Text")),
    }
}

fn monitor(route: MonitorRoute, verb: Verb) -> Facts {
    let (json, text) = (Some(("application/json", "Value")), Some(("text/plain", "Text")));
    let (summary, parameters, body) = match route {
        MonitorRoute::Stats => ("Statistics by category, or the categories.", vec!["of", "host"], None),
        MonitorRoute::Series => ("The main figures over time.", vec!["span", "of", "host"], None),
        MonitorRoute::Log => ("The last lines of a peer's log.", vec!["afterTime", "host"], None),
        MonitorRoute::Query => ("Ask all peers about their facts.", vec![], text),
        MonitorRoute::Fact if verb == Verb::Put => ("Publish a fact of this host.", vec!["Expires-In"], json),
        MonitorRoute::Fact => ("Retract a fact of this host.", vec![], None),
        MonitorRoute::Plan => ("What another atlas would move. Changes nothing.", vec![], json),
        MonitorRoute::Balance if verb == Verb::Put => ("Balance the atlas every day.", vec![], json),
        MonitorRoute::Balance if verb == Verb::Delete => ("Switch daily balancing off.", vec![], None),
        MonitorRoute::Balance => ("The schedule of balancing, and its last run.", vec![], None),
        MonitorRoute::Cancel => ("Leave the rows that are moving where they are.", vec![], None),
    };
    let answers = vec![(if route == MonitorRoute::Fact { 204 } else { 200 }, "Done.")];
    Facts { summary, parameters, body, answers, media: Some("application/json"), schema: None }
}

fn parameters() -> Value {
    let parameter = |name: &str, place: &str, what: &str| {
        json!({
            "name": name, "in": place, "required": place == "path", "description": what,
            "schema": { "type": "string" },
        })
    };
    let clock = "A timestamp: microseconds since 1970, decimal, 0x hexadecimal, or leading-0 octal. At most 2 s \
                 in the future; the request waits until then.";
    let tags = "* or versions such as \"0x4FC23BE9A3251\".";
    let mut all = json!({
        "table": parameter("table", "path", "The table's ID such as 0x1, or its name."),
        "name": parameter("name", "path", "The table's name in the schema."),
        "key": parameter("key", "path", "The row's key, percent-encoded once; a slash is %2F."),
        "catalogKey": parameter("catalogKey", "path", "The key, UTF-8, percent-encoded once; a slash is %2F."),
        "onlyAbsent": parameter("If-None-Match", "header", "*: only if there is none yet."),
        "local": parameter("local", "query", "true: what a member of the catalog has at hand will do."),
        "watchKey": parameter("watch", "query", "Wait until the key is at another version than this; 0: has no value."),
        "timeout": parameter("timeout", "query", "How long to watch, such as 30s; at most 60s."),
        "keys": parameter("keys", "query", "Only keys and times, without values. Needs no value."),
        "count": parameter("count", "query", "Answer only how many there are. Needs no value."),
        "reverse": parameter("reverse", "query", "The highest key first. Needs no value."),
        "now": parameter("now", "query", "Delete the history, too, and free the space. Needs no value."),
        "to": parameter("to", "query", "A time in the past, in microseconds since 1970."),
        "as": parameter("as", "query", "Another name for the table."),
        "prefix": parameter("prefix", "query", "Only keys that begin so."),
        "look": parameter("look", "query", "Of any value: only look, and abort nothing."),
        "tokenId": parameter("id", "query", "The ID of a token."),
        "user": parameter("user", "query", "The name of a user."),
        "after": parameter("after", "query", "Only keys after this one."),
        "requiredHost": parameter("host", "query", "The host's ID."),
        "rowKey": parameter("key", "query", "The row's key."),
        "scanKey": parameter("key", "query", "The row's key; of a scan, where it begins."),
        "time": parameter("time", "query", "On the first key, begin at its newest version at or before this time."),
        "end": parameter("end", "query", "Stop before this key."),
        "since": parameter("since", "query", "Versions after this time only."),
        "until": parameter("until", "query", "Versions at or before this time only."),
        "pick": parameter("pick", "query", "latest, between or through."),
        "slice": parameter("slice", "query", "Which of nslices shares of the table."),
        "nslices": parameter("nslices", "query", "Into how many shares the table is cut: a power of two."),
        "watch": parameter("watch", "query", "Stream the changes after since, without end, instead of scanning."),
        "limit": parameter("limit", "query", "Most rows of a page."),
        "Accept": parameter("Accept", "header", "application/x-ndjson for one JSON object to the line."),
        "If-Modified-Since": parameter("If-Modified-Since", "header", "An HTTP date."),
        "If-Unmodified-Since": parameter("If-Unmodified-Since", "header", "An HTTP date."),
        "If-Match": parameter("If-Match", "header", tags),
        "If-None-Match": parameter("If-None-Match", "header", tags),
        "Read-TxClock": parameter("Read-TxClock", "header", clock),
        "Cache-Control": parameter("Cache-Control", "header", "max-age=N: as it was at most N seconds ago."),
        "Condition-TxClock": parameter("Condition-TxClock", "header", clock),
        "Transaction-ID": parameter("Transaction-ID", "header", "A hexadecimal number or UUID that names the transaction."),
        "requiredTransaction-ID": parameter("Transaction-ID", "header", "Which transaction is meant."),
    });
    all["fact"] = parameter("fact", "path", "The fact's name, such as temperature.");
    all["host"] = parameter("host", "query", "The peer that is meant, if not this one.");
    all["of"] = parameter("of", "query", "The names of categories or series, separated by commas.");
    all["span"] = parameter("span", "query", "1h or 24h.");
    all["afterTime"] = parameter("after", "query", "Only lines after this time.");
    all["Expires-In"] = parameter("Expires-In", "header", "How long it lasts, such as 60 or 5m.");
    all["Cell"] = parameter("Cell", "header", "The ID of the cell that is meant; others answer 412.");
    all["Copies"] = parameter("Copies", "header", "The cells to wait for, as in quorum; within=2s.");
    all["After"] = parameter("After", "header", "The Origin-TxClock of a write to wait for.");
    all["Prefer"] = parameter("Prefer", "header", "lag: the answer has Cell-Lag.");
    all["requiredTransaction-ID"]["required"] = true.into();
    all["clip"] =
        parameter("clip", "query", "Most bytes of each value; clipped is the size of a longer one.");
    all["rowKey"]["required"] = true.into();
    all["requiredHost"]["required"] = true.into();
    all["keepHost"] =
        parameter("keep", "query", "The hosts whose writes stay in a conflict, separated by commas.");
    all["requiredPlan"] = parameter("plan", "query", "The ID of the confirmed plan.");
    all["requiredPlan"]["required"] = true.into();
    for (reference, name, place, is_required, what) in
        groups::PARAMETERS.iter().chain(apps::PARAMETERS).chain(data::PARAMETERS)
    {
        all[*reference] = parameter(name, place, what);
        all[*reference]["required"] = (*is_required).into();
    }
    all
}

fn schemas() -> Value {
    let kinds: Vec<String> =
        Kind::ALL.iter().map(|kind| format!("urn:skein:problem:{}", kind.name())).collect();
    let hosts = json!({ "type": "array", "items": { "type": ["string", "integer"] } });
    json!({
        "Problem": {
            "type": "object",
            "required": ["type", "title", "status", "detail", "instance", "requestId"],
            "properties": {
                "type": { "type": "string", "enum": kinds },
                "title": { "type": "string" },
                "status": { "type": "integer" },
                "detail": { "type": "string" },
                "instance": { "type": "string" },
                "requestId": { "type": "string" },
            },
        },
        "Value": {},
        "Text": { "type": "string" },
        "Rows": {
            "type": "array",
            "items": {
                "type": "object",
                "required": ["time", "value"],
                "properties": {
                    "key": { "type": "string" },
                    "keyBase64": { "type": "string", "contentEncoding": "base64" },
                    "time": { "type": "integer" },
                    "clipped": { "type": "integer" },
                    "value": {},
                    "encoded": { "const": true },
                },
            },
        },
        "Table": {
            "type": "object",
            "properties": {
                "id": { "type": "string" },
                "name": { "type": "string" },
                "created": { "type": "boolean" },
            },
        },
        "Keys": {
            "type": "array",
            "items": {
                "type": "object",
                "required": ["key", "version", "value"],
                "properties": {
                    "key": { "type": "string" },
                    "version": { "type": "integer" },
                    "value": {},
                    "encoded": { "const": true },
                },
            },
        },
        "Batch": {
            "type": "array",
            "items": {
                "type": "object",
                "required": ["table", "op"],
                "properties": {
                    "table": { "type": "string" },
                    "key": { "type": "string" },
                    "keyBase64": { "type": "string", "contentEncoding": "base64" },
                    "op": { "enum": ["create", "hold", "update", "delete"] },
                    "value": {},
                    "base64": { "type": "string", "contentEncoding": "base64" },
                    "contentType": { "type": "string" },
                },
            },
        },
        "Reclaim": {
            "type": "object",
            "properties": {
                "table": { "type": "string" },
                "running": { "type": "boolean" },
                "freedBytes": { "type": "integer" },
                "leftBytes": { "type": "integer" },
                "readableBytes": { "type": "integer" },
                "readableUntil": { "type": ["integer", "null"] },
                "peers": {
                    "type": "array",
                    "items": {
                        "type": "object",
                        "properties": {
                            "host": { "type": "string" },
                            "running": { "type": "boolean" },
                            "freedBytes": { "type": "integer" },
                            "trouble": { "type": ["string", "null"] },
                        },
                    },
                },
            },
        },
        "Atlas": {
            "type": "array",
            "items": {
                "type": "object",
                "properties": {
                    "state": { "enum": ["empty", "settled", "issuing", "moving"] },
                    "hosts": hosts, "origin": hosts, "target": hosts,
                },
            },
        },
        "Peers": {
            "type": "array",
            "items": {
                "type": "object",
                "properties": {
                    "weight": { "type": "integer" },
                    "hostId": { "type": "string" },
                    "addr": { "type": ["string", "null"] },
                    "sslAddr": { "type": ["string", "null"] },
                },
            },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::route::find;
    use std::collections::BTreeSet;

    fn parsed(port: Port) -> Value {
        serde_json::from_str(&document(port)).unwrap()
    }

    #[test]
    fn the_document_lists_what_is_served_and_nothing_else() {
        for port in [Port::Data, Port::Admin] {
            let document = parsed(port);
            let listed: BTreeSet<(String, String)> = document["paths"]
                .as_object()
                .unwrap()
                .iter()
                .flat_map(|(path, item)| {
                    let methods = item.as_object().unwrap().keys().filter(|k| *k != "parameters");
                    methods.map(|m| (path.clone(), m.to_uppercase())).collect::<Vec<_>>()
                })
                .collect();
            let served: BTreeSet<(String, String)> = routes()
                .filter(|spec| spec.ports.contains(&port))
                .flat_map(|spec| spec.paths.iter().map(move |path| (spec, path)))
                .flat_map(|(spec, path)| {
                    spec.allow.split(", ").map(|m| ((*path).to_owned(), m.to_owned())).collect::<Vec<_>>()
                })
                .collect();
            assert_eq!(listed, served);
        }
    }

    #[test]
    fn every_listed_path_is_found_by_the_router() {
        for port in [Port::Data, Port::Admin] {
            for path in parsed(port)["paths"].as_object().unwrap().keys() {
                let concrete = path
                    .replace("{table}", "0x1")
                    .replace("{name}", "fruit")
                    .replace("{key}", "apple")
                    .replace("{catalogKey}", "colour");
                let found = find(port, &concrete).unwrap_or_else(|| panic!("{concrete}"));
                assert!(found.spec.paths.contains(&path.as_str()), "{path}");
            }
        }
    }

    #[test]
    fn every_reference_leads_somewhere() {
        for port in [Port::Data, Port::Admin] {
            let document = parsed(port);
            let mut pending = vec![&document];
            while let Some(value) = pending.pop() {
                match value {
                    Value::Object(members) => {
                        if let Some(Value::String(reference)) = members.get("$ref") {
                            let pointer = reference.strip_prefix('#').unwrap();
                            assert!(document.pointer(pointer).is_some(), "{reference}");
                        }
                        pending.extend(members.values());
                    }
                    Value::Array(items) => pending.extend(items),
                    _ => {}
                }
            }
        }
    }
}
