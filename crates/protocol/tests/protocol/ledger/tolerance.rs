//! How many members may be offline or Byzantine, as the commands print it.

use neuroshard_protocol::quorum::{has_two_thirds, includes_honest};
use neuroshard_protocol::{Rules, Seat, Tolerance};
use proptest::prelude::*;

use super::with_f;
use crate::federation::{Federation, grant, rules, rules_with};
use crate::sweep::cases;

fn tolerance(rules: &Rules) -> Tolerance {
    rules.first_charter.tolerance()
}

#[test]
fn equal_members_tolerate_less_than_a_third() {
    for (members, faults) in [(1, 0), (3, 0), (4, 1), (6, 1), (7, 2), (10, 3)] {
        let consensus = tolerance(&rules(members)).consensus;
        assert_eq!((consensus.offline, consensus.byzantine), (faults, faults));
        assert_eq!(consensus.essential.len(), if faults == 0 { members } else { 0 });
    }
}

#[test]
fn a_higher_f_trades_absent_trainers_for_byzantine_ones() {
    for (fraction, offline, byzantine) in [(0, 6, 0), (500, 4, 1), (1000, 2, 2)] {
        let training = tolerance(&with_f(fraction, rules(7))).training;
        assert_eq!((training.offline, training.byzantine), (offline, byzantine));
    }
}

#[test]
fn faults_are_assumed_to_hit_the_heaviest_members_of_each_mechanism() {
    let grants = [grant(2, 0), grant(1, 1), grant(1, 1), grant(1, 1), grant(0, 2)];
    let Tolerance { consensus, training } = tolerance(&rules_with(&grants));
    for (margin, heaviest) in [(consensus, 0), (training, 4)] {
        assert_eq!((margin.members, margin.offline, margin.byzantine), (4, 0, 0));
        assert_eq!(margin.essential, [Seat(heaviest)].into());
    }
}

#[test]
fn an_invitation_is_worse_only_if_the_federation_then_depends_on_the_invitee() {
    let f = Federation::new(&rules(2));
    let is_worse = |votes| {
        let after = f.ledger.charter_after(&f.ledger.invitation(f.id(5), grant(votes, 1))).unwrap();
        after.tolerance().is_worse_than(&f.ledger.charter().tolerance())
    };
    assert_eq!([0, 1].map(is_worse), [false, true]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(5000, 32) as u32))]

    #[test]
    fn a_round_closes_without_as_many_trainers_as_the_tolerance_says_and_no_more(
        mut batches in proptest::collection::vec(1..6u16, 1..9),
        fraction in 0..=1000u16,
    ) {
        batches.sort_unstable();
        let grants = Vec::from_iter(batches.iter().map(|batches| grant(1, *batches)));
        let mut f = Federation::new(&with_f(fraction, rules_with(&grants)));
        let online = batches.len() - f.ledger.charter().tolerance().training.offline;
        for member in 0..online {
            prop_assert_eq!(f.open(), 0);
            f.block([f.receipt(member)]);
            f.close();
        }
        prop_assert_eq!(f.open(), 1);
    }

    #[test]
    fn two_quorums_share_an_honest_member(
        members in proptest::collection::vec((0..1u64 << 58, any::<bool>(), any::<bool>()), 1..9),
    ) {
        let sum = |takes: fn(bool, bool) -> bool| -> u64 {
            members.iter().filter(|(_, a, b)| takes(*a, *b)).map(|(votes, ..)| votes).sum()
        };
        let all = sum(|_, _| true);
        if has_two_thirds(sum(|a, _| a), all) && has_two_thirds(sum(|_, b| b), all) {
            prop_assert!(includes_honest(sum(|a, b| a && b), all));
        }
    }
}
