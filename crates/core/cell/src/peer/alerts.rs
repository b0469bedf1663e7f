//! The alerts that are active on this peer. The health check, `skein status`, the metrics and the
//! log all report from this one list, so they cannot disagree.
//!
//! A component raises an alert when it finds a fault and clears it when the fault is gone. Raising
//! it again updates the text.

use skein_api::alerts::{Alert, AlertKind};
use skein_model::locked;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

struct Raised {
    detail: String,
    logged: Instant,
}

/// A peer's active alerts.
#[derive(Default)]
pub struct Alerts {
    raised: Mutex<BTreeMap<(AlertKind, String), Raised>>,
}

impl Alerts {
    fn raised(&self) -> MutexGuard<'_, BTreeMap<(AlertKind, String), Raised>> {
        locked(&self.raised)
    }

    /// Raises an alert, or updates its text. A new alert is logged immediately. An ongoing alert is
    /// logged again at the reminder interval for its kind.
    pub fn raise(&self, kind: AlertKind, subject: impl ToString, detail: impl Into<String>) {
        let (subject, detail, now) = (subject.to_string(), detail.into(), Instant::now());
        let mut raised = self.raised();
        let known = raised.get(&(kind, subject.clone())).map(|it| it.logged);
        let logged = known.filter(|logged| now < *logged + kind.remind_after()).unwrap_or_else(|| {
            tracing::warn!(alert = kind.name(), "{subject}: {detail}");
            now
        });
        raised.insert((kind, subject), Raised { detail, logged });
    }

    /// Clears an alert, if it is present.
    pub fn clear(&self, kind: AlertKind, subject: impl ToString) {
        let subject = subject.to_string();
        if self.raised().remove(&(kind, subject.clone())).is_some() {
            tracing::info!(alert = kind.name(), "{subject}: resolved");
        }
    }

    /// Replaces all alerts of one kind. `present` maps subjects to details.
    pub fn set(&self, kind: AlertKind, present: BTreeMap<String, String>) {
        let gone: Vec<String> = self
            .raised()
            .keys()
            .filter(|(it, subject)| *it == kind && !present.contains_key(subject))
            .map(|(_, subject)| subject.clone())
            .collect();
        for subject in gone {
            self.clear(kind, subject);
        }
        for (subject, detail) in present {
            self.raise(kind, subject, detail);
        }
    }

    /// All alerts, by kind and subject.
    pub fn list(&self) -> Vec<Alert> {
        let raised = self.raised();
        let alert = |((kind, subject), it): (&(AlertKind, String), &Raised)| Alert {
            kind: *kind,
            subject: subject.clone(),
            detail: it.detail.clone(),
        };
        raised.iter().map(alert).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alert_stays_until_it_is_cleared_and_is_listed_once_for_each_subject() {
        let alerts = Alerts::default();
        alerts.raise(AlertKind::PeerDown, "0x1", "no connection for 3 s");
        alerts.raise(AlertKind::PeerDown, "0x1", "no connection for 4 s");
        alerts.raise(AlertKind::PeerDown, "0x2", "no connection for 3 s");
        let details: Vec<_> = alerts.list().into_iter().map(|it| (it.subject, it.detail)).collect();
        assert_eq!(
            details,
            [
                ("0x1".to_owned(), "no connection for 4 s".to_owned()),
                ("0x2".to_owned(), "no connection for 3 s".to_owned())
            ]
        );
        alerts.set(AlertKind::PeerDown, BTreeMap::from([("0x2".to_owned(), "still".to_owned())]));
        assert_eq!(alerts.list().len(), 1);
        alerts.clear(AlertKind::PeerDown, "0x2");
        assert!(alerts.list().is_empty());
    }
}
