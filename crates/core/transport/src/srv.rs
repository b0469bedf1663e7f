//! DNS-based peer discovery using hostnames and SRV records. The system resolver does not support
//! SRV records, so this module queries the name servers in `/etc/resolv.conf` directly.

use crate::lan::any_like;
use crate::secret::nonce;
use futures_util::future::join_all;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::timeout;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
/// The timeout for one query to one name server.
const WITHIN: Duration = Duration::from_millis(1500);
/// The maximum number of SRV targets to resolve per service.
const TARGETS_MAX: usize = 16;

/// Whether the text is an SRV name: a domain name that contains a dot and has no port.
pub fn is_service_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..64).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    let name = text.trim_suffix('.');
    name.len() < 254 && name.contains('.') && name.split('.').all(is_label) && name.parse::<IpAddr>().is_err()
}

/// Resolves `host:port` to addresses. A name without a port is resolved through its SRV records.
pub async fn addresses_of(name: &str) -> Result<Vec<SocketAddr>, String> {
    if !is_service_name(name) {
        return Ok(lookup_host(name).await.map_err(|error| error.to_string())?.collect());
    }
    // If the file is missing, default to a name server on localhost.
    let conf = tokio::task::spawn_blocking(|| std::fs::read_to_string(RESOLV_CONF)).await;
    Resolver::parse(&conf.ok().and_then(Result::ok).unwrap_or_default()).addresses(name).await
}

/// An SRV record. Records sort in order of preference.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SrvTarget {
    priority: u16,
    host: String,
    port: u16,
}

/// The settings from `resolv.conf`.
#[derive(Debug, PartialEq, Eq)]
struct Resolver {
    servers: Vec<SocketAddr>,
    search: Vec<String>,
    /// Names with fewer than this many dots are tried in the `search` domains first.
    ndots: usize,
}

impl Resolver {
    fn parse(conf: &str) -> Resolver {
        let mut resolver = Resolver { servers: Vec::new(), search: Vec::new(), ndots: 1 };
        for line in conf.lines() {
            let mut words = line.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
            match words.next() {
                Some("nameserver") => {
                    let ip = words.next().and_then(|ip| ip.parse().ok());
                    resolver.servers.extend(ip.map(|ip| SocketAddr::new(ip, DNS_PORT)));
                }
                Some("search" | "domain") => {
                    let domains = words.map(|domain| domain.trim_matches('.').to_owned());
                    resolver.search = domains.filter(|domain| !domain.is_empty()).collect();
                }
                Some("options") => {
                    let ndots = words.find_map(|option| option.strip_prefix("ndots:")?.parse().ok());
                    resolver.ndots = ndots.unwrap_or(resolver.ndots);
                }
                _ => {}
            }
        }
        if resolver.servers.is_empty() {
            resolver.servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        resolver
    }

    /// The fully qualified candidates for a name, in lookup order.
    fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(full) = name.strip_suffix('.') {
            return vec![full.to_owned()];
        }
        let mut names: Vec<String> = self.search.iter().map(|domain| format!("{name}.{domain}")).collect();
        let at = if name.matches('.').count() < self.ndots { names.len() } else { 0 };
        names.insert(at, name.to_owned());
        names
    }

    async fn addresses(&self, name: &str) -> Result<Vec<SocketAddr>, String> {
        let mut targets = self.targets(name).await?;
        targets.sort_unstable();
        targets.truncate(TARGETS_MAX);
        let found = join_all(targets.iter().map(|it| lookup_host((it.host.as_str(), it.port)))).await;
        let (mut addrs, mut failure) = (Vec::new(), None);
        for (target, found) in targets.iter().zip(found) {
            match found {
                Ok(found) => addrs.extend(found),
                Err(error) => failure = Some(format!("the SRV record points to {}: {error}", target.host)),
            }
        }
        failure.filter(|_| addrs.is_empty()).map_or(Ok(addrs), Err)
    }

    /// Returns the SRV records for the first candidate name that has any.
    async fn targets(&self, name: &str) -> Result<Vec<SrvTarget>, String> {
        let (mut servers, mut failure) = (self.servers.clone(), None);
        for candidate in self.candidates(name) {
            for server in servers.clone() {
                let why = match timeout(WITHIN, ask(server, &candidate)).await {
                    Ok(Ok(targets)) if targets.is_empty() => break,
                    Ok(Ok(targets)) => return Ok(targets),
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => {
                        servers.retain(|other| *other != server);
                        "the DNS lookup timed out".to_owned()
                    }
                };
                failure = Some(format!("; name server {}: {why}", server.ip()));
            }
        }
        let failure = failure.unwrap_or_default();
        Err(format!("found no SRV records (to look up a host name instead, add its port){failure}"))
    }
}

/// Queries one name server. Retries the query over TCP if the response does not fit into a
/// datagram.
async fn ask(server: SocketAddr, name: &str) -> io::Result<Vec<SrvTarget>> {
    let [high, low, ..] = nonce()?;
    let mut query = Packet::new_query(u16::from_be_bytes([high, low]));
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new_unchecked(name), TYPE::SRV.into(), CLASS::IN.into(), false));
    let query = query.build_bytes_vec().map_err(io::Error::other)?;

    let socket = UdpSocket::bind(any_like(server.ip())).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut reply = vec![0; 4096];
    let len = loop {
        let len = socket.recv(&mut reply).await?;
        if reply[..len].starts_with(&[high, low]) {
            break len;
        }
    };
    reply.truncate(len);
    // The flag is read from the header, because the rest of a truncated response may not parse.
    const TRUNCATED: u8 = 2;
    if reply.get(2).is_some_and(|flags| flags & TRUNCATED != 0) {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat()).await?;
        reply.resize(stream.read_u16().await?.into(), 0);
        stream.read_exact(&mut reply).await?;
    }
    targets_in(&reply)
}

fn targets_in(reply: &[u8]) -> io::Result<Vec<SrvTarget>> {
    let reply = Packet::parse(reply).map_err(io::Error::other)?;
    if !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        return Err(io::Error::other(format!("the query returned {:?}", reply.rcode())));
    }
    let targets = reply.answers.iter().filter_map(|record| match &record.rdata {
        RData::SRV(it) => {
            Some(SrvTarget { priority: it.priority, host: it.target.to_string(), port: it.port })
        }
        _ => None,
    });
    // The target "." means that the service does not exist.
    Ok(targets.filter(|it| it.port != 0 && !it.host.trim_matches('.').is_empty()).collect())
}

#[cfg(test)]
mod tests;
