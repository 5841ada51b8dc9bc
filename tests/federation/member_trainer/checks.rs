//! A host's checks: the trainer replays a span up to the held update, and every check ends.

use std::fs;
use std::time::Duration;

use neuroshard_diloco::spool::CheckOrders;
use neuroshard_protocol::SpanId;
use neuroshard_protocol::participant::{AuditOrder, CheckOutcome, CheckResult};

use crate::member_trainer::{ADAMW, Member};

impl Member {
    fn order_check(&self, order: Option<&AuditOrder>) {
        let orders = CheckOrders { current: order.cloned(), has_lots: true };
        self.spool.write_check_orders(&orders).unwrap();
    }

    /// Runs an auditor job with this check ordered, and returns the result, if there is one for it.
    fn check(&self, order: &AuditOrder) -> Option<CheckResult> {
        self.order_check(Some(order));
        let mut job = self.start(self.command_for("auditor", &[]));
        let ending = self.wait("the end of the auditor job", || job.0.try_wait().unwrap());
        assert!(ending.success(), "{}", fs::read_to_string(self.log()).unwrap());
        self.spool.check_result().unwrap().filter(|it| (it.span, it.end) == (order.span, order.end))
    }
}

#[test]
fn a_check_ends_at_its_update_and_is_void_after_three_local_failures() {
    let mut member = Member::new(&[ADAMW, "outer.overlap_steps=1"]);
    let mut command = member.command(&[]);
    // The first update of a span is correct, and the second is not.
    command.args(["--cheat", "forged_moments"]);
    let trainer = member.start(command);
    member.round(2);
    drop(trainer);
    let whole = member.order_audits().remove(0);
    member.spool.write_audit_orders(&[]).unwrap();
    let first = AuditOrder { end: 1, ..whole.clone() };
    assert_eq!(member.check(&first).unwrap().outcome, CheckOutcome::Passed);
    assert_eq!(member.check(&whole).unwrap().outcome, CheckOutcome::Failed { round: 1 });
    assert_eq!(member.spool.testimonies().unwrap(), []);

    fs::remove_file(member.spool.history().round_path(0)).unwrap();
    let mut time = Duration::ZERO;
    for _ in 0..2 {
        assert_eq!(member.check(&first), None);
        let progress = member.spool.claim_check().unwrap().unwrap().progress;
        assert!(progress.time > time, "failed attempts count");
        time = progress.time;
    }
    assert!(matches!(member.check(&first).unwrap().outcome, CheckOutcome::Void(_)));
}

#[test]
fn a_check_yields_to_an_audit_and_resumes_after_a_span_of_the_trainer() {
    let mut member = Member::new(&[ADAMW, "outer.inner_steps=40", "federation.span_steps=160"]);
    let trainer = member.start_ranks(1, &[]);
    member.round(4);
    drop(trainer);
    let check = member.order_audits().remove(0);
    let audit = AuditOrder { end: 1, ..check.clone() };
    member.spool.write_audit_orders(std::slice::from_ref(&audit)).unwrap();
    member.order_check(Some(&check));
    // The audit is taken until the check has begun.
    let claim = member.spool.claim_audit(|_| true).unwrap();

    let _trainer = member.start_ranks(2, &[]);
    let progress = member.spool.check_replay_dir().with_file_name("progress.json");
    member.wait("the start of the check", || progress.exists().then_some(()));
    drop(claim);
    member.wait("the audit", || member.spool.testimony(&audit.span).unwrap());
    assert_eq!(member.spool.check_result().unwrap(), None);
    member.round(4);
    let result = member.wait("the check", || member.spool.check_result().unwrap());
    assert_eq!(result.outcome, CheckOutcome::Passed);
    assert_eq!(member.count_words("resuming a replay"), 1);
}

#[test]
fn a_trainer_stays_after_the_last_round_until_no_lot_is_left() {
    let mut member = Member::new(&["federation.draw_window_s=1"]);
    let mut trainer = member.start_ranks(1, &[]).remove(0);
    member.round(1);
    let span = SpanId { first: 0, author: member.key };
    member.order_check(None);
    member.order(|order| {
        order.is_finished = true;
        order.assignments.clear();
    });
    // Without a lot, it would have ended by now.
    std::thread::sleep(Duration::from_secs(3));
    member.order_check(Some(&AuditOrder { span, end: 1, snapshot: 0, dispute: None }));
    member.wait("the check", || member.spool.check_result().unwrap());
    member.spool.write_check_orders(&CheckOrders::default()).unwrap();
    assert!(member.wait("the end of the trainer", || trainer.0.try_wait().unwrap()).success());
}
