//! Permissions, as they are written in the access list.

use serde::{Deserialize, Serialize};
use std::fmt::{self, Write};

named! {
    /// A permission on rows.
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    RowPermission {
        /// Allows reading a row by its key.
        Get = "get",
        /// Allows reading a row by its key, and reading ranges of rows, their history and their
        /// changes.
        Read = "read",
        /// Allows changing rows.
        Write = "write",
        /// Extends `get` and `read` to the versions that were replaced before they were granted.
        History = "history",
    }
}

named! {
    /// A cell-wide permission.
    #[derive(PartialOrd, Ord)]
    CellPermission {
        /// Allows viewing status, metrics and the names of all tables.
        Observe = "observe",
        /// Allows viewing the status, changing the atlas, and managing peers and upgrades.
        Operate = "operate",
        /// Allows changing the schema and running commands on tables.
        Schema = "schema",
        /// Allows taking backups. A backup contains all rows, but the permission does not include
        /// `read *`.
        Backup = "backup",
        /// Allows changing the access list, and therefore granting oneself any other permission.
        Access = "access",
        /// Allows everything.
        All = "all",
    }
}

/// A permission granted to a role or user.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// A permission on rows.
    Rows(RowPermission, RowScope),
    /// A cell-wide permission.
    Cell(CellPermission),
    /// Allows reading the rows in the named replication group, as other member cells do.
    Copy(String),
    /// Allows calling the handlers of the named app and sending it events.
    Call(String),
}

/// The rows to which a permission applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowScope {
    /// All rows of all tables, and the catalog's keys.
    All,
    /// The rows of one table whose keys begin with the prefix, which may be empty.
    Table {
        /// The table's name.
        name: String,
        /// The prefix.
        prefix: Vec<u8>,
    },
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Permission::Rows(right, RowScope::All) => write!(f, "{} *", right.name()),
            Permission::Rows(right, RowScope::Table { name, prefix }) => {
                write!(f, "{} {name}", right.name())?;
                if prefix.is_empty() {
                    return Ok(());
                }
                f.write_char('/')?;
                write_quoted(f, prefix)
            }
            Permission::Cell(right) => f.write_str(right.name()),
            Permission::Copy(group) => write!(f, "copy {group}"),
            Permission::Call(app) => write!(f, "call {app}"),
        }
    }
}

/// Writes bytes as a quoted string that [`unquote`] decodes to the same bytes.
pub(super) fn write_quoted(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    f.write_char('"')?;
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if matches!(c, '"' | '\\') {
                write!(f, "\\{c}")?;
            } else if c == '\'' || c.escape_debug().eq([c]) {
                f.write_char(c)?;
            } else {
                // Invisible characters are written as byte escapes.
                write_bytes(f, c.encode_utf8(&mut [0; 4]).as_bytes())?;
            }
        }
        write_bytes(f, chunk.invalid())?;
    }
    f.write_char('"')
}

fn write_bytes(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "\\x{byte:02x}"))
}

/// Decodes a quoted string. Returns `None` if a backslash is not followed by `"`, `\`, or `x` and
/// two hexadecimal digits.
pub(super) fn unquote(quoted: &str) -> Option<Vec<u8>> {
    let mut rest = quoted.strip_circumfix('"', '"')?.as_bytes();
    let mut bytes = Vec::with_capacity(rest.len());
    loop {
        rest = match rest {
            [] => return Some(bytes),
            [b'\\', byte @ (b'"' | b'\\'), rest @ ..] => {
                bytes.push(*byte);
                rest
            }
            [b'\\', b'x', high, low, rest @ ..] => {
                let digit = |byte: u8| char::from(byte).to_digit(16);
                bytes.push((digit(*high)? << 4 | digit(*low)?) as u8);
                rest
            }
            [b'\\', ..] => return None,
            [byte, rest @ ..] => {
                bytes.push(*byte);
                rest
            }
        }
    }
}
