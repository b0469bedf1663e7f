//! The descriptions of indexes, ranges and uploads.

use crate::http::route::Verb;

pub(super) const QUERY: [&str; 5] = ["by", "is", "from", "toValue", "next"];
pub(super) const READ_ANSWERS: [(u16, &str); 2] =
    [(204, "With upload: Upload-Offset tells how far it is."), (206, "The bytes that Range asks for.")];

/// The parameters of a write that concern parts of values, and their answer.
pub(super) fn of_write(verb: Verb) -> (&'static [&'static str], (u16, &'static str)) {
    let begun = (201, "An upload has begun; Location is its address.");
    match verb {
        Verb::Put => (&["Content-Range", "Upload-Complete", "Upload-Length"], begun),
        Verb::Post => (&["Upload-Complete", "Upload-Length"], begun),
        Verb::Patch => {
            (&["upload", "Upload-Offset", "Upload-Complete"], (204, "The upload has got the bytes."))
        }
        _ => (&["upload"], (204, "The upload is cancelled.")),
    }
}

/// The reference, name and place of each parameter, whether it is required, and its description.
pub(super) const PARAMETERS: &[(&str, &str, &str, bool, &str)] = &[
    ("by", "by", "query", false, "Find rows by the index with this name."),
    ("is", "is", "query", false, "With by: only this value, as JSON or as plain text."),
    ("from", "from", "query", false, "With by: only this value and greater ones."),
    ("toValue", "to", "query", false, "With by: only lesser values."),
    ("next", "next", "query", false, "With by: where a page begins, as Link tells."),
    ("upload", "upload", "query", false, "The Transaction-ID of the request that began an upload."),
    ("Range", "Range", "header", false, "Only these bytes, as in bytes=100-199."),
    ("If-Range", "If-Range", "header", false, "Range counts only for the version with this ETag."),
    ("Content-Range", "Content-Range", "header", false, "Overwrite these bytes, as in bytes 100-199/*."),
    ("Upload-Complete", "Upload-Complete", "header", false, "?0 if more bytes follow, else ?1."),
    ("Upload-Offset", "Upload-Offset", "header", false, "The bytes that the upload has so far."),
    ("Upload-Length", "Upload-Length", "header", false, "The size of the whole value in bytes."),
];
