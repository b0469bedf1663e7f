//! Asks members which cell versions they support.

use crate::handle::{Catalog, Inner};
use crate::link::{CatalogCall, CatalogReply};
use crate::state::upgrade::{PeerVersion, VersionSurvey};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use skein_model::{HostId, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of concurrent requests.
const REQUESTS_MAX: usize = 256;
/// The timeout for one request.
const TIMEOUT: Duration = Duration::from_secs(2);

impl Catalog {
    /// Asks these members for their versions. A response from another directory does not count.
    pub fn survey_versions(&self, members: BTreeMap<HostId, StoreId>) -> BoxFuture<'_, VersionSurvey> {
        let ask = move |(host, store)| async move {
            (host, self.inner.version_of(host).await.filter(|it| it.store == store))
        };
        Box::pin(stream::iter(members).map(ask).buffer_unordered(REQUESTS_MAX).collect())
    }
}

impl Inner {
    pub(crate) fn own_version(&self) -> PeerVersion {
        PeerVersion {
            store: self.me.store,
            supported: self.known.supported(),
            required: self.known.required(),
        }
    }

    async fn version_of(&self, host: HostId) -> Option<PeerVersion> {
        if host == self.me.host {
            return Some(self.own_version());
        }
        match self.ask(host, CatalogCall::Version, Instant::now() + TIMEOUT).await {
            Ok(CatalogReply::Version(version)) => Some(version),
            _ => None,
        }
    }
}
