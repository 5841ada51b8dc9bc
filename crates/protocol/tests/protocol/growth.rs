//! The model grows when enough members have shown that they can train a larger one.

use neuroshard_protocol::{
    ByzantineFraction, GrowthRules, LedgerEvent, ModelSize, RefusalReason, Rules,
};

use crate::amendments::rollback;
use crate::audits::buy;
use crate::federation::{ALL, Federation, STAKE, rules, rules_with};

/// Four members and three sizes, with one, two and three times the work.
fn growing(last_batches: u64) -> Federation {
    Federation::new(&growth_rules(last_batches))
}

fn growth_rules(last_batches: u64) -> Rules {
    let size = |work: u64| ModelSize { flops_per_token: 100 * work, max_update_bytes: 1000 * work };
    let growth = GrowthRules { sizes: (1..4).map(size).collect(), rounds: 2, last_batches };
    Rules { growth, ..rules(4) }
}

/// The rounds after which the model grows, as known when `open` opens.
fn growths(f: &mut Federation, open: u64) -> &[u64] {
    f.train_to(open, &ALL);
    &f.ledger.growths().rounds
}

#[test]
fn a_false_claim_of_memory_cannot_leave_the_honest_members_below_quorum() {
    // If one of the other three lies, two remain: a quorum for f = 1/6, but not for 1/3.
    for (fraction, grows) in [(ByzantineFraction(500), true), (ByzantineFraction::THIRD, false)] {
        let rules = Rules { byzantine_fraction: Some(fraction), ..growth_rules(u64::MAX) };
        let mut f = Federation::new(&rules);
        f.requested_batches = [2; 12];
        f.largest_size[0] = 0;
        assert_eq!(!growths(&mut f, 8).is_empty(), grows);
    }
    for fraction in (0..=1000).step_by(50).map(ByzantineFraction) {
        for all in 1..100 {
            let ready = (0..=all).find(|stake| fraction.allows_growth(*stake, all)).unwrap();
            assert!(4 * ready >= 3 * all && fraction.is_quorum(ready - (all - 1) / 3, all));
        }
    }
}

#[test]
fn the_members_must_have_done_as_much_work() {
    let mut f = growing(u64::MAX);
    f.requested_batches[..2].fill(2);
    assert!(growths(&mut f, 6).is_empty());
    // Two batches of the first size equal one of the second. They are assigned from round 8.
    f.requested_batches[2..4].fill(2);
    assert!(growths(&mut f, 9).is_empty());
    assert_eq!(growths(&mut f, 10), [10]);
    assert_eq!([10, 11].map(|round| f.ledger.rounds()[&round].plan.size), [0, 1]);
    assert!(f.round(&ALL).contains(&LedgerEvent::ModelGrown { round: 10, size: 1 }));
    assert!(f.ledger.closed(10).unwrap().grows);
    assert_eq!(f.ledger.running_span(0), None, "a growth ends all spans");
    // Two batches of the second size suffice for the third, and there is no fourth.
    assert_eq!(growths(&mut f, 30), [10, 15]);
}

#[test]
fn too_little_memory_or_a_decaying_learning_rate_keeps_the_model_small() {
    for (memory, last_batches, grows) in [(1, 1000, true), (0, 1000, false), (1, 50, false)] {
        let mut f = growing(last_batches);
        f.requested_batches = [2; 12];
        f.largest_size[..2].fill(memory);
        assert_eq!(growths(&mut f, 12).len(), usize::from(grows));
    }
}

#[test]
fn a_larger_model_has_larger_updates_less_data_and_more_pay() {
    let mut f = growing(u64::MAX);
    f.requested_batches = [2; 12];
    assert_eq!(growths(&mut f, 5), [5]);
    let with_size = |f: &Federation, bytes| {
        f.examine(&f.receipt_with(0, |receipt| receipt.result.update.size_bytes = bytes))
    };
    assert_eq!(with_size(&f, 1001), Err(RefusalReason::UpdateSize { bytes: 1001, max: 1000 }));
    assert_eq!([5, 6].map(|n| f.ledger.data_share(n, f.member(0)).unwrap().batches), [2, 1]);
    f.round(&ALL);
    assert!(with_size(&f, 2000).is_ok() && with_size(&f, 2001).is_err());
    assert_eq!([0, 1].map(|size| f.ledger.pay_for(2, size, 2)), [1000, 2000]);
}

#[test]
fn a_growth_allows_for_the_default_f_to_rise() {
    for (byzantine_fraction, grows) in [(Some(ByzantineFraction::ZERO), true), (None, false)] {
        let (growth, rules) = (growth_rules(u64::MAX).growth, rules_with(&[STAKE, 3 * STAKE]));
        let mut f = Federation::new(&Rules { byzantine_fraction, growth, ..rules });
        f.requested_batches = [2; 12];
        f.largest_size[0] = 0;
        f.train_to(8, &[0, 1]);
        assert_eq!(!f.ledger.growths().rounds.is_empty(), grows);
    }
}

#[test]
fn an_attacker_cannot_time_a_growth_to_prevent_a_rollback() {
    for is_disputed in [false, true] {
        let mut f = growing(u64::MAX);
        f.requested_batches = [2; 12];
        (f.largest_size[3], f.variants[3]) = (0, 1);
        f.train_to(6, &ALL);
        if is_disputed {
            f.block([buy(0, f.span(3, 4))]);
            f.challenge(0, f.span(3, 4), 0);
        } else {
            f.each(&[0, 1], |f, m| f.vote(m, &rollback(4)));
        }
        f.largest_size[3] = 2;
        assert!(growths(&mut f, 12).is_empty());
        f.offer(ALL.map(|m| f.vote(m, &rollback(4))));
        assert_eq!(f.ledger.last_amendment(), Some(&rollback(4)));
    }
}
