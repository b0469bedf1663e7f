//! Human-readable diagnostics for configuration errors.

use super::LanguageFault;
use std::fmt;

/// The maximum number of problems that an error lists.
pub const PROBLEMS_MAX: usize = 100;

/// How many characters of a long line are shown before and after the problem. Tools that strip line
/// breaks turn the entire input into one line, and repeating that line for each problem would take
/// quadratic space.
const CONTEXT_CHARS: usize = 80;

/// The reason why a configuration was rejected. The previous configuration remains in effect.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum TextError<F> {
    /// The text is longer than [`LanguageFault::BYTES_MAX`].
    TooLong {
        /// Length of the text in bytes.
        bytes: usize,
    },
    /// The input has syntax errors or is inconsistent.
    Invalid {
        /// The problems, sorted by position. There is at least one and at most [`PROBLEMS_MAX`].
        problems: Vec<TextProblem<F>>,
        /// The number of additional problems that are not listed.
        more: usize,
    },
}

impl<F: LanguageFault + fmt::Debug> std::error::Error for TextError<F> {}

impl<F: LanguageFault> fmt::Display for TextError<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLong { bytes } => {
                write!(f, "{} has {bytes} bytes, but at most {} are allowed.", F::SUBJECT, F::BYTES_MAX)
            }
            Self::Invalid { problems, more } => {
                problems.iter().try_for_each(|problem| write!(f, "{problem}\n\n"))?;
                if 0 < *more { write!(f, "There are {more} more problems.\n\n") } else { Ok(()) }
            }
        }
    }
}

/// One problem and its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TextProblem<F> {
    /// The error kind.
    pub fault: F,
    /// The one-based line number.
    pub line: usize,
    /// The text of the line. A long line is shortened to the part around the problem, and `…` marks
    /// the omitted text.
    pub excerpt: String,
    /// How many characters of `excerpt` precede the problem.
    pub caret: usize,
}

/// Prints the fault, its line number, the line's text, and a caret under the position.
impl<F: fmt::Display> fmt::Display for TextProblem<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Preserve tabs so that the caret lines up.
        let blank = |c: char| if c == '\t' { '\t' } else { ' ' };
        let indent: String = self.excerpt.chars().take(self.caret).map(blank).collect();
        write!(f, "{} at line {}\n{}\n{indent}^", self.fault, self.line, self.excerpt)
    }
}

/// Resolves the byte offset of each error to a line, in a single pass over the input.
pub(super) fn locate<F>(text: &str, mut faults: Vec<(usize, F)>) -> Vec<TextProblem<F>> {
    faults.sort_by_key(|(offset, _)| *offset);
    let mut problems = Vec::with_capacity(faults.len());
    let mut faults = faults.into_iter().peekable();
    let mut start = 0;
    // Unlike `lines`, `split` yields an empty line after a trailing line break. That line is needed
    // to locate an error at the very end of the input.
    for (i, line) in text.split('\n').enumerate() {
        let end = start + line.len();
        while let Some((offset, fault)) = faults.next_if(|(offset, _)| *offset <= end) {
            let (excerpt, caret) = excerpt(line.trim_suffix('\r'), offset - start);
            problems.push(TextProblem { fault, line: i + 1, excerpt, caret });
        }
        start = end + 1;
    }
    problems
}

/// Returns an excerpt of the line around byte offset `at`, and the character position of that byte
/// within the excerpt.
fn excerpt(line: &str, at: usize) -> (String, usize) {
    let (before, after) = line.split_at_checked(at).unwrap_or((line, ""));
    let mut shown = String::new();
    let first = match before.char_indices().rev().nth(CONTEXT_CHARS) {
        None => 0,
        Some((i, left_out)) => {
            shown.push('…');
            i + left_out.len_utf8()
        }
    };
    shown.extend(before[first..].chars().map(printable));
    let caret = shown.chars().count();
    match after.char_indices().nth(CONTEXT_CHARS) {
        None => shown.extend(after.chars().map(printable)),
        Some((i, _)) => {
            shown.extend(after[..i].chars().map(printable));
            shown.push('…');
        }
    }
    (shown, caret)
}

/// Replaces control characters, because errors are printed on terminals and in logs.
fn printable(c: char) -> char {
    if c.is_control() && c != '\t' { char::REPLACEMENT_CHARACTER } else { c }
}
