//! Reads seed addresses from `--hail-file`, one per line. `#` starts a comment.

use skein_storage::blocking;
use std::io;
use std::path::Path;

/// The maximum file size. A larger file was most likely specified by mistake.
const BYTES_MAX: u64 = 1 << 20;
/// The maximum number of entries to contact. Gossip discovers the remaining peers.
const NAMES_MAX: usize = 32;

/// A snapshot of the file's contents.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HailFile {
    /// The valid entries.
    pub(crate) names: Vec<String>,
    /// The read error, or a description of the invalid lines.
    fault: Option<String>,
}

impl HailFile {
    /// Reads the file. Returns an empty list, without an error, if `path` is `None`.
    pub(crate) async fn read(path: Option<&Path>) -> HailFile {
        let Some(path) = path.map(Path::to_path_buf) else { return HailFile::default() };
        let read = move || skein_files::read_text_from(std::fs::File::open(path)?, BYTES_MAX);
        match blocking(read).await.map_err(io::Error::from).flatten() {
            Ok(text) => HailFile::parse(&text),
            Err(error) => HailFile { names: Vec::new(), fault: Some(format!("cannot be read: {error}")) },
        }
    }

    fn parse(text: &str) -> HailFile {
        let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim()).zip(1..);
        let (valid, invalid): (Vec<_>, Vec<(&str, usize)>) =
            lines.filter(|(line, _)| !line.is_empty()).partition(|(line, _)| is_address(line));
        // Do not quote the line in the alert, because a mistyped path could refer to a file that
        // contains secrets.
        let fault = invalid.first().map(|(_, number)| {
            let more =
                if invalid.len() == 1 { String::new() } else { format!(" (and {} more)", invalid.len() - 1) };
            format!("line {number} is not HOST:PORT{more}")
        });
        let names = valid.into_iter().take(NAMES_MAX).map(|(line, _)| line.to_owned()).collect();
        HailFile { names, fault }
    }

    /// The problem with the file, if any. An empty file is a fault until the peer belongs to a
    /// cell.
    pub(crate) fn fault(&self, is_in_cell: bool) -> Option<&str> {
        self.fault.as_deref().or((self.names.is_empty() && !is_in_cell).then_some("lists no peers yet"))
    }
}

fn is_address(line: &str) -> bool {
    let is_host =
        |host: &str| !host.is_empty() && !host.contains(|c: char| c == '=' || !c.is_ascii_graphic());
    line.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
        || skein_transport::is_service_name(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_lines_count_and_the_first_invalid_one_is_named() {
        let file = HailFile::parse("# peers\n db1:6278 # first\r\n\ndb2\n[::1]:1\na b:1\n_skein._tcp.db");
        assert_eq!(file.names, ["db1:6278", "[::1]:1", "_skein._tcp.db"]);
        assert_eq!(file.fault(true), Some("line 4 is not HOST:PORT (and 1 more)"));
        assert_eq!(HailFile::parse("db1:6278").fault(false), None);
        let empty = HailFile::parse("# none\n");
        assert_eq!((empty.fault(false), empty.fault(true)), (Some("lists no peers yet"), None));
    }
}
