//! The response bodies of `/admin/audit`, which returns the audit trail.

use serde::{Deserialize, Serialize};

/// A change of the atlas, the schema, the users or the members.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangeBody {
    /// When it was made, in microseconds since 1970.
    pub time: u64,
    /// The user that made it.
    pub user: String,
    /// What has changed. Texts are shown by the fields that were removed and added.
    pub change: String,
}
