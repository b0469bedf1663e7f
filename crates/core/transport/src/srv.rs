//! DNS-based peer discovery using hostnames and SRV records (RFC 2782). The system resolver does
//! not support SRV records, so `hickory-resolver` queries the system's name servers for them.

use futures_util::future::join_all;
use hickory_resolver::config::{ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{Resolver, TokioResolver};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::lookup_host;

/// The timeout for one query.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1500);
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
    let system = || read_system_conf().and_then(|(config, options)| resolver(config, options));
    let resolver = tokio::task::spawn_blocking(system).await.map_err(|error| error.to_string())?;
    let resolver = resolver.map_err(|error| format!("cannot read the system's DNS settings: {error}"))?;
    service_addresses(&resolver, name).await
}

/// A resolver that queries all name servers at once, so that a silent one hides no other.
fn resolver(config: ResolverConfig, mut options: ResolverOpts) -> Result<TokioResolver, NetError> {
    let (domain, search, mut servers) = config.into_parts();
    for server in &mut servers {
        // A public name server may deny a private name before the private server responds.
        server.trust_negative_responses = false;
    }
    options.num_concurrent_reqs = servers.len();
    options.timeout = QUERY_TIMEOUT;
    // Discovery repeats a failed lookup.
    options.attempts = 0;
    options.use_hosts_file = ResolveHosts::Never;
    let config = ResolverConfig::from_parts(domain, search, servers);
    Resolver::builder_with_config(config, TokioRuntimeProvider::default()).with_options(options).build()
}

/// The addresses of a service's targets, in order of priority.
async fn service_addresses(resolver: &TokioResolver, name: &str) -> Result<Vec<SocketAddr>, String> {
    const NOT_FOUND: &str = "found no SRV records (to look up a host name instead, add its port)";
    let lookup = resolver.srv_lookup(name).await.map_err(|error| match error.is_no_records_found() {
        true => NOT_FOUND.to_owned(),
        false => format!("{NOT_FOUND}; the DNS lookup failed: {error}"),
    })?;
    let targets = lookup.answers().iter().filter_map(|record| match &record.data {
        // The target "." means that the service does not exist.
        RData::SRV(srv) if srv.port != 0 && !srv.target.is_root() => {
            Some((srv.priority, srv.target.to_ascii().trim_suffix('.').to_owned(), srv.port))
        }
        _ => None,
    });
    let mut targets = Vec::from_iter(targets);
    targets.sort_unstable();
    targets.truncate(TARGETS_MAX);
    let found = join_all(targets.iter().map(|(_, host, port)| lookup_host((host.as_str(), *port)))).await;
    let (mut addrs, mut failure) = (Vec::new(), NOT_FOUND.to_owned());
    for ((_, host, _), found) in targets.iter().zip(found) {
        match found {
            Ok(found) => addrs.extend(found),
            Err(error) => failure = format!("the SRV record points to {host}: {error}"),
        }
    }
    if addrs.is_empty() { Err(failure) } else { Ok(addrs) }
}

#[cfg(test)]
mod tests;
