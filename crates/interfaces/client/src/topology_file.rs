//! Caches the topology on disk between runs, as JSON in a [small file](skein_files). The client
//! ignores the file if it is invalid.

use crate::topology::Topology;
use serde::{Deserialize, Serialize};
use skein_files::{Draft, FileError, Kind};
use std::io::{self, Write as _};
use std::path::Path;

/// The format of the topology file. The size limit is ample for any cell.
const TOPOLOGY_KIND: Kind = Kind { name: "skein-topology", format: 1, bytes_max: 8 << 20 };

/// The contents of the topology file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remembered {
    /// Whether connections to the peers use TLS.
    #[serde(default)]
    pub(crate) is_tls: bool,
    #[serde(flatten)]
    pub(crate) topology: Topology,
}

/// Reads a topology file. Returns `None` if it does not exist.
pub(crate) async fn load(path: &Path) -> Result<Option<Remembered>, FileError> {
    let path = path.to_owned();
    let read = apart(move || {
        let Some(body) = skein_files::read(&path, TOPOLOGY_KIND)? else { return Ok(None) };
        let damaged = |detail| FileError::Damaged { file: path.display().to_string(), detail };
        let Remembered { is_tls, topology } =
            serde_json::from_slice(&body).map_err(|e| damaged(e.to_string()))?;
        let topology = topology.check().map_err(|e| damaged(e.to_string()))?;
        Ok(Some(Remembered { is_tls, topology }))
    });
    read.await.unwrap_or_else(|source| {
        Err(FileError::Io { verb: "read", file: "the topology file".to_owned(), source })
    })
}

/// Runs blocking IO on a separate thread. The work continues even if the future is dropped, so it
/// is never left half done.
async fn apart<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Replaces the topology in the file.
pub(crate) async fn save(path: &Path, remembered: &Remembered) -> io::Result<()> {
    let file = TOPOLOGY_KIND.file(&serde_json::to_vec(remembered)?);
    let path = path.to_owned();
    apart(move || {
        // Several clients may share a topology file, even within one process.
        let mut draft = Draft::begin_shared(&path)?;
        draft.write_all(&file)?;
        draft.finish()
    })
    .await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Cohort;
    use skein_model::{CellId, HostId, TableId};

    fn remembered(atlas_version: u64) -> Remembered {
        let topology = Topology {
            cell: CellId(u64::MAX),
            atlas_version,
            cohorts: vec![Cohort { leader: Some(HostId(1)), hosts: vec![HostId(1)] }],
            peers: [(HostId(1), "a:1".to_owned())].into(),
            tables: [("fruit".to_owned(), TableId(7))].into(),
        };
        Remembered { is_tls: true, topology }
    }

    #[test]
    fn golden_topology_file() {
        let json = serde_json::to_string_pretty(&remembered(7)).unwrap() + "\n";
        skein_testkit::golden::check_text("topology_file", TOPOLOGY_KIND.format, &json);
    }

    #[tokio::test]
    async fn a_topology_file_is_replaced_and_nothing_is_left_beside_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("topology");
        assert!(load(&path).await.unwrap().is_none());
        save(&path, &remembered(7)).await.unwrap();
        let later = remembered(8);
        save(&path, &later).await.unwrap();
        assert_eq!(load(&path).await.unwrap(), Some(later));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        std::fs::write(&path, b"nonsense").unwrap();
        assert!(load(&path).await.is_err());
    }
}
