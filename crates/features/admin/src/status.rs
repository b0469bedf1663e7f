//! `GET /admin/status`: the cell's status as JSON. The `skein` commands parse it with the same
//! types.

use skein_api::operating::{Diagnosis, diagnose};
use skein_api::status::CellStatus;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{JSON, whole};
use skein_server::{Access, View};

#[derive(serde::Serialize)]
struct StatusBody {
    #[serde(flatten)]
    diagnosis: Diagnosis,
    #[serde(flatten)]
    status: CellStatus,
    /// Whether this peer serves requests without credentials.
    open: bool,
}

pub(crate) async fn status(view: &View<'_>) -> HttpResult {
    let status = view.cell()?.monitor().status(view.deadline()).await;
    let open = view.server_config().access != Access::Users && !view.catalog().access.has_users();
    let body = StatusBody { diagnosis: diagnose(&status), status, open };
    let body = serde_json::to_vec(&body);
    // Serialising strings, numbers and lists to JSON cannot fail.
    let body =
        body.map_err(|error| Problem::new(Kind::Internal, format!("cannot serialise the status: {error}")))?;
    Ok(whole(JSON, body))
}

#[cfg(test)]
mod tests {
    use skein_api::alerts::{Alert, AlertKind};
    use skein_api::status::{
        CatalogStatus, CellStatus, CohortState, CohortStatus, MoveStatus, ReplicaStatus, ReportedAlert,
        ReshardStatus,
    };
    use skein_model::{CellId, HostId, RaftGroupId, StoreId};
    use std::collections::BTreeSet;

    #[test]
    fn a_status_reads_back_what_was_written_and_names_ids_as_texts() {
        let hosts = BTreeSet::from([HostId(1), HostId(2), HostId(u64::MAX)]);
        let cohort = CohortStatus {
            index: 0,
            group: RaftGroupId(1),
            state: CohortState::Moving,
            origin: BTreeSet::from([HostId(1)]),
            target: hosts,
            leader: Some(HostId(1)),
            preferred: None,
            term: 7,
            committed: 9,
            replicas: vec![ReplicaStatus {
                host: HostId(1),
                store: StoreId(5),
                votes: true,
                lag: None,
                copy: None,
            }],
            voters_changing: true,
            bytes: Some(10),
            rows: Some(2),
            moving: Some(MoveStatus { bytes: 1, bytes_total: Some(2), ..MoveStatus::default() }),
            failure: None,
        };
        let status = CellStatus {
            cell: CellId(3),
            host: HostId(1),
            alerts: vec![ReportedAlert {
                alert: Alert { kind: AlertKind::PeerDown, subject: "0x2".into(), detail: "why".into() },
                reported_by: HostId(1),
            }],
            atlas_version: 2,
            peers: Vec::new(),
            cohorts: vec![cohort],
            resharding: Some(ReshardStatus {
                from: vec![BTreeSet::from([HostId(1)])],
                to: vec![BTreeSet::from([HostId(2)]); 2],
                slices: 2,
                moved: 1,
                cancelled: false,
            }),
            cohorts_next: None,
            catalog: CatalogStatus::default(),
        };
        let json = serde_json::to_value(&status).unwrap();
        assert_eq!(json["alerts"][0]["name"], "peer-down");
        assert_eq!(json["alerts"][0]["reportedBy"], "0x0000000000000001");
        assert_eq!(json["cohorts"][0]["group"], 1);
        assert_eq!(json["cohorts"][0]["state"], "moving");
        assert_eq!(json["cohorts"][0]["target"][2], "0xFFFFFFFFFFFFFFFF");
        assert_eq!(json["cohorts"][0]["moving"]["bytesTotal"], 2);
        assert_eq!(json["resharding"]["to"][1][0], "0x0000000000000002");
        assert_eq!(serde_json::from_value::<CellStatus>(json).unwrap(), status);
    }

    #[test]
    fn every_alert_has_the_same_name_in_json_as_in_metrics() {
        for kind in AlertKind::ALL {
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.name());
        }
    }
}
