//! Groups, as one request may use them.

use super::View;
use crate::http::problem::Answer;
use bytes::Bytes;
use skein_api::geo::document::GeoDocument;
use skein_api::geo::status::{GeoStatus, NewWriter};
use skein_api::geo::survey::{CellRoutes, GeoPlan};
use skein_catalog::geo::group::GeoGroup;
use skein_model::TableId;
use skein_model::access::Action;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The least time that a request gets if it waits for other cells or for all cohorts.
const PATIENCE: Duration = Duration::from_secs(30);

impl View<'_> {
    fn group_deadline(&self) -> Instant {
        self.deadline().max(Instant::now() + PATIENCE)
    }

    /// Answers another cell of a group.
    pub(crate) async fn answer_link(&self, name: &str, request: Bytes) -> Answer<Bytes> {
        self.check(&Action::Copy(name))?;
        let answer = self.state.geo.answer_link(name, request).await;
        // The user may have lost the right while it waited for changes.
        self.check(&Action::Copy(name))?;
        Ok(answer)
    }

    pub(crate) fn groups(&self) -> Vec<Arc<GeoGroup>> {
        self.state.geo.groups()
    }

    pub(crate) fn group(&self, name: &str) -> Answer<Arc<GeoGroup>> {
        Ok(self.state.geo.group(name)?)
    }

    pub(crate) async fn group_status(&self, name: &str) -> Answer<GeoStatus> {
        Ok(self.state.geo.group_status(name, self.deadline()).await?)
    }

    pub(crate) async fn group_routes(&self, name: &str) -> Answer<Vec<CellRoutes>> {
        Ok(self.state.geo.group_routes(name, self.group_deadline()).await?)
    }

    pub(crate) async fn plan_group(&self, name: &str, document: GeoDocument) -> Answer<GeoPlan> {
        self.check(&Action::Access)?;
        Ok(self.state.geo.plan_group(name, document, Instant::now() + PATIENCE).await?)
    }

    pub(crate) async fn put_group(
        &self,
        name: &str,
        document: GeoDocument,
        if_version: Option<u64>,
    ) -> Answer<Arc<GeoGroup>> {
        self.check(&Action::Access)?;
        Ok(self
            .state
            .geo
            .with(self.cell_for_user())
            .put_group(name, document, if_version, self.group_deadline())
            .await?)
    }

    pub(crate) async fn remove_group(&self, name: &str) -> Answer<Option<Arc<GeoGroup>>> {
        self.check(&Action::Access)?;
        Ok(self.state.geo.with(self.cell_for_user()).remove_group(name, self.deadline()).await?)
    }

    pub(crate) async fn hand_over(
        &self,
        name: &str,
        to: &str,
        table: Option<TableId>,
    ) -> Answer<Vec<NewWriter>> {
        self.check(&Action::Operate)?;
        Ok(self
            .state
            .geo
            .with(self.cell_for_user())
            .hand_over(name, to, table, self.group_deadline())
            .await?)
    }

    pub(crate) async fn take_over(
        &self,
        name: &str,
        lost: BTreeSet<String>,
        table: Option<TableId>,
    ) -> Answer<Vec<NewWriter>> {
        self.check(&Action::Operate)?;
        Ok(self
            .state
            .geo
            .with(self.cell_for_user())
            .take_over(name, lost, table, self.group_deadline())
            .await?)
    }
}
