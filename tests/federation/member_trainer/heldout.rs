//! The held-out loss that a trainer measures for its node.

use std::time::Instant;

use neuroshard::metrics::{EvalRecord, MetricsRecord};

use crate::member_trainer::{Member, OVERLAP};

impl Member {
    fn evaluation(&self) -> Option<EvalRecord> {
        match self.spool.evaluation().unwrap().pop()? {
            MetricsRecord::Eval(record) => Some(record),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn the_heldout_loss_is_that_of_the_outer_weights_on_any_ranks_and_changes_no_bit() {
    let first = Member::new(&[OVERLAP, &["train.eval_sequences=3"]].concat());
    let layouts: [(_, &[&str]); 3] =
        [(1, &[]), (2, &["parallel.zero=3"]), (2, &["parallel.stages=2"])];
    let losses = layouts.map(|(ranks, sets)| {
        let mut member = first.twin();
        let trainer = member.start_ranks(ranks, sets);
        member.round(2);
        // By now its own weights are ahead of the outer ones, and differ between the runs.
        member.order(|order| (order.is_finished, order.assignments) = (true, [].into()));
        let last = member.wait("the final loss", || member.evaluation().filter(|it| it.step == 2));
        drop(trainer);
        // The replay does not evaluate.
        member.assert_correct(&[]);
        (last.loss, last.eval_tokens)
    });
    assert_eq!(losses, [(losses[0].0, 3 * 16); 3]);
}

#[test]
fn evaluations_take_a_fiftieth_of_the_time_at_most() {
    let mut member = Member::new(&["train.eval_sequences=64", "federation.span_steps=3"]);
    let (begun, _trainer) = (Instant::now(), member.start_ranks(1, &[]));
    member.update();
    let first = member.evaluation().unwrap();
    member.round(2);
    let is_repeated = member.evaluation().unwrap().step > 0;
    assert_eq!((first.step, member.span_starts()), (0, vec![0, 1]));
    assert!(!is_repeated || begun.elapsed().as_secs_f64() >= 50.0 * first.seconds(), "{first:?}");
}
