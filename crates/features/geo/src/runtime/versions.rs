//! Protocol version negotiation: a request uses the current version, and falls back to the previous
//! one if the other cell responds in that.

use super::Geo;
use crate::rules::messages::{
    LinkReply, LinkRequest, PREVIOUS_VERSION, RESPONSE_BYTES_MAX, VERSION, pack_request, unpack_reply,
    version_of,
};
use skein_api::geo::document::GeoMember;
use skein_model::{CellId, locked};
use skein_storage::blocking;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How long a cell is assumed not to have been upgraded.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// When each cell last rejected the current version.
#[derive(Default)]
pub(super) struct PreviousReleases(Mutex<BTreeMap<CellId, Instant>>);

impl Geo {
    /// Sends a request to the cell with this name. The inner error is that cell's.
    pub(super) async fn exchange(
        &self,
        group: &str,
        cell: &str,
        member: &GeoMember,
        mut request: LinkRequest,
    ) -> Result<Result<LinkReply, String>, String> {
        let rejected = &self.caches.releases.0;
        let is_previous = locked(rejected).get(&member.cell).is_some_and(|at| at.elapsed() < REMEMBERED_FOR);
        let mut version = if is_previous { PREVIOUS_VERSION } else { VERSION };
        loop {
            if version == PREVIOUS_VERSION {
                request.question = request.question.for_previous_version();
            }
            let packed = pack_request(version, request.clone());
            let sent = packed.len();
            let response = self.links.ask(group, cell, member, packed).await?;
            if version_of(&response) < version {
                locked(rejected).insert(member.cell, Instant::now());
                version = PREVIOUS_VERSION;
                continue;
            }
            let bytes = (sent + response.len()) as u64;
            let reply = blocking(move || unpack_reply(&response, RESPONSE_BYTES_MAX)).await;
            return Ok(reply.map_err(|error| error.to_string())??.map(|reply| LinkReply { bytes, ..reply }));
        }
    }
}
