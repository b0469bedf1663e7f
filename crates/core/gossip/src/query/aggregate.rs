//! The aggregates that a query can ask for.

use super::filter::{key, key_fault};
use super::value::Number;
use crate::wire::{DecodeError, Reader, Writer};

/// The maximum number of peers that a result lists by ID.
pub const LISTED_MAX: u16 = 1_000;

/// The maximum number of histogram bounds.
pub const BOUNDS_MAX: usize = 64;

/// The maximum `k` of a top-k query.
pub const TOP_MAX: u16 = 256;

/// The maximum number of labels kept in a partial result for a top-k label query.
pub const KEPT_MAX: u16 = 1_024;

/// The order of a top-k query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Descending order.
    Largest,
    /// Ascending order.
    Smallest,
}

/// The aggregate to compute over the peers that match the filter. Sums, counts, minima, maxima,
/// histograms, lists and top-k peers are exact regardless of the tree shape. Only
/// [`Aggregate::TopLabels`] is approximate, with a bounded error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Aggregate {
    /// The number of peers.
    Count,
    /// The `listed` lowest IDs, and the number of other peers.
    List {
        /// How many IDs to list; 1 to [`LISTED_MAX`].
        listed: u16,
    },
    /// The sum and the mean of a numeric node attribute.
    Sum {
        /// The node attribute's key.
        key: String,
    },
    /// The minimum and the maximum of a numeric node attribute, and the peers that have them (the
    /// lower ID wins a tie).
    Range {
        /// The node attribute's key.
        key: String,
    },
    /// The number of values in each bucket: below the first bound, between consecutive bounds
    /// (lower bound inclusive), and at or above the last bound.
    Histogram {
        /// The node attribute's key.
        key: String,
        /// The bucket bounds in ascending order; 1 to [`BOUNDS_MAX`] of them.
        bounds: Vec<Number>,
    },
    /// The peers with the largest or smallest values.
    TopPeers {
        /// The node attribute's key.
        key: String,
        /// The number of peers to return; 1 to [`TOP_MAX`].
        k: u16,
        /// The sort order.
        end: End,
    },
    /// The labels with the largest totals over all peers, such as trending topics.
    TopLabels {
        /// The node attribute's key; its values are labelled counters.
        key: String,
        /// The number of labels to return; 1 to [`TOP_MAX`].
        k: u16,
        /// The number of labels that a partial result keeps, from `k` to [`KEPT_MAX`]. Each total
        /// may be underestimated by up to the grand total divided by `kept + 1`. Eight times `k` is
        /// a good choice.
        kept: u16,
    },
}

impl Aggregate {
    /// The key of the node attribute being aggregated, if any.
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Count | Self::List { .. } => None,
            Self::Sum { key }
            | Self::Range { key }
            | Self::Histogram { key, .. }
            | Self::TopPeers { key, .. }
            | Self::TopLabels { key, .. } => Some(key),
        }
    }

    /// Returns the reason why the aggregate exceeds the limits of this module; `None` if it is
    /// valid.
    pub fn fault(&self) -> Option<&'static str> {
        let own = match self {
            Self::Count | Self::Sum { .. } | Self::Range { .. } => None,
            Self::List { listed } => {
                (!(1..=LISTED_MAX).contains(listed)).then_some("the list length is out of range")
            }
            Self::Histogram { bounds, .. } => {
                let fine = (1..=BOUNDS_MAX).contains(&bounds.len()) && bounds.is_sorted_by(|a, b| a < b);
                (!fine).then_some(
                    "the histogram bounds are not in ascending order, or there are too few or too many",
                )
            }
            Self::TopPeers { k, .. } => {
                (!(1..=TOP_MAX).contains(k)).then_some("the number of top peers is out of range")
            }
            Self::TopLabels { k, kept, .. } => {
                let fine = (1..=TOP_MAX).contains(k) && (*k..=KEPT_MAX).contains(kept);
                (!fine).then_some("the number of top labels is out of range")
            }
        };
        own.or_else(|| self.key().and_then(key_fault))
    }

    /// `| kind: u8 | fields |`
    pub(crate) fn encode(&self, writer: &mut Writer) {
        let kind = match self {
            Self::Count => 0,
            Self::List { .. } => 1,
            Self::Sum { .. } => 2,
            Self::Range { .. } => 3,
            Self::Histogram { .. } => 4,
            Self::TopPeers { end: End::Largest, .. } => 5,
            Self::TopPeers { end: End::Smallest, .. } => 6,
            Self::TopLabels { .. } => 7,
        };
        writer.u8(kind);
        if let Some(key) = self.key() {
            writer.slice(key.as_bytes());
        }
        match self {
            Self::Count | Self::Sum { .. } | Self::Range { .. } => {}
            Self::List { listed } => writer.varint((*listed).into()),
            Self::Histogram { bounds, .. } => {
                writer.varint(bounds.len() as u64);
                bounds.iter().for_each(|bound| bound.encode(writer));
            }
            Self::TopPeers { k, .. } => writer.varint((*k).into()),
            Self::TopLabels { k, kept, .. } => {
                writer.varint((*k).into());
                writer.varint((*kept).into());
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let aggregate = match reader.u8("aggregate")? {
            0 => Self::Count,
            1 => Self::List { listed: small(reader)? },
            2 => Self::Sum { key: key(reader)? },
            3 => Self::Range { key: key(reader)? },
            4 => {
                let key = key(reader)?;
                let count = reader.count(2, "bounds")?;
                if count > BOUNDS_MAX {
                    return Err(DecodeError::Range("bounds"));
                }
                let bounds = (0..count).map(|_| Number::decode(reader)).collect::<Result<_, _>>()?;
                Self::Histogram { key, bounds }
            }
            5 => Self::TopPeers { key: key(reader)?, k: small(reader)?, end: End::Largest },
            6 => Self::TopPeers { key: key(reader)?, k: small(reader)?, end: End::Smallest },
            7 => Self::TopLabels { key: key(reader)?, k: small(reader)?, kept: small(reader)? },
            _ => return Err(DecodeError::Range("aggregate")),
        };
        match aggregate.fault() {
            None => Ok(aggregate),
            Some(_) => Err(DecodeError::Range("aggregate")),
        }
    }
}

fn small(reader: &mut Reader) -> Result<u16, DecodeError> {
    u16::try_from(reader.varint("size")?).map_err(|_| DecodeError::Range("size"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::query::value::tests::numbers;
    use proptest::prelude::*;

    pub(crate) fn aggregates() -> impl Strategy<Value = Aggregate> {
        let key = || "[a-c]";
        prop_oneof![
            Just(Aggregate::Count),
            (1_u16..6).prop_map(|listed| Aggregate::List { listed }),
            key().prop_map(|key| Aggregate::Sum { key }),
            key().prop_map(|key| Aggregate::Range { key }),
            (key(), prop::collection::btree_set(numbers(), 1..6))
                .prop_map(|(key, bounds)| Aggregate::Histogram { key, bounds: bounds.into_iter().collect() }),
            (key(), 1_u16..4, prop::bool::ANY).prop_map(|(key, k, large)| Aggregate::TopPeers {
                key,
                k,
                end: if large { End::Largest } else { End::Smallest }
            }),
            (key(), 1_u16..4, 0_u16..3).prop_map(|(key, k, more)| Aggregate::TopLabels {
                key,
                k,
                kept: k + more
            }),
        ]
    }

    proptest! {
        #[test]
        fn an_aggregate_reads_back_as_written(aggregate in aggregates()) {
            let mut writer = Writer::new(0, 100);
            aggregate.encode(&mut writer);
            let (_, mut reader) = Reader::new(writer.finish()).unwrap();
            prop_assert_eq!(Aggregate::decode(&mut reader), Ok(aggregate));
            prop_assert_eq!(reader.end(), Ok(()));
        }

        #[test]
        fn any_bytes_are_an_aggregate_within_the_limits_or_none(bytes in prop::collection::vec(0_u8..9, 1..40)) {
            let (_, mut reader) = Reader::new(bytes::Bytes::from(bytes)).unwrap();
            if let Ok(aggregate) = Aggregate::decode(&mut reader) {
                prop_assert_eq!(aggregate.fault(), None);
            }
        }
    }

    #[test]
    fn a_histogram_whose_bounds_do_not_rise_is_refused() {
        let bounds = vec![Number::Int(1), Number::Float(1.0)];
        assert!(Aggregate::Histogram { key: "load".into(), bounds }.fault().is_some());
    }
}
