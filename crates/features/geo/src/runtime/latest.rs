//! Read-latest, as in Elliptics: reads a row in all cells of its group, and picks the version with
//! the greatest origin.

use super::{Geo, GeoError};
use crate::rules::compare::{CheckQuestion, CheckResponse};
use crate::rules::copies::CopyState;
use crate::rules::coverage::Coverage;
use crate::rules::full_sync::has_first_copy;
use crate::rules::messages::{Copied, LinkResponse, Question, SourceState};
use bytes::Bytes;
use futures_util::future::join_all;
use skein_catalog::geo::group::GeoGroup;
use skein_model::{TableId, TxClock, VersionInfo};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The newest version of a row among the cells that have responded.
pub(crate) struct Latest {
    /// `None` if no cell has a version of the row. An expired value counts as a deletion.
    pub(crate) version: Option<Copied>,
    pub(crate) cells: BTreeMap<String, CopyState>,
}

impl Geo {
    /// Queries all cells in a group, waiting at most until the deadline. Fails only if no cell has
    /// a complete copy.
    pub(crate) async fn latest(
        &self,
        name: &str,
        row: (TableId, Bytes),
        deadline: Instant,
    ) -> Result<Latest, GeoError> {
        let names: Vec<String> = self.group(name)?.document.cells.keys().cloned().collect();
        let mut found = join_all(names.iter().map(|cell| self.version_in(name, cell, &row, deadline))).await;
        let group = self.group(name)?;
        let position = group.position(row.0, &row.1).ok_or(GeoError::Changed)?;
        let spans = group.ranges[position].divergent_spans();
        let is_divergent = |it: &Copied| group.is_divergent(&spans, it.origin);
        let valid =
            || found.iter().flatten().filter(|(version, _)| !version.as_ref().is_some_and(is_divergent));
        if valid().next().is_none() {
            return Err(found.into_iter().find_map(Result::err).unwrap_or(GeoError::Changed));
        }
        let rank = |it: &Copied| (it.origin, it.value.is_none());
        let mut newest = valid().filter_map(|(version, _)| version.clone()).max_by_key(rank);
        // If a cell applied a write but no longer has the row, treat the row as deleted, unless a
        // deletion would have left a tombstone that the cell would still retain.
        for (cell, found) in names.iter().zip(&mut found) {
            if let (Ok((version, coverage)), Some(Copied { origin, .. })) = (&*found, &newest)
                && version.as_ref().is_none_or(|it| it.value.is_none() && it.origin < *origin)
                && coverage.covers(*origin)
            {
                match self.remembers_in(&group, cell, position, origin.time, deadline).await {
                    Ok(true) => {}
                    Ok(false) => newest = None,
                    Err(error) => *found = Err(error),
                }
            }
        }
        let state = |found: &Result<(Option<Copied>, Coverage), GeoError>| match found {
            Err(_) => CopyState::Unreachable,
            Ok((Some(version), _)) if is_divergent(version) => CopyState::Divergent,
            Ok((version, _)) if version.as_ref().map(rank) == newest.as_ref().map(rank) => CopyState::Written,
            Ok(_) => CopyState::Behind { lag: None },
        };
        let cells = names.iter().cloned().zip(found.iter().map(state)).collect();
        if let Some(Copied { origin, ttl, value, .. }) = &mut newest {
            let info = VersionInfo { origin: Some(*origin), ttl: *ttl, ..VersionInfo::default() };
            value.take_if(|_| info.ends(origin.time).is_some_and(|end| end <= self.now()));
        }
        Ok(Latest { version: newest, cells })
    }

    /// Whether a cell retains all of a range's tombstones after a timestamp.
    async fn remembers_in(
        &self,
        group: &GeoGroup,
        cell: &str,
        range: usize,
        since: TxClock,
        deadline: Instant,
    ) -> Result<bool, GeoError> {
        if cell == group.me {
            return self.remembers(group, range, since).await;
        }
        let question = Question::Check(CheckQuestion::Remembers { range, since });
        match self.ask_cell(group, cell, question, 0, deadline).await?.answer {
            LinkResponse::Check(CheckResponse::Remembers(remembers)) => Ok(remembers),
            _ => Err(GeoError::wrong_response(cell)),
        }
    }

    /// Returns one cell's version of a row, and the writes that the cell is known to have applied.
    async fn version_in(
        &self,
        name: &str,
        cell: &str,
        row: &(TableId, Bytes),
        deadline: Instant,
    ) -> Result<(Option<Copied>, Coverage), GeoError> {
        let (group, state, version): (_, SourceState, _) = loop {
            let group = self.group(name)?;
            if cell == group.me {
                let now = self.group_cut(name).await?;
                let version = self.copied_row(row.0, &row.1, now.state.cut).await?;
                break (now.group, now.state, version);
            }
            let question = Question::Keys { at: None, rows: vec![row.clone()] };
            match self.ask_cell(&group, cell, question, 0, deadline).await.map(|it| (it.state, it.answer)) {
                Ok((state, LinkResponse::Keys(mut found))) if found.len() == 1 => {
                    break (group, state, found.remove(0));
                }
                Ok(_) => return Err(GeoError::wrong_response(cell)),
                Err(GeoError::Changed) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        };
        let coverage = state.coverage(group.position(row.0, &row.1).ok_or(GeoError::Changed)?);
        if state.is_rolled_back || !has_first_copy(state.site, &coverage.marks) {
            return Err(GeoError::link(cell, "the cell has no complete copy yet"));
        }
        Ok((version, if state.is_cleaning { Coverage::default() } else { coverage }))
    }
}
