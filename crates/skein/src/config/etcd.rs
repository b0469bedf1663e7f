//! The addresses of the etcd API.

use super::{Config, ConfigError, is_host_and_port, overlap, resolve};
use skein_etcd::{OPS_MAX, SpaceName};
use std::net::SocketAddr;

/// A validated `etcd_addr`.
#[derive(Debug, Clone)]
pub struct EtcdAddr {
    /// The space that is served.
    pub space: SpaceName,
    /// The listen address.
    pub addr: SocketAddr,
    /// The `host:port` from `advertise_etcd_addr`.
    pub advertised: Option<String>,
}

/// Splits `[SPACE=]ADDR`.
fn split<'a>(setting: &str, text: &'a str) -> Result<(SpaceName, &'a str), ConfigError> {
    let (name, addr) = text.split_once('=').unwrap_or(("", text));
    Ok((SpaceName::new(name).map_err(|why| invalid(setting, text, why))?, addr))
}

fn invalid(setting: &str, text: &str, why: &str) -> ConfigError {
    ConfigError::Value(format!("{setting} ({text}) is not valid: {why}"))
}

/// Validates the etcd settings. `taken` has the server's other listen addresses.
pub(super) fn check(
    config: &Config,
    mut taken: Vec<SocketAddr>,
    everywhere: bool,
) -> Result<Vec<EtcdAddr>, ConfigError> {
    if config.etcd_progress_interval.0.is_zero() || 86_400 < config.etcd_progress_interval.0.as_secs() {
        let text = config.etcd_progress_interval.to_string();
        return Err(invalid("etcd_progress_interval", &text, "it must be between 1ms and 1d; try 5s"));
    }
    if !(1..=OPS_MAX).contains(&config.etcd_max_txn_ops) {
        let why = format!("it must be between 1 and {OPS_MAX}");
        return Err(invalid("etcd_max_txn_ops", &config.etcd_max_txn_ops.to_string(), &why));
    }
    let mut addrs = Vec::<EtcdAddr>::new();
    for text in &config.etcd_addr {
        let (space, addr) = split("etcd_addr", text)?;
        let addr = resolve("etcd_addr", addr, everywhere)?;
        if addrs.iter().any(|it| it.space == space) {
            return Err(invalid(
                "etcd_addr",
                text,
                "the space already has an address; name another, as in events=:2381",
            ));
        } else if addr.port() != 0 && taken.iter().any(|it| it.port() == addr.port() && overlap(*it, addr)) {
            return Err(invalid("etcd_addr", text, "another setting uses this port"));
        }
        taken.push(addr);
        addrs.push(EtcdAddr { space, addr, advertised: None });
    }
    for text in &config.advertise_etcd_addr {
        let (space, addr) = split("advertise_etcd_addr", text)?;
        let why = match addrs.iter_mut().find(|it| it.space == space) {
            None => "the space has no etcd_addr",
            Some(_) if !is_host_and_port(addr) || addr.contains('/') => "expected host:port, as in db1:2379",
            Some(EtcdAddr { advertised: Some(_), .. }) => "the space already has an advertised address",
            Some(found) => {
                found.advertised = Some(addr.to_owned());
                continue;
            }
        };
        return Err(invalid("advertise_etcd_addr", text, why));
    }
    Ok(addrs)
}

impl EtcdAddr {
    /// The URL for clients. By default it has the host name of the advertised data port, unless the
    /// two ports listen on different interfaces.
    pub fn url(&self, scheme: &str, http_addr: SocketAddr, advertised_http_addr: &str) -> String {
        let host = advertised_http_addr.rsplit_once(':').filter(|_| http_addr.ip() == self.addr.ip());
        let default = host.map(|(host, _)| format!("{host}:{}", self.addr.port()));
        let addr = self.advertised.clone().or(default).or_else(|| super::public_form(self.addr));
        format!("{scheme}://{}", addr.unwrap_or_default())
    }
}
