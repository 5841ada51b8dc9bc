//! Replay detects every attack in the right round, and never challenges because of a local failure.

use std::fs;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::codec::encode;
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{
    Action, AuditFinding, BlobRef, ClaimedRound, DisputeId, Testimony, Transcript, WorkResult,
};

use crate::member_trainer::{ADAMW, Member};

/// The twin of `member` after `rounds` of a trainer with these arguments.
fn trained(member: &Member, args: &[&str], rounds: u64) -> Member {
    let mut member = member.twin();
    let mut command = member.command(&[]);
    command.args(args);
    let _trainer = member.start(command);
    member.round(rounds);
    member
}

/// The round and the true result in a challenge, which its execution key must have signed.
#[track_caller]
fn challenge(testimony: Option<Testimony>, attack: &str) -> (u64, WorkResult) {
    let Some(Testimony { finding: AuditFinding::Differs { round, result }, proof, .. }) = testimony
    else {
        panic!("{attack}: {testimony:?}")
    };
    assert_eq!(Some(proof.signer), result.execution_key, "{attack}");
    (round, result)
}

#[test]
fn every_attack_is_detected_in_its_first_round() {
    let federation = Member::new(&[ADAMW, "codec.kind=int2", "outer.overlap_steps=1"]);
    let honest = trained(&federation, &[], 2);
    // The attack, where it first shows, and whether the cheater still took the right steps there.
    for (attack, first, has_trained) in [
        ("fewer_steps", 0, false),
        ("same_batch", 0, false),
        ("false_step", 0, false),
        ("forged_moments", 1, false),
        ("forged_loss", 0, true),
        ("sign_flip", 0, true),
    ] {
        let cheater = trained(&federation, &["--cheat", attack], 2);
        let (round, result) = challenge(cheater.audit(&[]).remove(0), attack);
        assert_eq!((round, &result), (first, &honest.receipts[first as usize].result), "{attack}");
        let claimed = &cheater.receipts[first as usize].result;
        assert_eq!(claimed.execution_key == result.execution_key, has_trained, "{attack}");
    }
}

#[test]
fn an_auditor_cannot_sign_with_an_execution_key_that_it_has_not_computed() {
    let member = trained(&Member::new(&[]), &[], 1);
    let claim = &member.receipts[0].result;
    let asleep = member.audit(&["--cheat", "sleeping_auditor"]).remove(0).unwrap();
    assert_eq!(asleep.finding, AuditFinding::Correct);
    assert_ne!(Some(asleep.proof.signer), claim.execution_key);
    let accused = member.audit(&["--cheat", "false_accusation"]).remove(0);
    assert_ne!(&challenge(accused, "false_accusation").1, claim);
}

/// A new dispute about the member's first round.
fn first_turn(member: &Member, audit: &AuditOrder, challenger: u64) -> Transcript {
    let work = member.work(0);
    let receipt = member.receipts[0].clone();
    Transcript {
        id: DisputeId { span: audit.span, challenger: PeerId::from_index(challenger) },
        rounds: vec![ClaimedRound { plan: work.plan, data: work.data, receipt }],
        answers: Vec::new(),
        selections: Vec::new(),
        signature: None,
    }
}

#[test]
fn the_author_of_a_false_receipt_concedes_unless_it_bluffs_or_stalls() {
    let member = trained(&Member::new(&[]), &["--cheat", "conceder"], 1);
    let staller = trained(&member, &["--cheat", "staller"], 1);
    assert_eq!(staller.receipts, member.receipts);
    let audit = member.order_audits().remove(0);
    let turn = first_turn(&member, &audit, 1);
    member
        .spool
        .write_audit_orders(&[AuditOrder { dispute: Some(turn.clone()), ..audit }])
        .unwrap();
    let play = |args: &[&str]| {
        member.spool.retain_disputes(|_| false).unwrap();
        let mut command = member.command_for("auditor", &[]);
        command.args(args);
        let mut job = member.start(command);
        member.wait("the end", || job.0.try_wait().unwrap());
        member.spool.last_move(&turn.id).unwrap().map(|played| played.action)
    };
    assert_eq!(play(&["--ranks", "2"]), Some(Action::Concede));
    member.wait_for_words("hardware fault, such as a memory error");
    assert_eq!(play(&["--cheat", "conceder"]), Some(Action::Concede));
    assert!(matches!(play(&["--cheat", "false_step"]), Some(Action::Answer(_))));
    assert_eq!(play(&["--cheat", "staller"]), None);
    member.wait_for_words("it stalls on purpose");
}

#[test]
fn an_author_answers_each_challenger_and_is_not_finished_while_a_dispute_is_open() {
    let member = trained(&Member::new(&[]), &[], 1);
    let audit = member.order_audits().remove(0);
    let turns = [1, 2].map(|challenger| first_turn(&member, &audit, challenger));
    let orders = turns.clone().map(|turn| AuditOrder { dispute: Some(turn), ..audit.clone() });
    member.spool.write_audit_orders(&orders).unwrap();
    member.spool.write_dispute_count(2).unwrap();
    member.order(|order| (order.is_finished, order.assignments) = (true, [].into()));
    let start = |part: &str, args: &[&str]| {
        let mut command = member.command_for(part, &[]);
        command.args(args);
        member.start(command)
    };
    let mut trainer = start("trainer", &["--idle", "1", "--ranks", "2"]);
    assert_eq!(member.wait("the end", || trainer.0.try_wait().unwrap()).code(), Some(85));
    let answers = || {
        turns.clone().map(|turn| {
            let played = member.spool.last_move(&turn.id).unwrap()?;
            assert!(played.after == turn.hash() && matches!(played.action, Action::Answer(_)));
            Some(played.action)
        })
    };
    let first = answers();
    assert!(first.iter().all(Option::is_some));

    // An auditor job gives the same answers on other ranks, and waits for the challengers.
    member.spool.retain_disputes(|_| false).unwrap();
    let mut job = start("auditor", &[]);
    member.wait("the same answers", || (answers() == first).then_some(()));
    std::thread::sleep(std::time::Duration::from_millis(500));
    assert!(job.0.try_wait().unwrap().is_none());
    member.spool.write_dispute_count(0).unwrap();
    assert_eq!(member.wait("the end", || job.0.try_wait().unwrap()).code(), Some(0));
}

#[test]
fn a_wrong_state_or_a_damaged_history_gives_no_testimony() {
    let member = trained(&Member::new(&[]), &[], 6);
    let history = member.spool.history();
    let has_testimony = || member.audit(&[]).iter().map(Option::is_some).collect::<Vec<_>>();
    let mut closed = history.require_closed(5).unwrap();
    closed.updates[0].receipt.outer_state.0[0] ^= 1;
    history.add_round(&closed, |hash| Some(history.update_path(hash))).unwrap();
    assert_eq!(has_testimony(), [true, false]);
    member.wait_for_words("names another outer state");
    fs::write(history.update_path(member.receipts[1].result.update.hash), "damaged").unwrap();
    assert_eq!(has_testimony(), [false, false]);
    member.wait_for_words("does not match its hash");
}

#[test]
fn a_diverged_replay_is_reported_as_a_mismatch() {
    let mut member = Member::new(&[ADAMW, "optim.lr=1e30", "optim.warmup_steps=0"]);
    let mut trainer = member.start_ranks(2, &[]);
    assert_eq!(member.wait("a failure", || trainer[0].0.try_wait().unwrap()).code(), Some(1));
    // A Byzantine member claims a result anyway.
    let other = Member::new(&[]);
    let other_trainer = other.start_ranks(1, &[]);
    let mut update = other.update();
    drop(other_trainer);
    update.receipt.outer_state = member.model.hash();
    let layout = &member.model.partition().layout;
    let codec = member.genesis.codec.codec();
    let id = member.setup.format().id(0, member.key);
    update.bytes = encode(&*codec, layout, &id, &mut vec![1.0; layout.elements()]).unwrap();
    let hash = Hash(blake3::hash(&update.bytes).into());
    update.receipt.result.update = BlobRef { hash, size_bytes: update.bytes.len() as u64 };
    member.close(Some(update));
    let (round, result) = challenge(member.audit(&["--ranks", "2"]).remove(0), "divergence");
    assert_eq!((round, result.update.size_bytes, result.losses.len()), (0, 0, 3));
}
