//! A replicated counter. Each command is one byte, which is added to the total.
//!
//! `cargo run -p skein-raft --example counter`
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use skein_model::{HostId, RaftGroupId, ReplicaId, StoreId, locked};
use skein_raft::{
    Chunk, CommittedEntry, Group, GroupOptions, Machine, MachineError, NoPeers, ProposalResult, ReplicaAddr,
    Staging, Timing, View,
};
use skein_storage::disk::MemDisk;
use skein_storage::log::{Log, LogOptions};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

/// The counter value and the applied log position.
#[derive(Debug, Clone, Default)]
struct Sum {
    total: u64,
    place: Option<Bytes>,
}

#[derive(Default)]
struct Counter(Mutex<Sum>);

impl Machine for Counter {
    type View = Sum;
    type Staging = Sum;

    fn place(&self) -> Option<Bytes> {
        locked(&self.0).place.clone()
    }

    async fn apply(&self, entries: &[CommittedEntry]) -> Result<usize, MachineError> {
        let mut sum = locked(&self.0);
        for entry in entries {
            sum.total += entry.command.iter().flatten().map(|byte| u64::from(*byte)).sum::<u64>();
            sum.place = Some(entry.place.clone());
        }
        Ok(entries.len())
    }

    /// This example does not persist its state, so the entire log is retained.
    fn durable_position(&self) -> u64 {
        0
    }

    async fn checkpoint(&self) -> Result<(), MachineError> {
        Ok(())
    }

    async fn view(&self) -> Result<Sum, MachineError> {
        Ok(locked(&self.0).clone())
    }

    async fn stage(&self) -> Result<Sum, MachineError> {
        Ok(Sum::default())
    }

    async fn promote(&self, staged: Sum, place: Bytes) -> Result<(), MachineError> {
        *locked(&self.0) = Sum { place: Some(place), ..staged };
        Ok(())
    }
}

/// A snapshot is a single chunk containing the counter value.
impl View for Sum {
    fn place(&self) -> Option<Bytes> {
        self.place.clone()
    }

    fn bytes_estimate(&self) -> u64 {
        8
    }

    fn chunk(&self, from: &[u8], _bytes_max: usize) -> Result<Option<Chunk>, MachineError> {
        let bytes = Bytes::copy_from_slice(&self.total.to_be_bytes());
        Ok(from.is_empty().then_some(Chunk { bytes, next: Bytes::from_static(b"end") }))
    }
}

impl Staging for Sum {
    async fn write(&mut self, chunk: Bytes) -> Result<(), MachineError> {
        let total = chunk[..].try_into().map_err(|_| MachineError::Refused("not a number".into()))?;
        self.total = u64::from_be_bytes(total);
        Ok(())
    }
}

#[tokio::main]
async fn main() {
    // `RealDisk` keeps the log in a directory.
    let log = Log::open(Arc::new(MemDisk::new()), LogOptions::default()).unwrap();
    let (me, group) = (ReplicaAddr { store: StoreId(1), host: HostId(1) }, RaftGroupId(1));
    let options = GroupOptions {
        me,
        replica_id: ReplicaId::of_store(me.store),
        group,
        peers: Arc::new(NoPeers),
        timing: Timing::default(),
        heartbeats_from: tokio::time::Instant::now(),
        seed: 1,
        checkpoint_log_bytes: 64 << 20,
        throttle: None,
        suspend_clock: None,
        confirm_reads: false,
        on_failure: Arc::new(|failure| eprintln!("stopped: {failure}")),
    };
    let machine = Arc::new(Counter::default());
    let replica = Group::open(log.group(group.0), machine.clone(), options).await.unwrap();
    replica.initialise(&BTreeSet::from([me])).await.unwrap();
    let term = replica.role().wait_for(|role| role.leading).await.unwrap().term;

    for amount in [1, 2, 39] {
        let (done, result) = tokio::sync::oneshot::channel();
        replica.propose(Bytes::copy_from_slice(&[amount]), term, |fate| {
            let _ = done.send(fate);
        });
        assert!(matches!(result.await.unwrap(), ProposalResult::Applied { .. }));
    }
    println!("{}", locked(&machine.0).total);
}
