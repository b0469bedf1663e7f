//! The response bodies of `/admin/audit`, which returns the audit trail.

use serde::{Deserialize, Serialize};

/// A change to the atlas, the schema, the users or the cell membership.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangeBody {
    /// The time of the change, in microseconds since 1970.
    pub time: u64,
    /// The user who made the change.
    pub user: String,
    /// A description of the change. Document changes are shown as a diff of removed and added
    /// fields.
    pub change: String,
}
