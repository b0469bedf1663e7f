//! The proto3 JSON mapping, as etcd's gateway applies it.
//!
//! In output, 64-bit integers are strings, bytes are base64, and default values are absent. Input
//! may also use numbers and `camelCase` names. As in protobuf, unknown fields are skipped.

use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::general_purpose::PAD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde_json::Value;

/// The names of an enumeration's values, in numerical order. Empty for other types.
pub(crate) type Names = &'static [&'static str];

/// A message or a field with a JSON form.
pub(crate) trait Json {
    /// Whether a field with this value is omitted.
    fn is_default(&self) -> bool {
        false
    }

    fn write(&self, names: Names, out: &mut String);

    /// Replaces the default value. The error says what was expected.
    fn read(&mut self, names: Names, json: &Value) -> Result<(), String>;
}

pub(crate) fn write_object(fields: &[(&str, Names, &dyn Json)], out: &mut String) {
    out.push('{');
    for (at, (name, names, value)) in fields.iter().filter(|field| !field.2.is_default()).enumerate() {
        out.extend([if at == 0 { "\"" } else { ",\"" }, name, "\":"]);
        value.write(names, out);
    }
    out.push('}');
}

pub(crate) fn read_object(fields: &mut [(&str, Names, &mut dyn Json)], json: &Value) -> Result<(), String> {
    let object = json.as_object().ok_or("expected an object")?;
    for (name, names, value) in fields {
        if let Some(json) = object.get(&camel_case(name)).or(object.get(*name)).filter(|it| !it.is_null()) {
            value.read(names, json).map_err(|why| format!("{name}: {why}"))?;
        }
    }
    Ok(())
}

fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |text, word| text + &word[..1].to_ascii_uppercase() + &word[1..])
}

/// Implements [`Json`] for a scalar, given functions that write and parse it.
macro_rules! scalar {
    ($type:ty, $expected:literal, $write:expr, $read:expr) => {
        impl Json for $type {
            fn is_default(&self) -> bool {
                *self == <$type>::default()
            }

            fn write(&self, _: Names, out: &mut String) {
                let write: fn(&$type, &mut String) = $write;
                write(self, out);
            }

            fn read(&mut self, _: Names, json: &Value) -> Result<(), String> {
                let read: fn(&Value) -> Option<$type> = $read;
                *self = read(json).ok_or(concat!("expected ", $expected))?;
                Ok(())
            }
        }
    };
}

fn write_integer(number: &impl itoa::Integer, out: &mut String) {
    out.extend(["\"", itoa::Buffer::new().format(*number), "\""]);
}

fn write_base64(bytes: &Bytes, out: &mut String) {
    out.push('"');
    BASE64_STANDARD.encode_string(bytes, out);
    out.push('"');
}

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

scalar!(i64, "an integer", write_integer, |it| it.as_i64().or_else(|| it.as_str()?.parse().ok()));
scalar!(u64, "an integer", write_integer, |it| it.as_u64().or_else(|| it.as_str()?.parse().ok()));
scalar!(bool, "true or false", |it, out| *out += &it.to_string(), Value::as_bool);
scalar!(Bytes, "base64 text", write_base64, read_base64);
scalar!(String, "a string", |it, out| *out += &Value::from(&**it).to_string(), |it| Some(
    it.as_str()?.into()
));

/// An enumeration.
impl Json for i32 {
    fn is_default(&self) -> bool {
        *self == 0
    }

    fn write(&self, names: Names, out: &mut String) {
        match names.get(*self as usize) {
            Some(name) => out.extend(["\"", name, "\""]),
            None => *out += &self.to_string(),
        }
    }

    fn read(&mut self, names: Names, json: &Value) -> Result<(), String> {
        let named = names.iter().position(|name| json == name).map(|at| at as i32);
        let number = named.or_else(|| json.as_i64()?.try_into().ok());
        *self = number.ok_or_else(|| format!("expected one of {}", names.join(", ")))?;
        Ok(())
    }
}

impl<T: Json + Default> Json for Option<T> {
    fn is_default(&self) -> bool {
        self.is_none()
    }

    fn write(&self, names: Names, out: &mut String) {
        self.iter().for_each(|it| it.write(names, out));
    }

    fn read(&mut self, names: Names, json: &Value) -> Result<(), String> {
        self.insert(T::default()).read(names, json)
    }
}

impl<T: Json + Default> Json for Vec<T> {
    fn is_default(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, names: Names, out: &mut String) {
        out.push('[');
        for (at, item) in self.iter().enumerate() {
            out.extend((at != 0).then_some(','));
            item.write(names, out);
        }
        out.push(']');
    }

    fn read(&mut self, names: Names, json: &Value) -> Result<(), String> {
        for json in json.as_array().ok_or("expected an array")? {
            let mut item = T::default();
            item.read(names, json)?;
            self.push(item);
        }
        Ok(())
    }
}
