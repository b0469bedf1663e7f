//! Display names for peers. A name is only a label: the atlas and all commands use host IDs.

use crate::status::PeerStatus;
use skein_model::HostId;
use std::collections::BTreeMap;

/// The maximum length of a peer name, in bytes. This is also the limit for a DNS name.
pub const NAME_BYTES_MAX: usize = 253;

/// Whether `name` is a valid peer name. Hostnames and IP addresses are valid. A number is not,
/// because it could be mistaken for another peer's host ID.
pub fn is_valid(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c))
        && name.parse::<HostId>().is_err()
}

/// A unique display label for each peer: its name, followed by its host ID if another peer has the
/// same name. A peer without a name is labelled with its host ID.
#[derive(Debug, Clone)]
pub struct PeerLabels {
    /// The labels of the named peers, keyed by the formatted host ID.
    labels: BTreeMap<String, String>,
}

impl PeerLabels {
    /// Computes the labels for the peers of a status.
    pub fn new(peers: &[PeerStatus]) -> PeerLabels {
        let mut hosts_by_name: BTreeMap<&str, Vec<HostId>> = BTreeMap::new();
        for peer in peers {
            if let Some(name) = peer.name.as_deref() {
                hosts_by_name.entry(name).or_default().push(peer.host);
            }
        }
        let mut labels = BTreeMap::new();
        for (name, hosts) in hosts_by_name {
            for host in &hosts {
                let label = if hosts.len() == 1 { name.to_owned() } else { format!("{name} ({host})") };
                labels.insert(host.to_string(), label);
            }
        }
        PeerLabels { labels }
    }

    /// Returns the label of a host.
    pub fn label(&self, host: HostId) -> String {
        let id = host.to_string();
        self.labels.get(&id).cloned().unwrap_or(id)
    }

    /// Returns the labels of several hosts, separated by commas.
    pub fn list<'a>(&self, hosts: impl IntoIterator<Item = &'a HostId>) -> String {
        hosts.into_iter().map(|host| self.label(*host)).collect::<Vec<_>>().join(", ")
    }

    /// Replaces the host IDs in a message with labels. Everything from the first `skein` command
    /// onwards is left unchanged, so that the command works as printed.
    pub fn substitute(&self, message: &str) -> String {
        let (prose, command) = message.split_at(message.find("skein ").unwrap_or(message.len()));
        let mut text = String::new();
        for word in prose.split_inclusive(' ') {
            let id = word.trim_end_matches([' ', ',', ';', ':', '.', ')']);
            // Do not replace a table ID or cell ID that happens to equal a host ID.
            let is_host = !text.ends_with("table ") && !text.ends_with("cell ");
            match self.labels.get(id) {
                Some(label) if is_host => text.push_str(&word.replace(id, label)),
                _ => text.push_str(word),
            }
        }
        text.push_str(command);
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn labels() -> PeerLabels {
        let peer = |(host, name): (u64, Option<&str>)| -> PeerStatus {
            let peer = json!({"host": HostId(host), "name": name, "isMe": false, "health": "healthy",
                "connected": true, "draining": false, "cohorts": 0, "leads": 0});
            serde_json::from_value(peer).unwrap()
        };
        PeerLabels::new(&[(1, Some("db1")), (2, Some("db2")), (3, Some("db2")), (4, None)].map(peer))
    }

    #[test]
    fn hostnames_are_valid_but_numbers_and_control_characters_are_not() {
        for name in ["db1", "db-1.example.com", "10.0.0.1", "::1"] {
            assert!(is_valid(name), "{name:?}");
        }
        for name in ["", "2", "0x2", "two words", "a\n", "\x1b[2J"] {
            assert!(!is_valid(name), "{name:?}");
        }
        assert!(!is_valid(&"x".repeat(NAME_BYTES_MAX + 1)));
    }

    #[test]
    fn duplicate_and_missing_names_show_the_host_id() {
        let listed = labels().list(&[1, 2, 4].map(HostId));
        assert_eq!(listed, "db1, db2 (0x0000000000000002), 0x0000000000000004");
    }

    #[test]
    fn commands_and_table_ids_are_not_substituted() {
        let id = HostId(1);
        assert_eq!(
            labels().substitute(&format!("table {id} on {id}; run skein forget {id}")),
            format!("table {id} on db1; run skein forget {id}")
        );
    }
}
