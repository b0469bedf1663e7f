//! `GET /admin/jobs`: the peers' background jobs.

use crate::relay::{self, PeerRequest};
use skein_api::jobs::{JobList, JobStatus};
use skein_server::View;
use skein_server::http::params::parameter;
use skein_server::http::problem::{HttpResult, json_response};

pub(crate) async fn list(view: &View<'_>, query: Option<&str>) -> HttpResult {
    let (lists, missing): (Vec<Vec<JobStatus>>, _) = match parameter(query, "host") {
        None | Some("all") => relay::ask_all(view, &PeerRequest::Jobs).await?,
        host => {
            (vec![relay::ask(view, relay::host_or_own(view, host)?, PeerRequest::Jobs).await?], Vec::new())
        }
    };
    let mut jobs = lists.concat();
    jobs.sort_by(|a, b| (&a.name, a.host).cmp(&(&b.name, b.host)));
    json_response(&JobList { jobs, missing })
}
