//! Parsing support that the configuration languages share: tokens, comments, error recovery, and
//! diagnostics that show the line and a caret. [`crate::schema`] and [`crate::access`] are such
//! languages.
//!
//! ```text
//! table fruit { id : 0x1; };     // a clause begins with its keyword, and fields end with ;
//! ```

mod cursor;
mod error;
mod statements;

pub(crate) use cursor::{Cursor, Token};
pub use error::{PROBLEMS_MAX, TextError, TextProblem};
pub use statements::statements;

/// The error kinds of one language, and what the shared parts need to know about the language.
pub trait LanguageFault: std::fmt::Display + Sized {
    /// How error messages refer to the text at the start of a sentence, such as `The schema`.
    const SUBJECT: &'static str;
    /// The maximum length of a text, in bytes.
    const BYTES_MAX: usize;
    /// The words that begin a clause.
    const CLAUSES: &'static [&'static str];
    /// The clause has an unknown keyword or lacks a brace.
    const CLAUSE: Self;
    /// The word after the keyword is not a name.
    const NAME: Self;
    /// A closing brace lacks its semicolon.
    const SEMICOLON: Self;
    /// A quoted string is not closed on its line.
    const UNCLOSED: Self;
    /// The whole text is one line, and a comment in it hides a definition.
    const HIDDEN_DEFINITION: Self;
}
