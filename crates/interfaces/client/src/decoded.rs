//! Records the types as which a transaction decodes a row, so that writing the row back keeps what
//! those types lack.

use crate::error::Error;
use skein_json::Reader;
use skein_model::{ContentType, Value, locked};
use std::sync::{Arc, Mutex};

/// The types as which a row was decoded. Clones share the list. The default records nothing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Readers(Option<Arc<Mutex<Vec<Reader>>>>);

/// The list is no part of a row's state.
impl PartialEq for Readers {
    fn eq(&self, _: &Readers) -> bool {
        true
    }
}

impl Eq for Readers {}

impl Readers {
    pub(crate) fn recording() -> Readers {
        Readers(Some(Arc::default()))
    }

    pub(crate) fn add(&self, reader: Reader) {
        if let Some(readers) = &self.0 {
            locked(readers).push(reader);
        }
    }

    pub(crate) fn list(&self) -> Vec<Reader> {
        self.0.as_ref().map(|it| locked(it).clone()).unwrap_or_default()
    }
}

/// Completes `new` with the parts of `stored` that the readers could not see.
pub(crate) fn rewrite(stored: &Value, new: Value, readers: &[Reader]) -> Result<Value, Error> {
    fn text(value: &Value) -> Option<&str> {
        str::from_utf8(&value.bytes).ok().filter(|_| value.content_type == ContentType::Json)
    }
    let Some((stored, json)) = text(stored).zip(text(&new)).filter(|_| !readers.is_empty()) else {
        return Ok(new);
    };
    match skein_json::rewrite(stored, json, readers) {
        Ok(json) => Ok(Value { content_type: ContentType::Json, bytes: json.into_owned().into() }),
        Err(why) => Err(Error::Invalid { what: "value", why }),
    }
}
