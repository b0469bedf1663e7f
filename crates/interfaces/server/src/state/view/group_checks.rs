//! Checks, repairs and lists of groups. They show and change rows of all tables of a group, so they
//! need the right `access`.

use super::View;
use crate::http::problem::Answer;
use skein_api::geo::checks::{CheckRequest, CheckStep, PeerSums};
use skein_api::geo::listings::{
    DecidedDivergentWrite, DivergentWriteDecision, GeoListing, ListedConflict, ListedDivergentWrite,
};
use skein_model::TxClock;
use skein_model::access::Action;

impl View<'_> {
    pub(crate) async fn check_group(
        &self,
        name: &str,
        request: CheckRequest,
        repairs: bool,
    ) -> Answer<CheckStep> {
        self.check(&Action::Access)?;
        Ok(match repairs {
            true => self.state.geo.repair_group(name, request).await?,
            false => self.state.geo.check_group(name, request).await?,
        })
    }

    pub(crate) async fn sum_replicas(&self, name: &str, at: Option<TxClock>) -> Answer<PeerSums> {
        self.check(&Action::Access)?;
        Ok(self.state.geo.sum_replicas(name, at).await?)
    }

    pub(crate) async fn allow_deletions(&self, name: &str) -> Answer<u64> {
        self.check(&Action::Access)?;
        Ok(self.state.geo.with(self.cell_for_user()).allow_deletions(name, self.deadline()).await?)
    }

    pub(crate) async fn group_conflicts(
        &self,
        name: &str,
        from: Option<&str>,
    ) -> Answer<GeoListing<ListedConflict>> {
        self.check(&Action::Access)?;
        Ok(self.state.geo.group_conflicts(name, from).await?)
    }

    pub(crate) async fn group_divergent_writes(
        &self,
        name: &str,
        from: Option<&str>,
    ) -> Answer<GeoListing<ListedDivergentWrite>> {
        self.check(&Action::Access)?;
        Ok(self.state.geo.group_divergent_writes(name, from).await?)
    }

    pub(crate) async fn decide_divergent_writes(
        &self,
        name: &str,
        decision: DivergentWriteDecision,
    ) -> Answer<GeoListing<DecidedDivergentWrite>> {
        self.check(&Action::Access)?;
        Ok(self.state.geo.decide_divergent_writes(name, decision).await?)
    }
}
