//! `/openapi.json`, generated from the route table, so that it lists exactly what is served.

use serde_json::{Map, Value, json};
use skein_server::http::problem::Kind;
use skein_server::http::reply::JSON;
use skein_server::route::{Description, Parameter, Port, Resource, Routes};

/// Generates the OpenAPI document for a port, as JSON text.
pub fn document(routes: &Routes, port: Port) -> String {
    let paths: Map<_, _> = routes.of(port).map(|it| (it.path.to_owned(), path_item(it))).collect();
    let title = match port {
        Port::Data => "Skein: rows, scans and batches",
        Port::Admin => "Skein: administration",
    };
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": title,
            "version": env!("CARGO_PKG_VERSION"),
            "description": "A distributed, transactional key-value database. The full reference is in docs/http/.",
            "license": { "name": "MIT OR Apache-2.0" },
        },
        "paths": paths,
        "components": { "schemas": schemas() },
    })
    .to_string()
}

fn path_item(resource: &Resource) -> Value {
    let options = json!({
        "summary": "List the supported methods.",
        "responses": { "204": { "description": "The Allow header lists the supported methods." }, "default": problem() },
    });
    let mut item = json!({ "options": options });
    let described = || resource.routes.iter().flat_map(|route| &route.description.parameters);
    let segment = |name| match described().find(|it| it.place == "path" && it.name == name) {
        Some(described) => parameter(described),
        None => parameter(&Parameter::path(name, "")),
    };
    let names = resource.path.split('{').skip(1).filter_map(|rest| rest.split('}').next());
    if resource.path.contains('{') {
        item["parameters"] = names.map(segment).collect();
    }
    for route in &resource.routes {
        for verb in route.verbs {
            item[verb.name().to_ascii_lowercase()] = operation(&route.description);
        }
    }
    if resource.path == "/admin/treode/drives" {
        // TreodeDB's clients expect a plain list of errors.
        item["post"]["responses"]["400"] =
            json!({ "description": "The validation errors.", "content": content((JSON, "Value")) });
    }
    item
}

fn operation(Description { summary, parameters, body, responses, returns }: &Description) -> Value {
    let mut operation = json!({ "summary": summary, "responses": { "default": problem() } });
    for (status, meaning) in responses {
        let response = &mut operation["responses"][status.to_string()];
        response["description"] = (*meaning).into();
        if let (200, Some(returns)) = (status, returns) {
            response["content"] = content(*returns);
            if parameters.iter().any(|it| it.name == "watch") {
                response["content"]["application/x-ndjson"] = json!({});
                response["content"]["text/event-stream"] = json!({});
            }
        }
    }
    let is_body_required = !parameters.iter().any(|it| it.name == "add");
    let parameters: Vec<_> = parameters.iter().filter(|it| it.place != "path").map(parameter).collect();
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    if let Some(body) = body {
        operation["requestBody"] = json!({ "required": is_body_required, "content": content(*body) });
    }
    operation
}

fn parameter(Parameter { name, place, is_required, repeats, description }: &Parameter) -> Value {
    let text = json!({ "type": "string" });
    json!({
        "name": name, "in": place, "required": is_required, "description": description,
        "schema": if *repeats { json!({ "type": "array", "items": text }) } else { text },
    })
}

fn problem() -> Value {
    json!({ "description": "A description of the error.", "content": content(("application/problem+json", "Problem")) })
}

fn content((media_type, schema): (&str, &str)) -> Value {
    json!({ media_type: { "schema": { "$ref": format!("#/components/schemas/{schema}") } } })
}

fn schemas() -> Value {
    let kinds: Vec<String> =
        Kind::ALL.iter().map(|kind| format!("urn:skein:problem:{}", kind.name())).collect();
    let (row, number) =
        (json!({ "$ref": "#/components/schemas/Row" }), json!({ "type": ["integer", "string"] }));
    let hosts = json!({ "type": "array", "items": { "type": ["string", "integer"] } });
    let operation = json!({
        "type": "object",
        "required": ["table", "op"],
        "additionalProperties": false,
        "properties": {
            "table": { "type": "string" },
            "key": { "type": "string" },
            "keyBase64": { "type": "string", "contentEncoding": "base64" },
            "prefix": { "type": "string" },
            "prefixBase64": { "type": "string", "contentEncoding": "base64" },
            "end": { "type": "string" },
            "endBase64": { "type": "string", "contentEncoding": "base64" },
            "is": {}, "from": {}, "to": {}, "through": { "type": "string" },
            "op": { "enum": ["create", "hold", "put", "update", "delete", "add", "merge", "patch", "append"] },
            "value": {},
            "base64": { "type": "string", "contentEncoding": "base64" },
            "contentType": { "type": "string" },
            "encoded": { "type": "boolean" },
            "ifMatch": { "type": "string" },
            "ifNoneMatch": { "type": "string" },
            "orSkip": { "type": "boolean" },
            "create": { "type": "boolean" },
            "at": { "type": "string" },
            "conditionTxClock": number, "expiresIn": number, "by": number, "min": number, "max": number,
        },
    });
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
        "Row": {
            "type": "object",
            "required": ["time"],
            "additionalProperties": false,
            "properties": {
                "key": { "type": "string" },
                "keyBase64": { "type": "string", "contentEncoding": "base64" },
                "time": { "type": "integer" },
                "author": { "type": "string" },
                "expires": { "type": "integer" },
                "idle": { "type": "integer" },
                "large": { "const": true },
                "clipped": { "type": "integer" },
                "exists": { "const": true },
                "value": {},
                "encoded": { "const": true },
            },
        },
        "Rows": {
            "oneOf": [
                { "type": "array", "items": row },
                { "type": "object", "required": ["count"], "properties": { "count": { "type": "integer" } } },
            ],
        },
        "RowsOrNulls": { "type": "array", "items": { "oneOf": [row, { "type": "null" }] } },
        "RowNames": {
            "type": "array",
            "items": {
                "type": "object",
                "required": ["table"],
                "additionalProperties": false,
                "properties": {
                    "table": { "type": "string" },
                    "key": { "type": ["string", "null"] },
                    "keyBase64": { "type": ["string", "null"], "contentEncoding": "base64" },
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
            "items": operation,
        },
        "Reclaim": {
            "type": "object",
            "properties": {
                "table": { "type": "string" },
                "running": { "type": "boolean" },
                "freedBytes": { "type": "integer" },
                "leftBytes": { "type": "integer" },
                "readableBytes": { "type": ["integer", "null"] },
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
