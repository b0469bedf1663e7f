//! Syntax and validation errors in a schema text.

use crate::TableId;
use crate::language::{LanguageFault, TextError, TextProblem};
use crate::limits::SCHEMA_BYTES_MAX;

/// The reason why a schema text was rejected. The previous schema remains in effect.
pub type SchemaError = TextError<SchemaFault>;

/// A problem in a schema, with its position.
pub type SchemaProblem = TextProblem<SchemaFault>;

/// The kinds of problems in a schema text. The messages are worded so that "at line 7" can follow.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaFault {
    /// The clause is neither a table nor a resource, or a table lacks its braces.
    #[error("Bad definition of clause, expected\ntable <tablename> {{\n  Field1;Field2;..\n}};\nstarting")]
    Clause,
    /// The word after `table` is not a valid name.
    #[error("Bad table name, expected ASCII letters, digits, _ and $, and no digit first, but found")]
    Name,
    /// `resource` is not followed by a quoted string and a semicolon.
    #[error("Resource improper, expected\nresource \"<regex>\" ;\nbut found")]
    Resource,
    /// A semicolon is missing after a closing brace.
    #[error("Expected ; after }}")]
    Semicolon,
    /// A table has an unknown field.
    #[error(
        "Unknown field, expected\nid : <long> ;\nor\nretain : <duration> ;\nor\nexpire : <duration> ;\nor\naudit : reads ;\nor\n\
         keep : memory ; size : <bytes> ;\nor\nwrites : no ;\nor\nbackup : no ;\nor\n\
         index : <name> ;\nor\nunique : <name> ;\nor\ncompress : zstd ;\nbut found"
    )]
    Field,
    /// `keep` or `size` is invalid, or only one of them is present.
    #[error(
        "A table in memory needs both\nkeep : memory ; size : <bytes> ;\nwith a size such as 256MiB, but found"
    )]
    Memory,
    /// The field `writes` or `backup` is neither `yes` nor `no`.
    #[error("Expected yes or no, but found")]
    YesOrNo,
    /// An index has no name, or has an invalid pointer.
    #[error(
        "Index field improper, expected\nindex : <name> ;\nor, with a JSON Pointer of up to 256 bytes,\n\
         index : <name> \"/customer/id\" ;\nbut found"
    )]
    Index,
    /// Two indexes have the same name or field, or their hidden table IDs collide.
    #[error("Index {0} repeats the name or the member of another index")]
    DuplicateIndex(String),
    /// A table has too many indexes.
    #[error(
        "A table on disk has at most {} indexes, and a table in memory has none",
        crate::index::INDEXES_MAX
    )]
    TooManyIndexes,
    /// The compression setting is not recognised.
    #[error("Compress field improper, expected\ncompress : zstd ;\nbut found")]
    Compress,
    /// The ID is reserved for the server.
    #[error("The IDs from 0xFFFFFFFF00000000 on are reserved for the server, but found")]
    ReservedId,
    /// A table has the same field twice.
    #[error("Duplicate field {0}")]
    DuplicateField(&'static str),
    /// The ID is missing, or lacks its colon or semicolon.
    #[error("Id field improper, expected\nid : <long> ;\nbut found")]
    Id,
    /// The ID is not a number.
    #[error("Expected long")]
    Long,
    /// The ID starts with a digit but is not a valid number.
    #[error(
        "This should be a valid octal (starting with 0), decimal number or hexadecimal number (starting with 0x)"
    )]
    Number,
    /// The ID needs more than 64 bits.
    #[error("This number does not fit in 64 bits")]
    NumberTooLarge,
    /// The retention is missing or lacks its semicolon.
    #[error("Retain field improper, expected\nretain : <duration> ;\nbut found")]
    Retain,
    /// The TTL is missing, too long or not a duration.
    #[error(
        "Expire field improper, expected\nexpire : <duration> ;\nsuch as 30m, 30m idle or never, but found"
    )]
    Expire,
    /// The `audit` field has a value other than `reads`.
    #[error("Audit field improper, expected\naudit : reads ;\nbut found")]
    Audit,
    /// The retention is not a duration.
    #[error("Expected forever, yesterday or an integer with a unit s, m, h, d or w such as 7d")]
    Duration,
    /// The retention is zero: even a running scan could not finish.
    #[error("A table needs to retain at least 1s")]
    DurationZero,
    /// The retention in microseconds overflows 64 bits.
    #[error("This duration is too long, write forever instead")]
    DurationTooLong,
    /// Two tables have this name.
    #[error("Duplicate table name {0}")]
    DuplicateName(String),
    /// Two tables have this ID.
    #[error("Duplicate id {0}")]
    DuplicateId(TableId),
    /// The name is reserved for a server route.
    #[error("Reserved table name {0}, which the server needs for itself,")]
    Reserved(String),
    /// A quoted string is unterminated at the end of the line.
    #[error("Expected a closing quote for the text starting")]
    Unclosed,
    /// The whole text is one line, and a comment in it hides a definition.
    #[error("Comment hides a definition (were the line breaks stripped? curl keeps them with --data-binary)")]
    HiddenDefinition,
}

impl LanguageFault for SchemaFault {
    const SUBJECT: &'static str = "The schema";
    const BYTES_MAX: usize = SCHEMA_BYTES_MAX;
    const CLAUSES: &'static [&'static str] = &["table", "resource"];
    const CLAUSE: SchemaFault = SchemaFault::Clause;
    const NAME: SchemaFault = SchemaFault::Name;
    const SEMICOLON: SchemaFault = SchemaFault::Semicolon;
    const UNCLOSED: SchemaFault = SchemaFault::Unclosed;
    const HIDDEN_DEFINITION: SchemaFault = SchemaFault::HiddenDefinition;
}
