//! Sends random sequences of two-phase commit requests for one ID to a sequencer, as if they had
//! been delayed, duplicated and sent for different transactions. Checks that the cohort never
//! contradicts an earlier response, which is what makes a deposed leader's responses safe.

use super::*;
use crate::rules::entry::EntryLeadership;
use crate::rules::two_phase::Stage;
use bytes::Bytes;
use proptest::prelude::*;
use skein_model::{RowOp, TableId};
use std::collections::BTreeMap;

#[derive(Debug, Clone)]
struct Request {
    fingerprint: u64,
    row: &'static str,
    question: TxRequest,
}

fn requests() -> impl Strategy<Value = Request> {
    let (attempt, flag) = (|| 1..=4u32, any::<bool>);
    let question = prop_oneof![
        3 => (attempt(), proptest::option::of(1..=2u64), flag(), 0..2u64).prop_map(
            |(attempt, stage, prepare, division)| {
                TxRequest::Begin { attempt, stage, prepare: prepare || stage.is_none(), division }
            }
        ),
        2 => (attempt(), flag()).prop_map(|(attempt, prevent)| TxRequest::Staged { attempt, prevent }),
        2 => (attempt(), flag(), 0..2u64)
            .prop_map(|(attempt, prevent, division)| TxRequest::Prepared { attempt, prevent, division }),
        1 => attempt().prop_map(|attempt| TxRequest::Settle { attempt, commit: None }),
    ];
    (0..2u64, prop_oneof![Just("a"), Just("b")], question).prop_map(|(fingerprint, row, question)| Request {
        fingerprint,
        row,
        question,
    })
}

fn send(sequencer: &mut Sequencer, id: &TxId, request: &Request) -> Verdict {
    let Request { fingerprint, row, question } = request.clone();
    let op = RowOp::new(TableId(1), Bytes::from_static(row.as_bytes()), WriteOp::Delete);
    let observed = Observed { rows: vec![Latest::default()], ..Observed::default() };
    let TxRequest::Begin { attempt, stage, prepare, division } = question else {
        let about = row_hash(op.table, &op.key);
        let asked = TxQuery { id: id.clone(), fingerprint, question, outcome: TxOutcome::Aborted, about };
        return sequencer.ask(|_| (), &asked, 0, &observed);
    };
    let ops = if prepare { vec![op] } else { Vec::new() };
    let tx = Transaction { id: id.clone(), id_from_client: true, condition: None, author: None, ops };
    let stage = stage.map(|owner| Stage { owner, participants: Vec::new() });
    let begin = Begin { tx, fingerprint, attempt, division, stage };
    sequencer.begin(|_, _| TxClock(1), &begin, 0, &observed)
}

fn attempt_of(question: &TxRequest) -> u32 {
    match *question {
        TxRequest::Begin { attempt, .. }
        | TxRequest::Staged { attempt, .. }
        | TxRequest::Prepared { attempt, .. }
        | TxRequest::Settle { attempt, .. } => attempt,
        TxRequest::Decide { .. } => unreachable!("it is not generated"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn no_response_is_contradicted_later(requests in proptest::collection::vec(requests(), 1..10)) {
        let id = TxId::from_be_bytes(&[1]);
        let mut sequencer = Sequencer::new(EntryLeadership { term: 3, first: 1 }, 7);
        // The latest attempt of each transaction that was reported as abandoned.
        let mut abandoned: BTreeMap<u64, u32> = BTreeMap::new();
        for request in &requests {
            let before = sequencer.locks.get(&id).cloned();
            let verdict = send(&mut sequencer, &id, request);
            let after = sequencer.locks.get(&id).cloned();
            if let Verdict::TxState { standing: TxState::GivenUp(attempt), .. } = verdict {
                let latest = abandoned.entry(request.fingerprint).or_default();
                *latest = attempt.max(*latest);
            }
            if let Some(intent) = &after {
                let latest = abandoned.get(&intent.fingerprint).copied().unwrap_or(0);
                prop_assert!(latest < intent.attempt.number, "an abandoned attempt is active: {intent:?}");
            }
            let Some(before) = before.filter(|before| after.as_ref() != Some(before)) else { continue };
            let attempt = attempt_of(&request.question);
            prop_assert!(before.attempt.number <= attempt, "{request:?} changed {before:?}");
            let is_same = before.fingerprint == request.fingerprint;
            prop_assert!(is_same || before.attempt.number < attempt, "{request:?} changed {before:?}");
        }
    }
}
