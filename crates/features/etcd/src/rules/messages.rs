//! The messages of the etcd v3 API, which `build.rs` generates from `proto/`.

pub use generated::*;

#[allow(missing_docs, clippy::all)]
mod generated {
    use crate::rules::json::{Names, ReadJson, read_object};

    include!(concat!(env!("OUT_DIR"), "/etcd.rs"));
    include!(concat!(env!("OUT_DIR"), "/etcd.serde.rs"));
    include!(concat!(env!("OUT_DIR"), "/etcd.read.rs"));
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
