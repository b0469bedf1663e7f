//! Port discovery, which lets `--url` name either the data port or the admin port of a server.
//!
//! An `OPTIONS` request without a token returns the role of the given port and the number of the
//! other port. Only the port number is replaced, never the scheme or the host name. Behind a tunnel
//! or a port mapping, that number may belong to an unrelated server, so a second request verifies
//! that both ports lead to the same process.

use super::{CONNECT_TIMEOUT, Call, ClientError, Connection, RESPONSE_TIMEOUT, Target};
use http::Method;
use skein_client::Address;
use skein_model::ports::{self, PortRole, Ports};
use std::error::Error as _;
use std::time::Duration;

impl Target {
    /// Makes connections to this target discover the admin port before their first request.
    pub fn for_admin(self) -> Target {
        Target { needs_admin_port: true, ..self }
    }

    /// Returns the data port of this server. If the server does not respond, the target is returned
    /// unchanged, so that the caller can apply its own retry policy.
    ///
    /// # Errors
    ///
    /// [`ClientError::WrongPort`] if this is the admin port and the data port is unreachable.
    pub async fn data_port(mut self) -> Result<Target, ClientError> {
        if let Ok(Some(ports)) = probe(&self.address, CONNECT_TIMEOUT).await {
            self.switch_port(ports, PortRole::Data).await?;
        }
        Ok(self)
    }

    /// Performs the discovery requested by [`Target::for_admin`], unless it has already succeeded.
    pub(super) async fn discover(&mut self) -> Result<(), ClientError> {
        if self.needs_admin_port {
            if let Some(ports) = probe(&self.address, RESPONSE_TIMEOUT).await? {
                self.switch_port(ports, PortRole::Admin).await?;
            }
            self.needs_admin_port = false;
        }
        Ok(())
    }

    async fn switch_port(&mut self, ports: Ports, wanted: PortRole) -> Result<(), ClientError> {
        if ports.role == wanted {
            return Ok(());
        }
        let mut failures = Vec::new();
        for port in ports.candidates() {
            let address = with_port(&self.address, port);
            match probe(&address, RESPONSE_TIMEOUT).await {
                Ok(Some(found)) if ports.is_paired_with(found) => {
                    self.address = address;
                    return Ok(());
                }
                Ok(_) => failures.push(format!("{address} belongs to a different server")),
                Err(error) => failures.push(match error.source() {
                    Some(cause) => format!("{error}: {cause}"),
                    None => error.to_string(),
                }),
            }
        }
        Err(ClientError::WrongPort { wanted: wanted.name(), detail: failures.join("; ") })
    }
}

/// Asks a server about its ports. Returns `None` if the server or a proxy does not support this.
async fn probe(address: &Address, timeout: Duration) -> Result<Option<Ports>, ClientError> {
    let target = Target { address: address.clone(), token: None, needs_admin_port: false };
    let mut connection = Connection::new(target);
    let call = Call { timeout, ..Call::new(Method::OPTIONS, ports::PATH) };
    match connection.send(call).await {
        Ok(response) => {
            Ok(response.headers().get(ports::HEADER).and_then(|it| Ports::parse(it.to_str().ok()?)))
        }
        // Some proxies close the connection when they receive a method that they do not allow.
        Err(ClientError::Broken { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn with_port(address: &Address, port: u16) -> Address {
    let host = address.host_port.rsplit_once(':').map_or(address.host_port.as_str(), |(host, _)| host);
    Address { host_port: format!("{host}:{port}"), is_tls: address.is_tls }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_keeps_the_scheme_and_the_host() {
        for (given, expected) in [("https://db1", "https://db1:9990"), ("[::1]:7070", "http://[::1]:9990")] {
            assert_eq!(with_port(&Address::parse(given).unwrap(), 9990).to_string(), expected);
        }
    }
}
