//! The commands that finalise an upgrade.

use crate::command::Refusal;
use crate::state::CatalogState;
use crate::state::upgrade::VersionRecord;
use skein_model::{CellVersion, StoreId};
use std::collections::BTreeSet;

pub(super) fn require(before: &CatalogState, required: CellVersion) -> Option<CatalogState> {
    let cell_version = VersionRecord { required, ..before.cell_version };
    (before.cell_version.required < required).then(|| CatalogState { cell_version, ..before.clone() })
}

pub(super) fn activate(
    before: &CatalogState,
    version: CellVersion,
    confirmed: &BTreeSet<StoreId>,
) -> Result<Option<CatalogState>, Refusal> {
    if before.cell_version.finalizing() != Some(version) {
        return Ok(None);
    }
    if let Some((host, _)) = before.members.iter().find(|(_, store)| !confirmed.contains(store)) {
        let detail = format!("host {host} has not confirmed cell version {version}");
        return Err(Refusal::NotUpgraded { detail });
    }
    Ok(Some(CatalogState { cell_version: VersionRecord::at(version), ..before.clone() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::state_of;
    use skein_model::HostId;
    use skein_model::version::next;

    #[test]
    fn a_version_is_activated_only_after_every_current_member_has_confirmed_it() {
        let old = state_of(&[&[1]]);
        let mut confirmed = old.members.values().copied().collect();
        assert_eq!(activate(&old, next::VERSION, &confirmed), Ok(None));
        let mut state = require(&old, next::VERSION).unwrap();
        assert_eq!(state.cell_version.active, old.cell_version.active);

        state.members.insert(HostId(7), StoreId(999));
        assert!(matches!(activate(&state, next::VERSION, &confirmed), Err(Refusal::NotUpgraded { .. })));
        confirmed.insert(StoreId(999));
        let new = activate(&state, next::VERSION, &confirmed).unwrap().unwrap();
        assert_eq!(new.cell_version, VersionRecord::at(next::VERSION));
        assert_eq!(require(&new, CellVersion::CURRENT), None);
    }
}
