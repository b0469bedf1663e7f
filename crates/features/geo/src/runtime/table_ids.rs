//! Sends requests to cells whose tables may have other IDs. A cell learns another's IDs from the
//! response to a request with the wrong layout.

use super::Geo;
use crate::rules::messages::{LinkReply, LinkRequest, LinkResponse, Question};
use crate::rules::translation::{Translation, common_tables};
use skein_api::geo::document::{GeoMember, Layout};
use skein_catalog::geo::group::{GeoGroup, digest};
use skein_model::{CellId, locked};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// For each group ID and cell, the last layout that differed from this cell's.
#[derive(Default)]
pub(super) struct OtherLayouts(Mutex<BTreeMap<(u64, CellId), Arc<Layout>>>);

impl Geo {
    /// Like [`Geo::exchange`], but with this cell's table IDs and range positions in both messages.
    /// `seen` is the digest of a lineage that this cell has already merged.
    pub(super) async fn exchange_translated(
        &self,
        group: &GeoGroup,
        (cell, member): (&str, &GeoMember),
        question: Question,
        seen: u64,
    ) -> Result<Result<LinkReply, String>, String> {
        let (own, layouts, mut is_retry) = (group.layout(), &self.caches.layouts.0, false);
        loop {
            let mut request = LinkRequest {
                from: self.cell(),
                to: member.cell,
                layout: digest(&own),
                known: [digest(&group.lineage()), seen],
                question: question.clone(),
            };
            let theirs = locked(layouts).get(&(group.id, member.cell)).cloned();
            let translation = theirs.and_then(|theirs| {
                let translation = Translation::between(&own, &theirs)?;
                (request.layout, request.known) = (digest(&*theirs), [seen; 2]);
                translation.question(&mut request.question);
                Some(translation.inverse())
            });
            let mut reply = match self.exchange(&group.name, cell, member, request).await? {
                Ok(reply) => reply,
                Err(why) => return Ok(Err(why)),
            };
            let LinkResponse::OtherLayout(theirs) = &reply.answer else {
                translation.iter().for_each(|translation| translation.reply(&mut reply));
                return Ok(Ok(reply));
            };
            if Translation::between(&own, theirs).is_some() && !std::mem::replace(&mut is_retry, true) {
                locked(layouts).insert((group.id, member.cell), Arc::new(theirs.clone()));
                continue;
            }
            let tables = common_tables(theirs, &own);
            if let Some(lineage) = &mut reply.lineage {
                lineage.translate(|table| tables.get(&table).copied());
            }
            return Ok(Ok(reply));
        }
    }
}
