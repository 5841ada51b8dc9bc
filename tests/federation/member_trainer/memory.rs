//! An auditor postpones the replays for which it lacks the memory.

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{ClaimedRound, DisputeId, Transcript};

use crate::member_trainer::{GROWING, Member, THREE_BATCHES};

const NO_ACCUMULATION: &str = "second copy of the gradients; run `federation start DIR --only";

/// Bisects for the setting with which an auditor job has the memory for one batch, but not for the
/// member's only span.
fn memory_for_one_batch(member: &Member) -> String {
    let mut range = 0.0..2.0_f64;
    for _ in 0..30 {
        let gib = range.start.midpoint(range.end);
        let setting = format!("parallel.memory_gib=[{gib:.12}]");
        let has_testified = member.audit(&["--set", &setting])[0].is_some();
        if member.count_words(NO_ACCUMULATION) > 0 {
            assert!(!has_testified);
            return setting;
        }
        range = if has_testified { range.start..gib } else { gib..range.end };
    }
    panic!("no audit was postponed");
}

#[test]
fn replays_that_do_not_fit_are_postponed_except_for_an_authors_moves() {
    let mut member = Member::new(&[THREE_BATCHES, GROWING]);
    member.close(None);
    let work = member.work(1);
    let trainer = member.start_ranks(1, &[]);
    member.round(1);
    drop(trainer);
    assert_eq!(member.receipts[0].batches, 2);
    let memory = memory_for_one_batch(&member);

    let audit = member.order_audits().remove(0);
    let id = DisputeId { span: audit.span, challenger: PeerId::from_index(1) };
    let receipt = member.receipts[0].clone();
    let turn = Transcript {
        id,
        rounds: vec![ClaimedRound { plan: work.plan, data: work.data, receipt }],
        answers: Vec::new(),
        selections: Vec::new(),
        signature: None,
    };
    member.spool.write_audit_orders(&[AuditOrder { dispute: Some(turn), ..audit }]).unwrap();
    let trainer = member.start_ranks(1, &[&memory]);
    member.wait("an answer", || member.spool.last_move(&id).unwrap());
    drop(trainer);

    member.spool.write_audit_orders(&[]).unwrap();
    let trainer = member.start_ranks(1, &[]);
    member.grow();
    member.round(1);
    drop(trainer);
    assert_eq!(member.audit(&["--set", &memory]), [None, None]);
    member.wait_for_words("these ranks cannot hold it");
}
