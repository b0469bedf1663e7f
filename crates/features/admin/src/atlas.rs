//! `/atlas`, `/peers` and `/hosts`: the atlas (shard map), which assigns rows to peers.

use crate::access::add_first_admin;
use bytes::BytesMut;
use http::StatusCode;
use skein_api::operating::{Over, sites_in_atlas};
use skein_catalog::Command;
use skein_catalog::state::additions::PeerSite;
use skein_cell::{HostWeight, PutAtlasError};
use skein_model::{Atlas, CellVersion, Cohort};
use skein_server::View;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::json::push_string;
use skein_server::http::params::RawParams;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{JSON, empty, put_version_tag, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::http::versions::{FACT_BYTES_MAX, stale, unless_known, version_wanted};
use std::collections::BTreeMap;
use std::fmt::Write as _;

pub(crate) fn get(view: &View<'_>, headers: &RequestHeaders<'_>) -> HttpResult {
    let atlas = view.catalog().shown_atlas();
    unless_known(headers, atlas.version, || whole(JSON, atlas.to_json()))
}

pub(crate) async fn put(view: &View<'_>, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> HttpResult {
    let if_version = version_wanted(headers, "the atlas", view.catalog().shown_atlas().version)?;
    let limit = BodyLimit { what: "An atlas", bytes_max: FACT_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let text = skein_files::read_text_from(&body[..], u64::MAX).map_err(|why| {
        Problem::new(Kind::InvalidAtlas, format!("The atlas is not text: {why}. Nothing changed."))
    })?;
    let targets = Atlas::parse_targets(text.as_bytes())
        .map_err(|why| Problem::new(Kind::InvalidAtlas, format!("{why} Nothing changed.")))?;
    let sites = sites_in_atlas(&text)
        .map_err(|why| Problem::new(Kind::InvalidAtlas, format!("Invalid atlas: {why}. Nothing changed.")))?;
    let version = apply(view, targets, if_version).await?;
    store_sites(view, sites).await?;
    let mut response = empty(StatusCode::OK);
    put_version_tag(&mut response, version);
    Ok(response)
}

/// Stores the zones and capacities that came with an atlas. A cell that is being upgraded cannot
/// store them yet, and only plans with them.
async fn store_sites(view: &View<'_>, sites: Vec<Over>) -> HttpResult<()> {
    let site = |over| match over {
        Over::One { host, capacity, domains } => Some((host, PeerSite { domains, capacity })),
        Over::All => None,
    };
    let (sites, cell) = (BTreeMap::from_iter(sites.into_iter().filter_map(site)), view.cell()?);
    if sites.is_empty() || !cell.state().has(CellVersion::V0_10) {
        return Ok(());
    }
    cell.change_catalog(Command::PutSites(sites), view.deadline()).await.map(drop).map_err(|why| {
        let detail =
            format!("The atlas was accepted, but its zones may not be stored: {why}. Send it again.");
        Problem::new(Kind::OutcomeUnknown, detail)
    })
}

/// Sets the target atlas, and returns its version.
pub(crate) async fn apply(view: &View<'_>, targets: Vec<Cohort>, if_version: Option<u64>) -> HttpResult<u64> {
    match view.cell()?.admin().put_atlas(targets, if_version, view.deadline()).await {
        Ok(version) => {
            // A failure can be ignored, because the next change to the access list retries this
            // step.
            let _ = add_first_admin(view).await;
            Ok(version)
        }
        Err(PutAtlasError::Atlas(why)) => {
            Err(Problem::new(Kind::InvalidAtlas, format!("{why} Nothing changed.")))
        }
        Err(PutAtlasError::Stale { current, .. }) => Err(stale("the atlas", current)),
        Err(PutAtlasError::Unsupported { detail }) => {
            Err(Problem::new(Kind::AtlasUnsupported, format!("{detail} Nothing changed.")))
        }
        Err(PutAtlasError::Catalog(error)) => Err(error.into()),
        Err(other) => Err(Problem::new(Kind::Internal, other.to_string())),
    }
}

/// Lists the peers that serve a slice. `/peers` includes their host IDs; `/hosts` does not.
pub(crate) fn peers(view: &View<'_>, query: Option<&str>, with_ids: bool) -> HttpResult {
    let slice = RawParams::parse(query).slice()?;
    Ok(whole(JSON, peers_json(&view.cell()?.monitor().hosts(slice), with_ids)))
}

fn peers_json(hosts: &[HostWeight], with_ids: bool) -> bytes::Bytes {
    let mut out = BytesMut::from(&b"["[..]);
    let announced = hosts.iter().filter(|h| h.addr.is_some() || h.ssl_addr.is_some());
    for (i, host) in announced.enumerate() {
        // Writing to a growable buffer cannot fail.
        let _ = write!(out, "{}{{\"weight\":{}", if i == 0 { "" } else { "," }, host.weight);
        if with_ids {
            let _ = write!(out, ",\"hostId\":\"{}\"", host.host);
        }
        for (name, addr) in [("addr", &host.addr), ("sslAddr", &host.ssl_addr)] {
            let _ = write!(out, ",\"{name}\":");
            match addr {
                Some(addr) => push_string(&mut out, addr),
                None => out.extend_from_slice(b"null"),
            }
        }
        out.extend_from_slice(b"}");
    }
    out.extend_from_slice(b"]");
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::HostId;

    #[test]
    fn peers_without_an_address_are_left_out_and_ids_are_for_peers_only() {
        let host = |host, addr: Option<&str>| HostWeight {
            weight: 1,
            host: HostId(host),
            addr: addr.map(str::to_owned),
            ssl_addr: None,
        };
        let hosts = [host(1, Some("localhost:7070")), host(2, None), host(3, Some("b:1"))];
        assert_eq!(
            peers_json(&hosts, false),
            r#"[{"weight":1,"addr":"localhost:7070","sslAddr":null},{"weight":1,"addr":"b:1","sslAddr":null}]"#
        );
        let with_ids: serde_json::Value = serde_json::from_slice(&peers_json(&hosts, true)).unwrap();
        assert_eq!(with_ids[1]["hostId"], "0x0000000000000003");
        assert_eq!(peers_json(&[], true), "[]");
    }
}
