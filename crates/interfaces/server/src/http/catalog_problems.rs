//! Maps the catalog's errors to RFC 9457 problem details.

use crate::http::problem::{Kind, Problem};
use crate::http::reply::version_tag;
use http::header::ETAG;
use skein_catalog::command::{KEY_BYTES_MAX, KEYS_BYTES_MAX, KEYS_MAX, REQUEST_BYTES_MAX, VALUE_BYTES_MAX};
use skein_catalog::{CatalogError, Refusal};
use skein_cell::PutSchemaError;
use skein_model::SchemaError;
use skein_model::access::AccessRefusal;
use skein_model::limits::CONTENT_TYPE_BYTES_MAX;
use std::time::Duration;

/// The retry delay when the catalog has no leader: about the duration of an election.
const ELECTION: Duration = Duration::from_secs(1);

impl From<CatalogError> for Box<Problem> {
    fn from(error: CatalogError) -> Self {
        let said = error.to_string();
        match error {
            CatalogError::Refused(refusal) => refused(refusal, said),
            CatalogError::NotLed { .. } => Problem::new(
                Kind::NoLeader,
                format!(
                    "{said}. Nothing changed. Try again, or read with ?local=true if stale data is \
                     acceptable."
                ),
            )
            .retry_after(ELECTION),
            // The error's text names the missing host.
            CatalogError::NoFounder { .. } | CatalogError::NotAdmitted { .. } => {
                Problem::new(Kind::AtlasUnsupported, format!("{said}. Nothing changed."))
            }
            CatalogError::StillNeeded { .. } => {
                Problem::new(Kind::LastCopies, format!("{said}. Nothing changed."))
            }
            CatalogError::BeingFounded { .. } => {
                Problem::new(Kind::NoLeader, format!("{said}. Nothing changed.")).retry_after(ELECTION)
            }
            CatalogError::Unknown { .. } => Problem::new(
                Kind::OutcomeUnknown,
                format!("{said}. Check the current state with GET, and retry if the change was not applied."),
            ),
            CatalogError::TwoBootstraps(_) => {
                Problem::new(Kind::TwoCells, format!("{said}. Nothing changed."))
            }
            CatalogError::Disk { .. } => Problem::new(Kind::DiskFailed, said),
            // `CatalogError` is non-exhaustive. For an unknown variant, fall back to its message.
            _ => Problem::new(Kind::Internal, said),
        }
    }
}

fn refused(refusal: Refusal, said: String) -> Box<Problem> {
    let nothing = |kind| Problem::new(kind, format!("{said}. Nothing changed."));
    match refusal {
        Refusal::Stale { current, .. } | Refusal::Exists { version: current, .. } => {
            let problem = nothing(Kind::Stale).member("version", current);
            if 0 < current { problem.header(ETAG, version_tag(current)) } else { problem }
        }
        Refusal::Missing { .. } => nothing(Kind::Stale).member("version", 0),
        Refusal::NotBootstrapped => nothing(Kind::NoAtlas),
        Refusal::BadAtlas { .. } => nothing(Kind::InvalidAtlas),
        Refusal::UnknownHosts { .. } => nothing(Kind::AtlasUnsupported),
        Refusal::NotUpgraded { .. } => nothing(Kind::NotUpgraded),
        Refusal::BadGroup { .. } => nothing(Kind::InvalidGroup),
        Refusal::BadApp { .. } => nothing(Kind::InvalidApp),
        Refusal::BadSchema { .. } => Problem::new(Kind::InvalidSchema, said),
        Refusal::OtherStore { .. } | Refusal::StoreTaken { .. } | Refusal::Excluded { .. } => {
            nothing(Kind::OtherStore)
        }
        Refusal::LastCopies { .. } => nothing(Kind::LastCopies),
        Refusal::MayVote { .. } => nothing(Kind::HostVotes),
        Refusal::KeyLength { bytes: 0 } => nothing(Kind::BadRequest),
        Refusal::KeyLength { .. } => nothing(Kind::TooLarge).member("limit", KEY_BYTES_MAX as u64),
        Refusal::ValueTooLong { .. } => nothing(Kind::TooLarge).member("limit", VALUE_BYTES_MAX as u64),
        Refusal::ContentTypeTooLong { .. } => {
            nothing(Kind::TooLarge).member("limit", CONTENT_TYPE_BYTES_MAX as u64)
        }
        Refusal::TooLarge { .. } => nothing(Kind::TooLarge).member("limit", REQUEST_BYTES_MAX as u64),
        Refusal::Full { .. } => nothing(Kind::CatalogFull).member("limit", KEYS_BYTES_MAX as u64),
        Refusal::Access(AccessRefusal::Stale { current, .. }) => nothing(Kind::Stale).version(current),
        Refusal::Access(AccessRefusal::BadList { .. }) => Problem::new(Kind::InvalidAccess, said),
        Refusal::Access(_) => nothing(Kind::BadRequest),
        Refusal::TooManyKeys => nothing(Kind::CatalogFull).member("limit", KEYS_MAX as u64),
        // The catalog changed while this request was in flight. A retry is evaluated against the
        // new state.
        Refusal::AlreadyBootstrapped { .. }
        | Refusal::NothingToAdvance
        | Refusal::TooOld { .. }
        | Refusal::Withdrawn => nothing(Kind::NoLeader).retry_after(ELECTION),
        _ => Problem::new(Kind::Internal, said),
    }
}

/// The hint in the response to an invalid schema.
const GRAMMAR: &str = "Define a table as `table users { id: 0x2000; retain: 7d; };`. The last semicolon is \
    required, and `retain` is optional. A name consists of ASCII letters, digits, _ and $, and must not \
    start with a digit: use user_sessions rather than user-sessions. Nothing changed.";

/// The error for text that is not a valid schema.
fn invalid(why: &SchemaError) -> Box<Problem> {
    Problem::new(Kind::InvalidSchema, why.to_string()).text("hint", GRAMMAR)
}

impl From<PutSchemaError> for Box<Problem> {
    fn from(error: PutSchemaError) -> Self {
        match error {
            PutSchemaError::Schema(why) => invalid(&why),
            PutSchemaError::Catalog(error) => error.into(),
            other => Problem::new(Kind::Internal, other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_catalog::Subject;
    use skein_model::HostId;

    #[test]
    fn a_lost_race_says_which_version_won() {
        let subject = Subject::Key("colour".into());
        let refusal = Refusal::Stale { subject, current: 9, expected: 7 };
        let response = Box::<Problem>::from(CatalogError::Refused(refusal)).into_response("r");
        assert_eq!(
            (response.status(), &response.headers()["etag"]),
            (http::StatusCode::PRECONDITION_FAILED, &"\"9\"".parse().unwrap())
        );
        let gone = Box::<Problem>::from(CatalogError::Refused(Refusal::Missing { key: "colour".into() }));
        assert_eq!((gone.kind, gone.headers.len()), (Kind::Stale, 0));
    }

    #[test]
    fn without_a_leader_nothing_was_changed_and_the_client_is_asked_back() {
        let problem = Box::<Problem>::from(CatalogError::NotLed { why: "no peer responds".into() });
        assert!(problem.detail.contains("Nothing changed"), "{}", problem.detail);
        let response = problem.into_response("r");
        assert_eq!(
            (response.status().as_u16(), &response.headers()["retry-after"]),
            (503, &"1".parse().unwrap())
        );
    }

    #[test]
    fn an_unknown_outcome_does_not_say_that_nothing_changed() {
        let problem = Box::<Problem>::from(CatalogError::Unknown { why: "the time ran out".into() });
        assert_eq!(problem.kind, Kind::OutcomeUnknown);
        assert!(!problem.detail.contains("Nothing changed"), "{}", problem.detail);
    }

    #[test]
    fn forgetting_the_last_copies_is_a_conflict_that_names_them() {
        let refusal = Refusal::LastCopies { host: HostId(7), cohort: 3 };
        let problem = Box::<Problem>::from(CatalogError::Refused(refusal));
        assert_eq!(problem.kind.status(), 409);
        assert!(problem.detail.contains("cohort 3") && problem.detail.contains("0x0000000000000007"));
    }
}
