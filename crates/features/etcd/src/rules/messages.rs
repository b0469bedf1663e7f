//! The messages of the etcd v3 API. The etcd 3.5 API reference defines their fields.
//!
//! Messages with the same encoding share one type.

use super::json::{Json, Names, read_object, write_object};
use bytes::Bytes;

macro_rules! enumerations {
    ($($name:ident { $($value:ident = $number:literal),* })*) => {$(
        #[allow(missing_docs)]
        pub mod $name {
            $(pub const $value: i32 = $number;)*
            pub(super) const NAMES: super::Names = &[$(stringify!($value)),*];
        }
    )*};
}

enumerations! {
    sort_order { NONE = 0, ASCEND = 1, DESCEND = 2 }
    sort_target { KEY = 0, VERSION = 1, CREATE = 2, MOD = 3, VALUE = 4 }
    compare_result { EQUAL = 0, GREATER = 1, LESS = 2, NOT_EQUAL = 3 }
    compare_target { VERSION = 0, CREATE = 1, MOD = 2, VALUE = 3, LEASE = 4 }
    filter { NOPUT = 0, NODELETE = 1 }
    event_kind { PUT = 0, DELETE = 1 }
    alarm_action { GET = 0, ACTIVATE = 1, DEACTIVATE = 2 }
}

macro_rules! first {
    ($first:expr $(, $other:expr)?) => {
        $first
    };
}

/// Defines messages with a protobuf and a JSON encoding. A field has the form
/// `TAG NAME [as "JSON name"]: TYPE = (prost attributes) [in ENUMERATION];`.
macro_rules! messages {
    ($(#[$doc:meta] $name:ident {
        $($tag:tt $field:ident $(as $json:literal)?: $type:ty = ($($prost:tt)*) $(in $names:ident)?;)*
    })*) => {$(
        #[$doc]
        #[derive(Debug, Clone, PartialEq, prost::Message)]
        #[prost(skip_debug)]
        #[allow(missing_docs)]
        pub struct $name {
            $(#[prost($($prost)*, tag = $tag)] pub $field: $type,)*
        }

        impl Json for $name {
            fn write(&self, _: Names, out: &mut String) {
                write_object(&[$(
                    (first!($($json,)? stringify!($field)), first!($($names::NAMES,)? &[]), &self.$field)
                ),*], out);
            }

            fn read(&mut self, _: Names, json: &serde_json::Value) -> Result<(), String> {
                read_object(&mut [$(
                    (first!($($json,)? stringify!($field)), first!($($names::NAMES,)? &[]), &mut self.$field)
                ),*], json)
            }
        }
    )*};
}

messages! {
    /// A request without parameters.
    Empty {}

    /// The origin of a response, and the revision of the space.
    Header {
        1 cluster_id: u64 = (uint64);
        2 member_id: u64 = (uint64);
        3 revision: i64 = (int64);
        4 raft_term: u64 = (uint64);
    }

    /// A response that has only a header.
    HeaderResponse {
        1 header: Option<Header> = (message);
    }

    /// One version of a key. `version` counts the puts since the key was created.
    KeyValue {
        1 key: Bytes = (bytes = "bytes");
        2 create_revision: i64 = (int64);
        3 mod_revision: i64 = (int64);
        4 version: i64 = (int64);
        5 value: Bytes = (bytes = "bytes");
        6 lease: i64 = (int64);
    }

    /// Reads keys. An empty `range_end` selects one key, and a zero byte means no upper bound.
    RangeRequest {
        1 key: Bytes = (bytes = "bytes");
        2 range_end: Bytes = (bytes = "bytes");
        3 limit: i64 = (int64);
        4 revision: i64 = (int64);
        5 sort_order: i32 = (int32) in sort_order;
        6 sort_target: i32 = (int32) in sort_target;
        7 serializable: bool = (bool);
        8 keys_only: bool = (bool);
        9 count_only: bool = (bool);
        10 min_mod_revision: i64 = (int64);
        11 max_mod_revision: i64 = (int64);
        12 min_create_revision: i64 = (int64);
        13 max_create_revision: i64 = (int64);
    }

    /// The keys that were read. `count` disregards the limit and the filters.
    RangeResponse {
        1 header: Option<Header> = (message);
        2 kvs: Vec<KeyValue> = (message, repeated);
        3 more: bool = (bool);
        4 count: i64 = (int64);
    }

    /// Writes a key. The `ignore` flags keep its current value or lease.
    PutRequest {
        1 key: Bytes = (bytes = "bytes");
        2 value: Bytes = (bytes = "bytes");
        3 lease: i64 = (int64);
        4 prev_kv: bool = (bool);
        5 ignore_value: bool = (bool);
        6 ignore_lease: bool = (bool);
    }

    /// The result of a put.
    PutResponse {
        1 header: Option<Header> = (message);
        2 prev_kv: Option<KeyValue> = (message);
    }

    /// Deletes keys.
    DeleteRangeRequest {
        1 key: Bytes = (bytes = "bytes");
        2 range_end: Bytes = (bytes = "bytes");
        3 prev_kv: bool = (bool);
    }

    /// The result of a deletion.
    DeleteRangeResponse {
        1 header: Option<Header> = (message);
        2 deleted: i64 = (int64);
        3 prev_kvs: Vec<KeyValue> = (message, repeated);
    }

    /// A condition on every key in a range. `target` selects the field to compare.
    Compare {
        1 result: i32 = (int32) in compare_result;
        2 target: i32 = (int32) in compare_target;
        3 key: Bytes = (bytes = "bytes");
        4 version: i64 = (int64);
        5 create_revision: i64 = (int64);
        6 mod_revision: i64 = (int64);
        7 value: Bytes = (bytes = "bytes");
        8 lease: i64 = (int64);
        64 range_end: Bytes = (bytes = "bytes");
    }

    /// An operation of a transaction. Exactly one field must be set.
    RequestOp {
        1 request_range: Option<RangeRequest> = (message);
        2 request_put: Option<PutRequest> = (message);
        3 request_delete_range: Option<DeleteRangeRequest> = (message);
        4 request_txn: Option<TxnRequest> = (message);
    }

    /// The result of an operation. Exactly one field is set.
    ResponseOp {
        1 response_range: Option<RangeResponse> = (message);
        2 response_put: Option<PutResponse> = (message);
        3 response_delete_range: Option<DeleteRangeResponse> = (message);
        4 response_txn: Option<TxnResponse> = (message);
    }

    /// Runs `success` if all conditions hold, and otherwise `failure`, under one revision.
    TxnRequest {
        1 compare: Vec<Compare> = (message, repeated);
        2 success: Vec<RequestOp> = (message, repeated);
        3 failure: Vec<RequestOp> = (message, repeated);
    }

    /// The result of a transaction.
    TxnResponse {
        1 header: Option<Header> = (message);
        2 succeeded: bool = (bool);
        3 responses: Vec<ResponseOp> = (message, repeated);
    }

    /// Makes the revisions before `revision` unreadable.
    CompactionRequest {
        1 revision: i64 = (int64);
        2 physical: bool = (bool);
    }

    /// A request on a watch stream. One field is set.
    WatchRequest {
        1 create_request: Option<WatchCreateRequest> = (message);
        2 cancel_request: Option<WatchCancelRequest> = (message);
        3 progress_request: Option<Empty> = (message);
    }

    /// Starts a watch. A `start_revision` of zero means the next revision.
    WatchCreateRequest {
        1 key: Bytes = (bytes = "bytes");
        2 range_end: Bytes = (bytes = "bytes");
        3 start_revision: i64 = (int64);
        4 progress_notify: bool = (bool);
        5 filters: Vec<i32> = (int32, repeated) in filter;
        6 prev_kv: bool = (bool);
        7 watch_id: i64 = (int64);
        8 fragment: bool = (bool);
    }

    /// Ends a watch.
    WatchCancelRequest {
        1 watch_id: i64 = (int64);
    }

    /// A change to a key.
    Event {
        1 kind as "type": i32 = (int32) in event_kind;
        2 kv: Option<KeyValue> = (message);
        3 prev_kv: Option<KeyValue> = (message);
    }

    /// A message on a watch stream. Without flags and events, it reports progress.
    WatchResponse {
        1 header: Option<Header> = (message);
        2 watch_id: i64 = (int64);
        3 created: bool = (bool);
        4 canceled: bool = (bool);
        5 compact_revision: i64 = (int64);
        6 cancel_reason: String = (string);
        11 events: Vec<Event> = (message, repeated);
    }

    /// Creates a lease with a TTL in seconds. With an ID of zero, the server chooses the ID.
    LeaseGrantRequest {
        1 ttl as "TTL": i64 = (int64);
        2 id as "ID": i64 = (int64);
    }

    /// Identifies a lease.
    LeaseId {
        1 id as "ID": i64 = (int64);
    }

    /// Asks for the remaining TTL of a lease, and optionally for its keys.
    LeaseTimeToLiveRequest {
        1 id as "ID": i64 = (int64);
        2 keys: bool = (bool);
    }

    /// The state of a lease. A grant and a keepalive set only the first three fields.
    LeaseResponse {
        1 header: Option<Header> = (message);
        2 id as "ID": i64 = (int64);
        3 ttl as "TTL": i64 = (int64);
        4 granted_ttl as "grantedTTL": i64 = (int64);
        5 keys: Vec<Bytes> = (bytes = "bytes", repeated);
    }

    /// All leases.
    LeaseLeasesResponse {
        1 header: Option<Header> = (message);
        2 leases: Vec<LeaseId> = (message, repeated);
    }

    /// A peer that serves the space.
    Member {
        1 id as "ID": u64 = (uint64);
        2 name: String = (string);
        3 peer_urls as "peerURLs": Vec<String> = (string, repeated);
        4 client_urls as "clientURLs": Vec<String> = (string, repeated);
    }

    /// The peers that serve the space.
    MemberListResponse {
        1 header: Option<Header> = (message);
        2 members: Vec<Member> = (message, repeated);
    }

    /// Lists, raises or clears alarms.
    AlarmRequest {
        1 action: i32 = (int32) in alarm_action;
    }

    /// The state of a peer. Sizes are in bytes.
    StatusResponse {
        1 header: Option<Header> = (message);
        2 version: String = (string);
        3 db_size as "dbSize": i64 = (int64);
        4 leader: u64 = (uint64);
        5 raft_index as "raftIndex": u64 = (uint64);
        6 raft_term as "raftTerm": u64 = (uint64);
        7 raft_applied_index as "raftAppliedIndex": u64 = (uint64);
        9 db_size_in_use as "dbSizeInUse": i64 = (int64);
    }

    /// Exchanges a password for a token.
    AuthenticateRequest {
        1 name: String = (string);
        2 password: String = (string);
    }

    /// The token for later requests.
    AuthenticateResponse {
        1 header: Option<Header> = (message);
        2 token: String = (string);
    }
}

/// A request to a space. The tags are part of the protocol between peers.
#[derive(Debug, Clone, PartialEq, prost::Oneof)]
#[prost(skip_debug)]
#[allow(missing_docs)]
pub enum Request {
    #[prost(message, tag = 1)]
    Range(RangeRequest),
    #[prost(message, tag = 2)]
    Put(PutRequest),
    #[prost(message, tag = 3)]
    DeleteRange(DeleteRangeRequest),
    #[prost(message, tag = 4)]
    Txn(TxnRequest),
    #[prost(message, tag = 5)]
    Compact(CompactionRequest),
    #[prost(message, tag = 6)]
    Grant(LeaseGrantRequest),
    #[prost(message, tag = 7)]
    Revoke(LeaseId),
    #[prost(message, tag = 8)]
    KeepAlive(LeaseId),
    #[prost(message, tag = 9)]
    TimeToLive(LeaseTimeToLiveRequest),
    #[prost(message, tag = 10)]
    Leases(Empty),
}

/// The response to a [`Request`].
#[derive(Debug, Clone, PartialEq, prost::Oneof)]
#[prost(skip_debug)]
#[allow(missing_docs)]
pub enum Response {
    #[prost(message, tag = 1)]
    Range(RangeResponse),
    #[prost(message, tag = 2)]
    Put(PutResponse),
    #[prost(message, tag = 3)]
    DeleteRange(DeleteRangeResponse),
    #[prost(message, tag = 4)]
    Txn(TxnResponse),
    #[prost(message, tag = 5)]
    Done(HeaderResponse),
    #[prost(message, tag = 6)]
    Lease(LeaseResponse),
    #[prost(message, tag = 7)]
    Leases(LeaseLeasesResponse),
}

impl Response {
    /// The response's header.
    pub fn header(&mut self) -> &mut Header {
        let (Response::Range(RangeResponse { header, .. })
        | Response::Put(PutResponse { header, .. })
        | Response::DeleteRange(DeleteRangeResponse { header, .. })
        | Response::Txn(TxnResponse { header, .. })
        | Response::Done(HeaderResponse { header })
        | Response::Lease(LeaseResponse { header, .. })
        | Response::Leases(LeaseLeasesResponse { header, .. })) = self;
        header.get_or_insert_default()
    }
}

impl Header {
    /// A header that has only a revision.
    pub(crate) fn at(revision: i64) -> Option<Header> {
        Some(Header { revision, ..Header::default() })
    }
}

impl KeyValue {
    /// The memory that the version uses, in bytes.
    pub(crate) fn size(&self) -> usize {
        size_of::<KeyValue>() + self.key.len() + self.value.len()
    }
}
