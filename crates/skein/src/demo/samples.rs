//! Sample content for the console's pages: an index, a replication group, and an app with runs.
//! Every request can be repeated, because a demo may continue in a kept directory.

use super::actions::connection;
use super::patiently;
use super::processes::{CELL, PeerAddrs, Processes, SECOND_CELL};
use http::{Method, StatusCode};
use serde_json::json;
use skein_cli::client::Call;
use std::net::SocketAddr;

const APP: &str = include_str!("travel.js");
/// The runs of these bookings succeed, sleep and are rejected, respectively.
const BOOKINGS: [(&str, &str); 3] = [("ann", "OSL"), ("bob", "HND"), ("eve", "MOON")];

/// Sends a request, and retries it while the server is unavailable. A POST queues an app's call.
async fn send(addr: SocketAddr, method: Method, path: &str, body: &str) -> Result<StatusCode, String> {
    let response = patiently(|| async {
        let mut call = Call::new(method.clone(), path).body(body.to_owned());
        if method == Method::POST {
            call = call.header("prefer", "respond-async");
        }
        let response = connection(addr)?.call(call).await.map_err(|e| e.to_string())?;
        if response.status.is_server_error() { Err(response.explanation()) } else { Ok(response) }
    })
    .await?;
    if response.status.is_success() { Ok(response.status) } else { Err(response.explanation()) }
}

/// Indexes the airports, deploys the app and starts its runs.
pub(super) async fn add_index_and_app(peer: PeerAddrs) -> Result<(), String> {
    send(peer.admin, Method::PUT, "/admin/tables/airports", r#"{"index":{"country":"/country"}}"#).await?;
    send(peer.admin, Method::PUT, "/admin/tables/bookings", r#"{"expire":"7d"}"#).await?;
    send(peer.admin, Method::PUT, "/admin/apps/travel", APP).await?;
    for (passenger, to) in BOOKINGS {
        let booking = json!({ "passenger": passenger, "to": to }).to_string();
        send(peer.rows, Method::POST, "/travel@book", &booking).await?;
    }
    Ok(())
}

/// Starts a second cell and replicates one table in each direction. The load uses neither table, so
/// a switchover does not disturb it. Returns the second cell's admin address.
pub(super) async fn add_group(processes: &Processes, peer: PeerAddrs) -> Result<SocketAddr, String> {
    let (rows, admin) = processes.start_second_cell().await?;
    for (table, id, writer, reader, value) in [
        ("gates", "0xDE01", peer.admin, admin, r#"{"gate":"D7","boarding":"09:40"}"#),
        ("weather", "0xDE02", admin, peer.admin, r#"{"celsius":-4,"sky":"snow"}"#),
    ] {
        let (path, settings) = (format!("/admin/tables/{table}"), json!({ "id": id }).to_string());
        send(reader, Method::PUT, &path, &settings).await?;
        if send(writer, Method::PUT, &path, &settings).await? == StatusCode::CREATED {
            send(writer, Method::PUT, &format!("/table/{table}?key=OSL"), value).await?;
        }
    }
    let urls: Vec<String> = processes.list().iter().map(|it| format!("http://{}", it.addrs.rows)).collect();
    let group = json!({
        "cells": {
            "ams": { "cell": CELL, "at": urls },
            "osl": { "cell": SECOND_CELL, "at": [format!("http://{rows}")] },
        },
        "tables": [{ "table": "gates", "writer": "ams" }, { "table": "weather", "writer": "osl" }],
    });
    for cell in [peer.admin, admin] {
        send(cell, Method::PUT, "/admin/groups/flights", &group.to_string()).await?;
    }
    Ok(admin)
}
