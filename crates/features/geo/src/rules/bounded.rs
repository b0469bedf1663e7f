//! Deserialisation of sequences with a limit on their length.

use serde::Deserialize;

/// Decodes a list, rejecting one that exceeds the limit before it consumes memory. Postcard encodes
/// a map as a list of pairs.
pub(super) fn at_most<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
    elements_max: usize,
    from: D,
) -> Result<Vec<T>, D::Error> {
    struct Few<T>(Vec<T>, usize);
    impl<'de, T: Deserialize<'de>> serde::de::Visitor<'de> for Few<T> {
        type Value = Vec<T>;
        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "at most {} elements", self.1)
        }
        fn visit_seq<A: serde::de::SeqAccess<'de>>(mut self, mut list: A) -> Result<Vec<T>, A::Error> {
            while let Some(element) = list.next_element()? {
                if self.0.len() == self.1 {
                    return Err(serde::de::Error::invalid_length(self.1 + 1, &self));
                }
                self.0.push(element);
            }
            Ok(self.0)
        }
    }
    from.deserialize_seq(Few(Vec::new(), elements_max))
}
