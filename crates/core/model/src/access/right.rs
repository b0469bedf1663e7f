//! Permissions, as they are written in the access list.

use std::fmt::{self, Write};

named! {
    /// What a right allows with rows.
    #[derive(PartialOrd, Ord)]
    RowRight {
        /// To read a row by its key.
        Get = "get",
        /// The same, and to read ranges of rows, their history and their changes.
        Read = "read",
        /// To change rows.
        Write = "write",
    }
}

named! {
    /// A right that is not about rows.
    #[derive(PartialOrd, Ord)]
    CellRight {
        /// To see status, metrics and the names of all tables.
        Observe = "observe",
        /// To change the atlas, and to drain, rejoin and forget peers.
        Operate = "operate",
        /// To change the schema, and to run commands on tables.
        Schema = "schema",
        /// To take backups. A backup contains all rows, but the right does not include `read *`.
        Backup = "backup",
        /// To change the access list, and with it everything.
        Access = "access",
        /// Everything.
        All = "all",
    }
}

/// One right of a role or a user.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// A right to rows.
    Rows(RowRight, RowScope),
    /// A right that is not about rows.
    Cell(CellRight),
    /// To read the rows of the group with this name, as another cell of the group does.
    Copy(String),
    /// To call the handlers of the app with this name, and to send it events.
    Call(String),
}

/// The rows that a right is about.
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

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Right::Rows(right, RowScope::All) => write!(f, "{} *", right.name()),
            Right::Rows(right, RowScope::Table { name, prefix }) => {
                write!(f, "{} {name}", right.name())?;
                if prefix.is_empty() {
                    return Ok(());
                }
                f.write_char('/')?;
                write_quoted(f, prefix)
            }
            Right::Cell(right) => f.write_str(right.name()),
            Right::Copy(group) => write!(f, "copy {group}"),
            Right::Call(app) => write!(f, "call {app}"),
        }
    }
}

/// Writes bytes in quotes, such that [`unquote`] reads the same ones.
pub(super) fn write_quoted(f: &mut fmt::Formatter<'_>, bytes: &[u8]) -> fmt::Result {
    f.write_char('"')?;
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if matches!(c, '"' | '\\') {
                write!(f, "\\{c}")?;
            } else if c == '\'' || c.escape_debug().eq([c]) {
                f.write_char(c)?;
            } else {
                // Characters that cannot be seen are written as bytes.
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

/// The bytes of a quoted text. `None` if a backslash is not followed by `"`, `\` or `x` and two
/// hexadecimal digits.
pub(super) fn unquote(quoted: &str) -> Option<Vec<u8>> {
    let mut rest = quoted.strip_prefix('"')?.strip_suffix('"')?.as_bytes();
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
