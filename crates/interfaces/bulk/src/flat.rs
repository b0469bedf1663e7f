//! The tabular form of an export, shared by its writer and its reader.
//!
//! Each top-level field of the values is a column. The other members of an exported line are in
//! columns with the prefix `skein:`, and so is a value that is not such an object.
//!
//! A CSV cell shows its type without relying on quotes, which spreadsheets ignore. It is empty for
//! an absent field, JSON for anything but a string, and otherwise the text. An apostrophe precedes
//! text that could be taken for something else, including a formula (CWE-1236).
//!
//! A Parquet column's name says whether it holds JSON, because pandas and polars drop that type
//! when they write the file back.

use crate::json_text;

/// The prefix of the columns that are not fields.
pub const PREFIX: &str = "skein:";
/// The column by which an export is recognised.
pub const KEY: &str = "skein:key";
/// The column for a value that is not split into fields.
pub const VALUE: &str = "skein:value";
/// Parquet only: an object with the JSON of those cells that their column's type cannot express
/// exactly, which are nulls and some numbers.
pub const EXACT: &str = "skein:exact";
/// Parquet only: how the name of a column of JSON ends.
pub const JSON_SUFFIX: &str = ":json";
/// Parquet only: how the name of the column begins in which pandas saves its row numbers.
pub const PANDAS_INDEX: &str = "__index_level_";

/// How the names of months begin in the languages of western Europe.
const MONTHS: &str = "jan ene gen feb fev fév mar mär maa mrt apr abr avr may mai maj mei mag jun jui giu jul \
    lug aug ago aoû sep set oct okt ott out nov dec dez dic déc";
/// How spreadsheets write Boolean values in those languages.
const TRUE: [&str; 7] = ["true", "wahr", "vrai", "verdadero", "verdadeiro", "vero", "waar"];
const FALSE: [&str; 5] = ["false", "falsch", "faux", "falso", "onwaar"];

/// The JSON of a word that stands for a Boolean value or null.
pub fn literal(word: &str) -> Option<&'static str> {
    let is_word = |it: &&str| it.eq_ignore_ascii_case(word);
    [&TRUE[..], &FALSE[..], &["null"][..]].into_iter().find(|words| words.iter().any(is_word)).map(|it| it[0])
}

/// Removes the fraction from a double that is a whole number. pandas converts a column of integers
/// to doubles if it has a null.
pub fn shorten_double(json: &[u8]) -> &[u8] {
    json.strip_suffix(b".0").unwrap_or(json)
}

/// Whether text needs an apostrophe to remain text.
pub fn needs_apostrophe(text: &str) -> bool {
    let (word, rest) = text.split_at(text.find(|c: char| !c.is_alphabetic()).unwrap_or(text.len()));
    let is_date = || {
        let word = word.to_lowercase();
        rest.contains(|c: char| c.is_ascii_digit())
            && rest.bytes().all(|byte| byte.is_ascii_digit() || b" -./,:".contains(&byte))
            && MONTHS.split(' ').any(|month| word.starts_with(month))
    };
    let is_literal = || rest.trim().is_empty() && literal(word).is_some();
    // Only a header may have the name of the key's column, so that exports can be concatenated.
    word.is_empty() || is_literal() || is_date() || text == KEY
}

/// Appends the JSON of a CSV cell that is not empty.
pub fn push_cell(out: &mut Vec<u8>, cell: &str) {
    if let Some(text) = cell.strip_prefix('\'') {
        json_text::push(out, text);
    } else if let Some(json) = literal(cell) {
        out.extend_from_slice(json.as_bytes());
    } else if !cell.starts_with(char::is_alphabetic) && json_text::is_valid(cell) {
        out.extend_from_slice(cell.trim_ascii().as_bytes());
    } else {
        json_text::push(out, cell);
    }
}
