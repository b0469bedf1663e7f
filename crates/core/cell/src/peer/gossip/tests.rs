use super::*;
use skein_storage::disk::MemDisk;

/// Delivers messages instantly between in-process peers. A disconnected host receives nothing.
#[derive(Clone, Default)]
struct Wires(Arc<Mutex<BTreeMap<SocketAddr, Gossip>>>);

struct Wire {
    wires: Wires,
    me: Mutex<Peer>,
    learnt: Mutex<BTreeMap<HostId, SocketAddr>>,
}

impl Carrier for Wire {
    fn send_ordered(&self, to: SocketAddr, bytes: Bytes) {
        let wires = self.wires.0.lock().unwrap();
        let me = *self.me.lock().unwrap();
        match wires.get(&to) {
            Some(gossip) => gossip.received(me, bytes),
            None => wires[&me.addr.into()].unreachable(to, skein_transport::Unreachable::Refused),
        }
    }

    fn hang_up(&self, _: SocketAddr) {}

    fn learn(&self, host: HostId, addr: SocketAddr) {
        self.learnt.lock().unwrap().insert(host, addr);
    }

    fn share(&self, addr: SocketAddr) {
        let (mut wires, mut me) = (self.wires.0.lock().unwrap(), self.me.lock().unwrap());
        let gossip = wires.remove(&me.addr.into()).unwrap();
        wires.insert(addr, gossip);
        me.addr = addr.into();
    }
}

struct Node {
    gossip: Gossip,
    wire: Arc<Wire>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
    was_draining: bool,
}

fn addr(host: u64, port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host as u8], port))
}

async fn start(wires: &Wires, disk: &MemDisk, host: u64, port: u16, hail: &[(u64, u16)]) -> Node {
    start_at(1_000_000, wires, disk, host, port, hail).await
}

/// Starts a peer with the given wall clock time, in microseconds.
async fn start_at(
    wall: u64,
    wires: &Wires,
    disk: &MemDisk,
    host: u64,
    port: u16,
    hail: &[(u64, u16)],
) -> Node {
    let me = Peer { id: HostId(host), addr: addr(host, port).into() };
    let (gossip, inbox) = Gossip::new();
    wires.0.lock().unwrap().insert(me.addr.into(), gossip.clone());
    let wire = Arc::new(Wire { wires: wires.clone(), me: Mutex::new(me), learnt: Mutex::default() });
    let (stop, stopping) = watch::channel(false);
    let hail = hail.iter().map(|(host, port)| (HostId(*host), addr(*host, *port).to_string())).collect();
    let setup =
        Setup { me, carrier: wire.clone(), disk: Arc::new(disk.clone()), hail, seed: host, wall, stopping };
    let (task, was_draining) = gossip.start(inbox, setup).await.unwrap();
    Node { gossip, wire, stop, task, was_draining }
}

impl Node {
    async fn sees(&self, what: impl Fn(&View) -> bool) {
        let mut view = self.gossip.view();
        let seen = tokio::time::timeout(Duration::from_secs(120), view.wait_for(|view| what(view))).await;
        seen.expect("within two minutes of simulated time").unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn addresses_of_hosts_that_share_a_group_are_durable_at_once_and_others_soon() {
    let wires = Wires::default();
    let first = start(&wires, &MemDisk::new(), 1, 6278, &[]).await;
    let disk = MemDisk::new();
    let second = start(&wires, &disk, 2, 6278, &[(1, 6278)]).await;
    second.sees(|view| view.peers.contains_key(&HostId(1))).await;
    let kept = || {
        let memory = Memory::load(&disk.crash_losing_all()).unwrap();
        memory.book.into_iter().map(|(host, ..)| host.0).collect::<Vec<_>>()
    };
    assert_eq!(kept(), [0u64; 0]);
    second.gossip.keep_addrs([HostId(1), HostId(3)].into()).await;
    assert_eq!(kept(), [1]);
    // Start hosts 3 and 4. Only host 3 was passed to `keep_addrs`, so only its address is saved
    // immediately.
    let _third = start(&wires, &MemDisk::new(), 3, 6278, &[(1, 6278)]).await;
    second.sees(|view| view.peers.contains_key(&HostId(3))).await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(kept(), [1, 3]);
    let _fourth = start(&wires, &MemDisk::new(), 4, 6278, &[(1, 6278)]).await;
    second.sees(|view| view.peers.contains_key(&HostId(4))).await;
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(kept(), [1, 3]);
    tokio::time::sleep(REMEMBER_PERIOD).await;
    assert_eq!(kept(), [1, 3, 4]);
    drop(first);
}

#[tokio::test(start_paused = true)]
async fn three_peers_that_hail_one_hear_of_each_other_and_of_what_each_says() {
    let wires = Wires::default();
    let first = start(&wires, &MemDisk::new(), 1, 6278, &[]).await;
    let second = start(&wires, &MemDisk::new(), 2, 6278, &[(1, 6278)]).await;
    let third = start(&wires, &MemDisk::new(), 3, 6278, &[(1, 6278)]).await;
    second.gossip.publish(fact::HTTP, Some("two:7070".into()));
    second.gossip.publish(fact::SEEN, Some("17".into()));
    first.gossip.announce_catalog(5, Bytes::from_static(b"summary"));
    for node in [&first, &third] {
        node.sees(|view| {
            view.peers
                .get(&HostId(2))
                .is_some_and(|it| it.http.as_deref() == Some("two:7070") && it.seen == Some(17))
        })
        .await;
    }
    for node in [&first, &second, &third] {
        node.sees(|view| view.catalog == Some((5, Bytes::from_static(b"summary")))).await;
    }
    assert_eq!(third.wire.learnt.lock().unwrap().get(&HostId(2)), Some(&addr(2, 6278)));
    // An older catalog does not replace a newer one.
    third.gossip.announce_catalog(4, Bytes::from_static(b"old"));
    third.gossip.publish(fact::BUILD, Some("b".into()));
    first.sees(|view| view.peers[&HostId(3)].build.is_some()).await;
    assert_eq!(first.gossip.look().catalog, Some((5, Bytes::from_static(b"summary"))));
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_starts_again_needs_no_hail_and_is_found_at_its_new_address() {
    let wires = Wires::default();
    let (one, two) = (MemDisk::new(), MemDisk::new());
    let first = start(&wires, &one, 1, 6278, &[]).await;
    let second = start(&wires, &two, 2, 6278, &[(1, 6278)]).await;
    second.gossip.publish(fact::HTTP, Some("two:7070".into()));
    first.sees(|view| view.peers.get(&HostId(2)).is_some_and(|it| it.http.is_some())).await;
    second.stop.send_replace(true);
    second.task.await.unwrap();
    wires.0.lock().unwrap().remove(&addr(2, 6278));
    let again = start(&wires, &two, 2, 6300, &[]).await;
    again.gossip.publish(fact::HTTP, Some("two:7071".into()));
    let at_new = |it: &PeerFacts| it.addr == addr(2, 6300) && it.http.as_deref() == Some("two:7071");
    first.sees(|view| view.peers.get(&HostId(2)).is_some_and(at_new)).await;
    assert_eq!(first.wire.learnt.lock().unwrap().get(&HostId(2)), Some(&addr(2, 6300)));
}

#[tokio::test(start_paused = true)]
async fn a_peer_whose_address_changes_while_it_runs_is_found_at_the_new_one() {
    let wires = Wires::default();
    let first = start(&wires, &MemDisk::new(), 1, 6278, &[]).await;
    let second = start(&wires, &MemDisk::new(), 2, 6278, &[(1, 6278)]).await;
    let third = start(&wires, &MemDisk::new(), 3, 6278, &[(1, 6278)]).await;
    second.gossip.publish(fact::HTTP, Some("two:7070".into()));
    second.gossip.announce_catalog(5, Bytes::from_static(b"summary"));
    let knows_at = |view: &View, port| {
        let two = view.peers.get(&HostId(2));
        two.is_some_and(|it| it.addr == addr(2, port) && it.http.as_deref() == Some("two:7070"))
    };
    for node in [&first, &third] {
        node.sees(|view| knows_at(view, 6278)).await;
    }
    second.gossip.moved(addr(2, 6300)).await;
    for node in [&first, &third] {
        node.sees(|view| knows_at(view, 6300)).await;
    }
    // The peer keeps exchanging messages after its address change.
    first.gossip.announce_catalog(6, Bytes::from_static(b"later"));
    second.sees(|view| view.catalog == Some((6, Bytes::from_static(b"later")))).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_drains_drains_after_a_restart_too() {
    let wires = Wires::default();
    let disk = MemDisk::new();
    let node = start(&wires, &disk, 1, 6278, &[]).await;
    assert!(!node.was_draining);
    node.gossip.drain(true);
    node.stop.send_replace(true);
    node.task.await.unwrap();
    // A node attribute published just before shutdown is still saved.
    let node = start(&wires, &disk, 1, 6278, &[]).await;
    assert!(node.was_draining && node.gossip.is_draining());
    node.gossip.drain(false);
    assert!(!node.gossip.is_draining());
}

#[tokio::test(start_paused = true)]
async fn every_run_has_a_later_incarnation_also_when_the_clock_went_back() {
    let disk = MemDisk::new();
    let wires = Wires::default();
    let mut last = 0;
    for _ in 0..3 {
        let node = start(&wires, &disk, 1, 6278, &[]).await;
        let incarnation = Memory::load(&disk.crash_losing_all()).unwrap().incarnation;
        assert!(last < incarnation);
        last = incarnation;
        node.task.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn of_two_processes_with_one_host_id_each_hears_and_the_later_one_knows_that_it_is() {
    let wires = Wires::default();
    let disk = MemDisk::new();
    let first = start(&wires, &disk, 1, 6278, &[]).await;
    let second = start(&wires, &MemDisk::new(), 2, 6278, &[(1, 6278)]).await;
    first.gossip.publish(fact::HTTP, Some("one:7070".into()));
    second.sees(|view| view.peers.get(&HostId(1)).is_some_and(|it| it.http.is_some())).await;
    let copy = start_at(9_000_000, &wires, &disk.crash_losing_all(), 1, 6300, &[(2, 6278)]).await;
    copy.gossip.publish(fact::HTTP, Some("copy:7070".into()));
    // Neighbours compare their node attributes every half minute.
    tokio::time::sleep(Duration::from_secs(300)).await;
    for (node, is_older) in [(&copy, true), (&first, false)] {
        let duplicate = node.gossip.look().duplicate.clone();
        assert!(
            duplicate.as_ref().is_some_and(|it| it.is_certain(Instant::now()) && it.is_older == is_older),
            "{duplicate:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn facts_of_the_last_run_are_not_taken_for_a_duplicate_host() {
    let wires = Wires::default();
    let disk = MemDisk::new();
    let first = start_at(9_000_000, &wires, &disk, 1, 6278, &[]).await;
    let second = start(&wires, &MemDisk::new(), 2, 6278, &[(1, 6278)]).await;
    first.gossip.publish(fact::HTTP, Some("one:7070".into()));
    second.sees(|view| view.peers.get(&HostId(1)).is_some_and(|it| it.http.is_some())).await;
    first.task.abort();
    // The directory is new and the clock was set back, so the other peers know a later incarnation.
    let again = start(&wires, &MemDisk::new(), 1, 6278, &[(2, 6278)]).await;
    again.gossip.publish(fact::HTTP, Some("again:7070".into()));
    second
        .sees(|view| view.peers.get(&HostId(1)).is_some_and(|it| it.http.as_deref() == Some("again:7070")))
        .await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert!(
        !again.gossip.look().duplicate.as_ref().is_some_and(|duplicate| duplicate.is_certain(Instant::now()))
    );
}
