//! Extracts the structure of a type by tracing its `Deserialize` implementation.
//!
//! The `serde-reflection` crate uses the same technique, but needs unique type names, a list of all
//! nested enums, and valid values of the types that validate themselves. This tracer descends along
//! one path at a time and then aborts, so it does not have to construct the enclosing values.

use serde::de::value::{StrDeserializer, U32Deserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};
use std::any::type_name;
use std::collections::BTreeSet;
use std::fmt;

type Names = &'static [&'static str];

/// The fields and variants of some types and of all the types in them, which together determine
/// their postcard encoding.
#[derive(Default)]
pub struct Layout {
    roots: Vec<String>,
    visitors: BTreeSet<&'static str>,
    definitions: BTreeSet<String>,
}

impl Layout {
    /// Adds a type.
    pub fn add<T: DeserializeOwned>(&mut self) {
        let root = self.describe(|path| T::deserialize(Tracer::Along(path)).map(drop), &[]);
        self.roots.push(root);
    }

    fn describe(&mut self, trace: fn(&[usize]) -> Result<(), Stop>, path: &[usize]) -> String {
        let (shape, visitor) = match trace(path) {
            Err(Stop::Found(shape, visitor)) => (shape, visitor),
            Err(Stop::Invalid(why)) => panic!("cannot trace the path {path:?}: {why}"),
            Err(Stop::Unread) | Ok(()) => return "unused".to_owned(),
        };
        let name = match shape {
            Shape::Tuple(name, _) | Shape::Struct(name, _) | Shape::Enum(name, _) => name,
            Shape::Builtin(..) => "",
        };
        if !name.is_empty() && !self.visitors.insert(visitor) {
            return name.to_owned();
        }
        let mut child = |index: usize| self.describe(trace, &[path, &[index]].concat());
        let body = match shape {
            Shape::Builtin(name, 0) => name.to_owned(),
            Shape::Builtin(name, count) => {
                format!("{name}<{}>", Vec::from_iter((0..count).map(child)).join(", "))
            }
            Shape::Tuple(_, count) => format!("({})", Vec::from_iter((0..count).map(child)).join(", ")),
            Shape::Struct(_, fields) => {
                let fields = fields.iter().enumerate().map(|(at, it)| format!("{it}: {}", child(at)));
                format!("{{ {} }}", Vec::from_iter(fields).join(", "))
            }
            Shape::Enum(_, variants) => {
                let variants =
                    variants.iter().enumerate().map(|(at, it)| format!("\n  {at} {it} {}", child(at)));
                format!("is one of{}", String::from_iter(variants))
            }
        };
        if name.is_empty() {
            return body;
        }
        self.definitions.insert(format!("{name} {body}"));
        name.to_owned()
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n", self.roots.join("\n"))?;
        self.definitions.iter().try_for_each(|definition| writeln!(f, "{definition}"))
    }
}

/// One level of a type: its name, if any, and the number or names of its children.
#[derive(Debug, Clone, Copy)]
enum Shape {
    Builtin(&'static str, usize),
    Tuple(&'static str, usize),
    Struct(&'static str, Names),
    Enum(&'static str, Names),
}

/// The reason that a trace ended.
#[derive(Debug)]
enum Stop {
    /// The shape at the end of the path, and the name of its visitor, which identifies the type.
    Found(Shape, &'static str),
    /// The type does not read this element of its tuple.
    Unread,
    /// A type rejected a placeholder.
    Invalid(String),
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl std::error::Error for Stop {}

impl de::Error for Stop {
    fn custom<T: fmt::Display>(why: T) -> Stop {
        Stop::Invalid(why.to_string())
    }
}

#[derive(Clone, Copy)]
enum Tracer<'a> {
    /// Descends into these children.
    Along(&'a [usize]),
    /// Produces a minimal value for an element before the path. A number equals its position.
    Placeholder(usize),
}

impl<'a> Tracer<'a> {
    fn enter<V>(self, shape: Shape) -> Result<Children<'a>, Stop> {
        let path = match self {
            Tracer::Along([]) => return Err(Stop::Found(shape, type_name::<V>())),
            Tracer::Along([child, rest @ ..]) => Some((*child, rest)),
            Tracer::Placeholder(_) => None,
        };
        Ok(Children { shape, path, next: 0 })
    }

    fn sequence<'de, V: Visitor<'de>>(self, shape: Shape, visitor: V) -> Result<V::Value, Stop> {
        let children = self.enter::<V>(shape)?;
        let value = visitor.visit_seq(children)?;
        if children.path.is_some() { Err(Stop::Unread) } else { Ok(value) }
    }
}

#[derive(Clone, Copy)]
struct Children<'a> {
    shape: Shape,
    path: Option<(usize, &'a [usize])>,
    next: usize,
}

impl<'a> Children<'a> {
    fn take(&mut self) -> Tracer<'a> {
        self.next += 1;
        match self.path {
            Some((child, rest)) if child < self.next => Tracer::Along(rest),
            _ => Tracer::Placeholder(self.next - 1),
        }
    }

    fn is_empty(&self) -> bool {
        self.path.is_none() && matches!(self.shape, Shape::Builtin(..))
    }
}

macro_rules! primitives {
    ($position:ident; $($method:ident $name:literal $visit:ident($($value:expr)?),)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
            match self {
                Tracer::Along(_) => Err(Stop::Found(Shape::Builtin($name, 0), "")),
                Tracer::Placeholder($position) => visitor.$visit($($value)?),
            }
        }
    )+};
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Stop;

    primitives! {
        _position;
        deserialize_any "any" visit_unit(),
        deserialize_unit "()" visit_unit(),
        deserialize_bool "bool" visit_bool(false),
        deserialize_u8 "u8" visit_u64(_position as u64),
        deserialize_u16 "u16" visit_u64(_position as u64),
        deserialize_u32 "u32" visit_u64(_position as u64),
        deserialize_u64 "u64" visit_u64(_position as u64),
        deserialize_u128 "u128" visit_u64(_position as u64),
        deserialize_i8 "i8" visit_i64(0),
        deserialize_i16 "i16" visit_i64(0),
        deserialize_i32 "i32" visit_i64(0),
        deserialize_i64 "i64" visit_i64(0),
        deserialize_i128 "i128" visit_i64(0),
        deserialize_f32 "f32" visit_f64(0.0),
        deserialize_f64 "f64" visit_f64(0.0),
        deserialize_char "char" visit_char(' '),
        deserialize_str "string" visit_borrowed_str(""),
        deserialize_string "string" visit_borrowed_str(""),
        deserialize_bytes "bytes" visit_borrowed_bytes(b""),
        deserialize_byte_buf "bytes" visit_borrowed_bytes(b""),
    }

    serde::forward_to_deserialize_any!(unit_struct identifier ignored_any);

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let mut children = self.enter::<V>(Shape::Builtin("option", 1))?;
        if children.is_empty() { visitor.visit_none() } else { visitor.visit_some(children.take()) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.sequence(Shape::Builtin("list", 1), visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_map(self.enter::<V>(Shape::Builtin("map", 2))?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Stop> {
        self.sequence(Shape::Tuple("", count), visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self.enter::<V>(Shape::Tuple(name, 1))?.take())
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.sequence(Shape::Tuple(name, count), visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        let children = self.enter::<V>(Shape::Struct(name, fields))?;
        if children.path.is_some() { visitor.visit_map(children) } else { visitor.visit_seq(children) }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_enum(self.enter::<V>(Shape::Enum(name, variants))?)
    }
}

impl<'de> de::SeqAccess<'de> for Children<'_> {
    type Error = Stop;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Stop> {
        if self.is_empty() { Ok(None) } else { seed.deserialize(self.take()).map(Some) }
    }
}

impl<'de> de::MapAccess<'de> for Children<'_> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Stop> {
        let (Shape::Struct(_, fields), Some((child, _))) = (self.shape, self.path) else {
            return de::SeqAccess::next_element_seed(self, seed);
        };
        self.next = child;
        seed.deserialize(StrDeserializer::new(fields[child])).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self.take())
    }
}

impl<'de, 'a> de::EnumAccess<'de> for Children<'a> {
    type Error = Stop;
    type Variant = Tracer<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Result<(S::Value, Tracer<'a>), Stop> {
        self.next = self.path.map_or(0, |(child, _)| child);
        Ok((seed.deserialize(U32Deserializer::new(self.next as u32))?, self.take()))
    }
}

impl<'de> de::VariantAccess<'de> for Tracer<'_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        de::Deserialize::deserialize(self)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_struct("", fields, visitor)
    }
}
