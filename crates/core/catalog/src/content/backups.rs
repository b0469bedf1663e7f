//! Applies changes to the backup schedule, history pins and the restore record.

use crate::backups::BackupChange;
use crate::state::CatalogState;
use skein_model::CellVersion;
use std::sync::Arc;

/// The maximum number of pins. If the limit is exceeded, the pin that expires first is evicted.
const PINS_MAX: usize = 64;

/// Applies a change and returns the new state, or `None` if nothing changed.
pub(super) fn change(before: &CatalogState, change: &BackupChange) -> Option<CatalogState> {
    let mut state = before.clone();
    match change {
        BackupChange::Schedule(schedule) => state.backups.schedule = *schedule,
        BackupChange::Pin { holder, time, ends, now } => {
            let pins = &mut state.backups.pins;
            pins.insert(*holder, (*time, *ends));
            let first_end = pins.values().map(|(_, ends)| *ends).min().filter(|_| PINS_MAX < pins.len());
            pins.retain(|_, (_, ends)| *now < *ends && first_end != Some(*ends));
        }
        BackupChange::Restored(..) if before.access.version() != 0 => {}
        BackupChange::Restored(restored, access) => {
            state.backups.restored = Some(restored.clone());
            state.access = access.clone();
        }
        BackupChange::Expect(target) if before.backups.registered(&target.address, target.host).is_some() => {
        }
        BackupChange::Expect(target) => {
            state.backups.expected.retain(|it| target.is_inherited || !it.is_inherited);
            state.backups.expected.push(target.clone());
        }
        BackupChange::Forget(address) => state.backups.expected.retain(|it| it.address != *address),
        BackupChange::GrantTimes(times) => {
            Arc::make_mut(&mut state.additions).grant_times = times.clone();
            return before.has(CellVersion::V0_10).then_some(state);
        }
        BackupChange::EarlierRestores(restores) => {
            Arc::make_mut(&mut state.additions).earlier_restores.clone_from(restores);
            return before.has(CellVersion::V0_10).then_some(state);
        }
    }
    (state.backups != before.backups).then_some(state)
}
