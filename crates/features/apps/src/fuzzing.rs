//! Entry points for fuzz targets. Not part of the public API.

use crate::rules::manifest::AppDocument;
use crate::rules::protocol::{Report, Request};
use crate::rules::schedule::Schedule;
use skein_model::{ContentType, TxClock};

/// Parses arbitrary bytes as a manifest, a schedule and a worker report.
pub fn manifests_and_reports(bytes: &[u8]) {
    if let Ok(manifest) = AppDocument::parse(bytes) {
        let shown = serde_json::to_vec(&AppDocument::of(&manifest)).unwrap_or_default();
        assert_eq!(AppDocument::parse(&shown), Ok(manifest));
    }
    if let Ok(schedule) = Schedule::parse(&String::from_utf8_lossy(bytes)) {
        let now = TxClock(1_800_000_000_000_000);
        assert!(schedule.next(now).is_none_or(|next| now < next));
    }
    let Ok(mut report) = Report::parse(bytes) else { return };
    assert_ne!(report.is_question(), matches!(report.request(), Request::End(_)));
    for mut item in report.write.into_iter().chain(report.emit).chain(report.replies) {
        let _ = (item.key(), item.headers());
        if let Ok(Some(value)) = item.value()
            && value.content_type == ContentType::Json
        {
            assert!(serde_json::from_slice::<&serde_json::value::RawValue>(&value.bytes).is_ok());
        }
    }
}
