//! Fuzzes the data that a restore reads from the backup target, and the data that a server receives
//! from `skein backup`.

use skein_backup::source::{self, Replacement, Request};
use skein_backup::{BackupId, Manifest, block};

/// Parses the same bytes as a block, a block's contents, a manifest, a manifest name, and requests.
pub fn backup(data: &[u8]) {
    block::decode(data);
    block::decode(&zstd::bulk::compress(data, 1).unwrap_or_default());
    let _ = Manifest::decode("file", data.to_vec().into(), None);
    if let Some(id) = BackupId::parse(&String::from_utf8_lossy(data)) {
        assert_eq!(id.to_string().as_bytes(), data);
    }
    let _ = (source::decode::<Request>(data), source::decode::<Replacement>(data));
}
