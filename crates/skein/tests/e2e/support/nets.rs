//! Network namespaces, one for each peer, connected by a bridge, so that tests can cut links.

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// The number of networks created by this process, used to keep the networks of parallel tests
/// distinct.
static MADE: AtomicU32 = AtomicU32::new(0);

/// A namespace for each peer, and the bridge. Removed when dropped.
pub struct Nets {
    /// The process ID and instance number, included in every name.
    tag: String,
    subnet: u32,
    peers: usize,
}

fn ip(args: &str) -> Result<(), String> {
    let done = Command::new("ip").args(args.split(' ')).output().map_err(|e| format!("ip: {e}"))?;
    match done.status.success() {
        true => Ok(()),
        false => Err(format!("ip {args}: {}", String::from_utf8_lossy(&done.stderr).trim())),
    }
}

impl Nets {
    /// Creates the namespaces, or returns an error explaining why they cannot be created.
    pub fn new(peers: usize) -> Result<Nets, String> {
        let (process, number) = (std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
        let subnet = (process + 37 * number) % 250;
        let nets = Nets { tag: format!("{process}{}", char::from(b'a' + number as u8 % 26)), subnet, peers };
        let bridge = nets.bridge();
        ip(&format!("link add {bridge} type bridge"))?;
        ip(&format!("link set {bridge} up"))?;
        ip(&format!("addr add {}/24 dev {bridge}", nets.address(usize::MAX)))?;
        for peer in 0..peers {
            let (name, link) = (nets.name(peer), nets.link(peer));
            ip(&format!("netns add {name}"))?;
            ip(&format!("link add {link} type veth peer name eth0 netns {name}"))?;
            ip(&format!("link set {link} master {bridge} up"))?;
            ip(&format!("-n {name} addr add {}/24 dev eth0", nets.address(peer)))?;
            ip(&format!("-n {name} link set eth0 up"))?;
            ip(&format!("-n {name} link set lo up"))?;
        }
        Ok(nets)
    }

    fn bridge(&self) -> String {
        format!("skb{}", self.tag)
    }

    fn name(&self, peer: usize) -> String {
        format!("sk{}-{peer}", self.tag)
    }

    fn link(&self, peer: usize) -> String {
        format!("skv{}-{peer}", self.tag)
    }

    /// A peer's IP address, or the bridge's address if `peer` is out of range.
    pub fn address(&self, peer: usize) -> String {
        let host = if peer < self.peers { peer + 2 } else { 1 };
        format!("10.213.{}.{host}", self.subnet)
    }

    /// Returns a wrapper command that runs its arguments in a peer's namespace, under the same
    /// process ID.
    pub fn within(&self, peer: usize) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name(peer)]);
        command
    }

    /// Disconnects a peer from all others and from the clients, or reconnects it.
    pub fn cut(&self, peer: usize, cut: bool) {
        ip(&format!("link set {} {}", self.link(peer), if cut { "down" } else { "up" })).unwrap();
    }

    /// Starts or stops dropping all packets from `from` to `to`. The reverse direction is
    /// unaffected.
    pub fn lose(&self, from: usize, to: usize, lose: bool) {
        let verb = if lose { "add" } else { "del" };
        ip(&format!("-n {} route {verb} blackhole {}/32", self.name(from), self.address(to))).unwrap();
    }
}

impl Drop for Nets {
    fn drop(&mut self) {
        // Ignore errors, which mean that a resource was never created. Removing a namespace also
        // removes its links.
        for peer in 0..self.peers {
            let _ = ip(&format!("netns del {}", self.name(peer)));
        }
        let _ = ip(&format!("link del {}", self.bridge()));
    }
}
