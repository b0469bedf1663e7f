//! The `Skein-Ports` header, which lets a client that knows one of a server's HTTP ports discover
//! the other.

use std::fmt;

/// The name of the header.
pub const HEADER: &str = "skein-ports";
/// The path for which an `OPTIONS` request returns the `Skein-Ports` header. The request requires
/// no authentication on either port.
pub const PATH: &str = "/health/live";

/// The purpose of an HTTP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortRole {
    /// Serves rows to applications.
    Data,
    /// Serves the administration API, the metrics and the console.
    Admin,
}

impl PortRole {
    /// The name used in the header and in messages.
    pub fn name(self) -> &'static str {
        match self {
            PortRole::Data => "data",
            PortRole::Admin => "admin",
        }
    }
}

/// The value of the header, such as `role=data, other=9990, advertised=443, instance=17`.
///
/// The header deliberately omits the hostname, so it cannot cause a client to send its token to
/// another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// The role of the port that received the request.
    pub role: PortRole,
    /// The port on which the server listens for the other role.
    pub other: u16,
    /// The port that the server advertises for the other role, or `other` if it advertises none.
    pub advertised: u16,
    /// A random number that identifies the server process.
    pub instance: u64,
}

impl Ports {
    /// Parses the header, ignoring unknown fields. Returns `None` if a field is missing or invalid.
    pub fn parse(text: &str) -> Option<Ports> {
        let field = |name: &str| text.split(',').find_map(|it| it.trim().strip_prefix(name));
        let role = field("role=")?;
        Some(Ports {
            role: [PortRole::Data, PortRole::Admin].into_iter().find(|it| it.name() == role)?,
            other: field("other=")?.parse().ok()?,
            advertised: field("advertised=")?.parse().ok()?,
            instance: field("instance=")?.parse().ok()?,
        })
    }

    /// The numbers at which to look for the other port, in order of preference.
    pub fn candidates(self) -> Vec<u16> {
        let mut candidates = vec![self.advertised, self.other];
        candidates.dedup();
        candidates
    }

    /// Whether `found` came from the other port of the same server process.
    pub fn is_paired_with(self, found: Ports) -> bool {
        found.role != self.role && found.instance == self.instance
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ports { role, other, advertised, instance } = self;
        write!(f, "role={}, other={other}, advertised={advertised}, instance={instance}", role.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_round_trips_and_cannot_name_a_host() {
        let ports = Ports { role: PortRole::Data, other: 9990, advertised: 443, instance: u64::MAX };
        assert_eq!(Ports::parse(&format!("{ports}, future=1")), Some(ports));
        assert_eq!(Ports::parse(&ports.to_string().replace("=443", "=evil.example:443")), None);
    }
}
