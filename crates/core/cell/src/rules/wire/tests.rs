use super::*;
use proptest::prelude::*;
use skein_cohort::RequestError;
use skein_model::{FutureTime, Pick, Refusal};
use skein_testkit::golden;
use std::assert_matches;

fn round<T: Serialize + DeserializeOwned>(message: &T) -> T {
    decode("message", &encode(message).unwrap()).unwrap()
}

/// One error of each variant, in the order of their numbers on the wire.
fn errors() -> Vec<RequestError> {
    let id: TxId = "7f".parse().unwrap();
    let leader = skein_raft::ReplicaAddr { store: StoreId(4), host: HostId(3) };
    let detail = || "the detail".to_owned();
    vec![
        RequestError::TimedOut { waited: Duration::from_millis(1500) },
        RequestError::Unknown { id: id.clone(), why: detail() },
        RequestError::Gone { oldest: TxClock(9) },
        RequestError::FutureTime(FutureTime { asked: TxClock(10), now: TxClock(8) }),
        RequestError::Full { detail: detail() },
        RequestError::overloaded(detail()),
        RequestError::Waited { waited: Duration::from_millis(1400), locked: true },
        RequestError::RowsLocked,
        RequestError::IdReused { id },
        RequestError::Damaged { detail: detail() },
        RequestError::DiskFailed { detail: detail() },
        RequestError::UnsupportedFormat { detail: detail() },
        RequestError::NotLeader { leader: Some(leader) },
        RequestError::Moved { ambiguous: Some(detail()) },
        RequestError::Members { detail: detail() },
        RequestError::TransactionsPending { held: 3 },
        RequestError::StaleHandoff,
        RequestError::Closing,
        RequestError::Unreachable { detail: detail() },
        RequestError::NoAtlas,
        RequestError::NotAdmitted { why: detail() },
        RequestError::Catalog { detail: detail() },
        RequestError::StaleAccess,
        RequestError::TableDropped { table: TableId(1) },
        RequestError::MemoryTable { table: TableId(1) },
        RequestError::LargerThanTable { bytes: 2, max: 1 },
        RequestError::Fenced,
        RequestError::WrittenElsewhere { group: detail(), writer: detail() },
        RequestError::InGroup { detail: detail() },
        RequestError::TooLarge { detail: detail() },
        RequestError::Unreserved { index_keys: Vec::new() },
        RequestError::Filling { detail: detail() },
        RequestError::NotFinalized { feature: detail() },
    ]
}

#[test]
fn every_error_reaches_another_peer_unchanged() {
    let errors = errors();
    for (number, error) in errors.iter().enumerate() {
        assert_eq!(encode(error).unwrap()[0], number as u8, "a new variant belongs at the end: {error:?}");
        assert_eq!(round(error), *error);
    }
    // An existing variant would fail with a truncation error. Only an unknown discriminant is
    // reported as invalid.
    let next = postcard::from_bytes::<RequestError>(&[errors.len() as u8]);
    assert_matches!(next, Err(postcard::DeserializerError::Custom(_)), "a variant is missing in this test");
}

#[test]
fn an_envelope_keeps_what_is_in_it() {
    let envelope = Envelope { group: RaftGroupId(5), from: StoreId(1), to: StoreId(u64::MAX) };
    assert_eq!(Envelope::open(envelope.seal(b"vote")), Ok((envelope, Bytes::from_static(b"vote"))));
    assert_eq!(Envelope::open(envelope.seal(b"")), Ok((envelope, Bytes::new())));
    assert!(Envelope::open(Bytes::from_static(&[0; 23])).is_err());
}

#[test]
fn what_follows_a_message_makes_it_none() {
    let mut bytes = encode(&RowResponse::Promised(TxClock(3))).unwrap().to_vec();
    bytes.push(0);
    let error = decode::<RowResponse>("response", &bytes).unwrap_err();
    assert!(error.to_string().contains("1 trailing bytes"), "{error}");
}

#[test]
fn what_a_client_asked_for_under_older_rights_is_refused_and_other_work_goes_on() {
    let checked = |request, access| {
        let call = RowCall { group: RaftGroupId(1), timeout: Duration::ZERO, access, ahead: false, request };
        call.check_access(5)
    };
    let read = || RowRequest::Read { table: TableId(1), key: Bytes::new(), at: None };
    assert_eq!(checked(read(), 4), Err(RequestError::StaleAccess));
    assert_eq!(checked(read(), 5), Ok(()));
    assert_eq!(checked(read(), 6), Ok(()), "this peer is the one behind");
    let settled = RowRequest::Settled { id: TxId::from_be_bytes(&[1]), at_once: false };
    assert_eq!(checked(settled, 0), Ok(()));
}

fn wants() -> impl Strategy<Value = RowRequest> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
    prop_oneof![
        (any::<u64>(), bytes(), any::<Option<u64>>()).prop_map(|(table, key, at)| RowRequest::Read {
            table: TableId(table),
            key,
            at: at.map(TxClock)
        }),
        any::<[u8; 20]>().prop_map(|id| RowRequest::TxStatus(TxId::from_be_bytes(&id))),
        any::<Option<u64>>().prop_map(|at| RowRequest::Promise(at.map(TxClock), Slice::ALL)),
        (any::<u64>(), 0u64..1_000_000).prop_map(|(at, micros)| RowRequest::Cut(CutRequest::Raise {
            at: TxClock(at),
            write_pause: Duration::from_micros(micros)
        })),
        (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(|(at, term, beyond)| RowRequest::Cut(
            CutRequest::Unshown { at: TxClock(at), term, beyond, about: Slice::ALL }
        )),
        (any::<u64>(), bytes(), any::<Option<u8>>(), any::<u32>()).prop_map(|(time, key, end, rows)| {
            let window = Window { pick: Pick::Between, since: TxClock(1), until: TxClock(time) };
            let end = end.map(|end| Bytes::from(vec![end]));
            let spec = Spec {
                table: TableId(2),
                window,
                slice: Slice::new(1, 4).unwrap(),
                end,
                order: Order::Ascending,
                keys_only: true,
            };
            RowRequest::Chunk { spec, position: Position { key, time: TxClock(time) }, rows, bytes: rows / 2 }
        }),
    ]
}

proptest! {
    #[test]
    fn a_request_comes_back_as_it_was_sent(request in wants(), group: u64, millis in 0u64..100_000) {
        let ask = RowCall { group: RaftGroupId(group), timeout: Duration::from_millis(millis), access: 7, ahead: false, request };
        prop_assert_eq!(round(&ask), ask);
    }

    #[test]
    fn any_bytes_are_a_message_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        if let Ok(ask) = decode::<RowCall>("request", &bytes) {
            prop_assert_eq!(round(&ask), ask);
        }
        if let Ok(reply) = decode::<Result<RowResponse, RequestError>>("response", &bytes) {
            prop_assert_eq!(round(&reply), reply);
        }
        if let Ok((envelope, body)) = Envelope::open(Bytes::from(bytes.clone())) {
            prop_assert_eq!(&envelope.seal(&body)[..], &bytes[..]);
        }
    }

    #[test]
    fn a_message_that_is_cut_short_is_refused(request in wants(), keep: prop::sample::Index) {
        let ask = RowCall { group: RaftGroupId(1), timeout: Duration::ZERO, access: 0, ahead: false, request };
        let bytes = encode(&ask).unwrap();
        prop_assert!(decode::<RowCall>("request", &bytes[..keep.index(bytes.len())]).is_err());
    }

    #[test]
    fn outcomes_come_back(time: u64, op: u32) {
        for outcome in [
            TxOutcome::Committed(TxClock(time)),
            TxOutcome::Refused(Refusal::Stale { op, latest: TxClock(time) }),
            TxOutcome::Refused(Refusal::Collision { op }),
            TxOutcome::Aborted,
        ] {
            let response: Result<RowResponse, RequestError> = Ok(RowResponse::Written(outcome));
            prop_assert_eq!(round(&response), response);
        }
    }
}

#[test]
fn golden_row_requests() {
    let encode = |request: &RowRequest| encode(request).unwrap();
    let (format, requests) = (skein_model::CellVersion::FIRST, wants().prop_map(|it| encode(&it)));
    golden::check_samples("row_requests", format, requests, |it| decode("request", &it), encode);
}

#[test]
fn golden_services() {
    use Service::*;
    let services =
        [Group, Rows, Catalog, Status, Closed, Reclaim, Mark, Relay, Apps, Recovery, ReadyToLead, Etcd];
    let format = skein_model::CellVersion::FIRST;
    golden::check_values("services", format, &services, |it| vec![*it as u8].into());
    let envelope = Envelope { group: RaftGroupId(1), from: StoreId(2), to: StoreId(3) };
    golden::check_values("envelope", format, &[envelope], |it| it.seal(b"body"));
}
