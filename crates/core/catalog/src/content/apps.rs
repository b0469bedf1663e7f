//! Applies app changes, and describes them for the audit trail.

use crate::command::{Refusal, Subject};
use crate::content::check_version;
use crate::state::CatalogState;
use skein_model::apps::AppChange;
use std::sync::Arc;

/// Applies an app change and returns the new state, or `None` if nothing changed.
pub(crate) fn change(before: &CatalogState, change: &AppChange) -> Result<Option<CatalogState>, Refusal> {
    if let AppChange::Put(name, version) = change {
        let current = before.apps.apps.get(name).map_or(0, |app| app.version.number);
        check_version(Subject::App(name.clone()), current, Some(version.number.saturating_sub(1)))?;
    }
    let mut state = before.clone();
    Arc::make_mut(&mut state.apps)
        .change(change, &before.schema)
        .map_err(|detail| Refusal::BadApp { detail })?;
    Ok((state.apps != before.apps).then_some(state))
}

/// Describes a user's change for the audit trail.
pub(crate) fn describe(change: &AppChange) -> Option<String> {
    match change {
        AppChange::Put(name, version) => Some(format!("app {name}: version {}", version.number)),
        AppChange::Remove(name) => Some(format!("app {name}: removed")),
        AppChange::Pause(name, true) => Some(format!("app {name}: paused")),
        AppChange::Pause(name, false) => Some(format!("app {name}: resumed")),
        AppChange::Secret(name, secret, Some(_)) => Some(format!("app {name}: secret {secret} set")),
        AppChange::Secret(name, secret, None) => Some(format!("app {name}: secret {secret} removed")),
        AppChange::EventsChanged(name) => Some(format!("app {name}: events retried or cancelled")),
        AppChange::Settled(_) | AppChange::Restored(_) => None,
    }
}
