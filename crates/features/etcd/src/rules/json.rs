//! Reads requests in the proto3 JSON mapping, as etcd's gateway applies it.
//!
//! `pbjson` writes the responses. Its reader rejects input that etcd accepts: `null` for a scalar,
//! an unknown number for an enumeration, line breaks in base64, and both spellings of one field.

use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::general_purpose::PAD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use serde_json::Value;

/// The names of an enumeration's values, in numerical order. Empty for other types.
pub(crate) type Names = &'static [&'static str];

/// A request, or one of its fields.
pub(crate) trait ReadJson {
    /// Replaces the default value. The error says what was expected.
    fn read(&mut self, names: Names, json: &Value) -> Result<(), String>;
}

/// Reads fields, each given with its name and its `camelCase` name. Unknown fields are skipped.
pub(crate) fn read_object(
    fields: &mut [(&str, &str, Names, &mut dyn ReadJson)],
    json: &Value,
) -> Result<(), String> {
    let object = json.as_object().ok_or("expected an object")?;
    for (name, camel_case, names, value) in fields {
        if let Some(json) = object.get(*camel_case).or(object.get(*name)).filter(|it| !it.is_null()) {
            value.read(names, json).map_err(|why| format!("{name}: {why}"))?;
        }
    }
    Ok(())
}

/// Implements [`ReadJson`] for a scalar, given a function that parses it.
macro_rules! scalar {
    ($type:ty, $expected:literal, $read:expr) => {
        impl ReadJson for $type {
            fn read(&mut self, _: Names, json: &Value) -> Result<(), String> {
                let read: fn(&Value) -> Option<$type> = $read;
                *self = read(json).ok_or(concat!("expected ", $expected))?;
                Ok(())
            }
        }
    };
}

scalar!(i64, "an integer", |it| it.as_i64().or_else(|| it.as_str()?.parse().ok()));
scalar!(bool, "true or false", Value::as_bool);
scalar!(Bytes, "base64 text", read_base64);
scalar!(String, "a string", |it| Some(it.as_str()?.into()));

fn read_base64(json: &Value) -> Option<Bytes> {
    const CONFIG: GeneralPurposeConfig = PAD.with_decode_padding_mode(DecodePaddingMode::Indifferent);
    static ENGINES: [GeneralPurpose; 2] =
        [GeneralPurpose::new(&STANDARD, CONFIG), GeneralPurpose::new(&URL_SAFE, CONFIG)];
    let text = json.as_str()?;
    ENGINES[0]
        .decode(text)
        .ok()
        .or_else(|| {
            // The `base64` command and MIME encoders insert line breaks.
            let text = text.replace(['\r', '\n'], "");
            ENGINES.iter().find_map(|engine| engine.decode(&*text).ok())
        })
        .map(Bytes::from)
}

/// An enumeration.
impl ReadJson for i32 {
    fn read(&mut self, names: Names, json: &Value) -> Result<(), String> {
        let named = names.iter().position(|name| json == name).map(|at| at as i32);
        let number = named.or_else(|| json.as_i64()?.try_into().ok());
        *self = number.ok_or_else(|| format!("expected one of {}", names.join(", ")))?;
        Ok(())
    }
}

impl<T: ReadJson + Default> ReadJson for Option<T> {
    fn read(&mut self, names: Names, json: &Value) -> Result<(), String> {
        self.insert(T::default()).read(names, json)
    }
}

impl<T: ReadJson + Default> ReadJson for Vec<T> {
    fn read(&mut self, names: Names, json: &Value) -> Result<(), String> {
        for json in json.as_array().ok_or("expected an array")? {
            let mut item = T::default();
            item.read(names, json)?;
            self.push(item);
        }
        Ok(())
    }
}
