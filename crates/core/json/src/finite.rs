//! Rejects NaN and infinities, which `serde_json` writes as `null`, with a second serialiser that
//! only visits the value.

use serde::ser::{self, Error as _, Serialize};
use serde_json::{Error, Result};

/// Encodes a value as JSON.
///
/// # Errors
///
/// If the value contains NaN or an infinity, or a map whose keys are not strings.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<String> {
    let text = serde_json::to_string(value)?;
    if text.contains("null") {
        value.serialize(FiniteCheck)?;
    }
    Ok(text)
}

struct FiniteCheck;

macro_rules! accept {
    ($output:ty = $result:expr; $($method:ident($($argument:ty),*);)*) => {
        $(fn $method(self, $(_: $argument),*) -> Result<$output> {
            Ok($result)
        })*
    };
}

macro_rules! visit {
    ($method:ident($receiver:ty $(, $argument:ty)*)) => {
        fn $method<T: Serialize + ?Sized>(self: $receiver, $(_: $argument,)* value: &T) -> Result<()> {
            value.serialize(FiniteCheck)
        }
    };
}

macro_rules! compound {
    ($($name:ident: $($method:ident($($argument:ty),*)),+;)*) => {
        $(impl ser::$name for FiniteCheck {
            type Ok = ();
            type Error = Error;
            $(visit!($method(&mut Self $(, $argument)*));)+
            accept! { () = (); end(); }
        })*
    };
}

impl ser::Serializer for FiniteCheck {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    fn serialize_f32(self, number: f32) -> Result<()> {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Result<()> {
        if number.is_finite() {
            Ok(())
        } else {
            Err(Error::custom(format_args!("{number} has no JSON form")))
        }
    }

    visit!(serialize_some(Self));
    visit!(serialize_newtype_struct(Self, &'static str));
    visit!(serialize_newtype_variant(Self, &'static str, u32, &'static str));

    accept! {
        () = ();
        serialize_bool(bool);
        serialize_i8(i8);
        serialize_i16(i16);
        serialize_i32(i32);
        serialize_i64(i64);
        serialize_i128(i128);
        serialize_u8(u8);
        serialize_u16(u16);
        serialize_u32(u32);
        serialize_u64(u64);
        serialize_u128(u128);
        serialize_char(char);
        serialize_str(&str);
        serialize_bytes(&[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(&'static str);
        serialize_unit_variant(&'static str, u32, &'static str);
    }

    accept! {
        Self = FiniteCheck;
        serialize_seq(Option<usize>);
        serialize_tuple(usize);
        serialize_tuple_struct(&'static str, usize);
        serialize_tuple_variant(&'static str, u32, &'static str, usize);
        serialize_map(Option<usize>);
        serialize_struct(&'static str, usize);
        serialize_struct_variant(&'static str, u32, &'static str, usize);
    }
}

compound! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key(), serialize_value();
    SerializeStruct: serialize_field(&'static str);
    SerializeStructVariant: serialize_field(&'static str);
}
