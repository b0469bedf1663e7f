//! The storage format for a cell's users.

use super::{AccessState, TokenRecord, numbers};
use crate::TableId;
use crate::access::bound::BoundList;
use crate::access::{AccessError, TokenId};
use crate::limits::{TOKENS_PER_USER_MAX, USER_NAMES_BYTES_MAX, USER_NUMBERS_MAX};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// The stored user data is inconsistent. Nothing was loaded from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the stored user data is inconsistent: {0}")]
pub struct AccessStateFault(pub &'static str);

impl From<AccessError> for AccessStateFault {
    fn from(_: AccessError) -> AccessStateFault {
        AccessStateFault("the access list cannot be read")
    }
}

/// The serialised access state. On load, the permissions are parsed from the list's text and bound
/// to the stored table IDs.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredAccess {
    version: u64,
    list_version: u64,
    text: String,
    tables: BTreeMap<String, TableId>,
    names: Vec<String>,
    tokens: BTreeMap<TokenId, TokenRecord>,
    revocations: Arc<super::callers::Revocations>,
}

impl From<AccessState> for StoredAccess {
    fn from(state: AccessState) -> StoredAccess {
        StoredAccess {
            version: state.version,
            list_version: state.list_version,
            text: state.list.text.clone(),
            tables: state.list.tables.clone(),
            names: state.names.iter().map(|name| name.to_string()).collect(),
            tokens: state.tokens,
            revocations: state.revocations,
        }
    }
}

impl TryFrom<StoredAccess> for AccessState {
    type Error = AccessStateFault;

    fn try_from(stored: StoredAccess) -> Result<AccessState, AccessStateFault> {
        let StoredAccess { version, list_version, text, tables, names, tokens, revocations } = stored;
        if version < list_version {
            return Err(AccessStateFault("the list is newer than the state"));
        }
        let bytes: usize = names.iter().map(String::len).sum();
        if USER_NUMBERS_MAX < names.len() || USER_NAMES_BYTES_MAX < bytes {
            return Err(AccessStateFault("the user names exceed the limit on their number or size"));
        }
        let names: Vec<Arc<str>> = names.into_iter().map(Arc::from).collect();
        if names.iter().collect::<HashSet<_>>().len() < names.len() {
            return Err(AccessStateFault("two users have the same name"));
        }
        let numbers = numbers(&names);
        let list = BoundList::accept(
            &text,
            |name| tables.get(name).copied(),
            |name| numbers.get(name).copied().ok_or(AccessStateFault("a user has no number")),
        )?;
        let mut counts = HashMap::new();
        for token in tokens.values() {
            let count = counts.entry(token.user).or_insert(0);
            *count += 1;
            if TOKENS_PER_USER_MAX < *count || !list.users.contains_key(&token.user) {
                return Err(AccessStateFault(
                    "a user has too many tokens, or a token belongs to an unknown user",
                ));
            }
        }
        let (list, names, numbers) = (Arc::new(list), Arc::new(names), Arc::new(numbers));
        Ok(AccessState { version, list_version, list, names, numbers, tokens, revocations })
    }
}
