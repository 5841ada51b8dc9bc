//! Which batches the ledger assigns, and how many.

use std::collections::BTreeSet;

use neuroshard_protocol::{DataShare, Payload, Rules};

use crate::federation::{ALL, Federation, rules};

fn share(f: &Federation, round: u64, member: usize) -> DataShare {
    f.ledger.data_share(round, f.member(member)).unwrap()
}

/// Member 0's batches in the next rounds, in which everybody trains.
fn assigned<const N: usize>(f: &mut Federation) -> [u16; N] {
    [0; N].map(|_| {
        let batches = share(f, f.open(), 0).batches;
        f.round(&ALL);
        batches
    })
}

#[test]
fn no_batch_is_read_twice_and_none_is_left_out() {
    let mut f = Federation::new(&Rules { inner_steps: 7, ..rules(4) });
    let (mut read, mut steps) = (BTreeSet::new(), 0);
    for round in 0..30 {
        let plan = f.ledger.rounds()[&round].plan.clone();
        assert_eq!(plan.first_step, steps);
        steps += plan.steps;
        for member in ALL {
            let DataShare { slot, batches, slots, first } = share(&f, round, member);
            for start in (0..plan.steps).map(|step| first + step * slots + slot) {
                assert!((start..start + u64::from(batches)).all(|batch| read.insert(batch)));
            }
            f.requested_batches[member] = 1 + (round as u16 + 1) * (member as u16 + 5) % 16;
        }
        f.round(&ALL);
    }
    assert!(steps == 7 * 30 && read.len() as u64 > 8 * steps);
    assert!(read.iter().copied().eq(0..read.len() as u64), "some batches are left out");
}

#[test]
fn batches_double_after_each_full_span_up_to_what_others_can_replay() {
    let mut f = Federation::new(&Rules { replay_factor: 6, ..rules(4) });
    f.requested_batches[0] = 16;
    assert_eq!(assigned(&mut f), [1, 1, 1, 2, 2, 2, 2, 4, 4, 4, 4, 6, 6, 6, 6, 6]);
    // One accomplice, with a quarter of the stake, does not raise the limit. Two members do.
    f.requested_batches[1] = 2;
    assert_eq!(assigned(&mut f), [6; 6]);
    f.requested_batches[2] = 2;
    assert_eq!(assigned(&mut f), [6, 6, 6, 6, 12]);
}

#[test]
fn short_spans_double_nothing() {
    let mut f = Federation::new(&rules(4));
    f.requested_batches[0] = 16;
    for round in 0..8 {
        f.block([f.receipt_with(0, |receipt| receipt.span_start = round)]);
        f.round(&[1, 2, 3]);
    }
    assert_eq!(share(&f, 9, 0).batches, 1);
}

#[test]
fn a_joiner_inherits_no_batches_with_its_seat_and_soon_has_a_slot_of_its_own() {
    let mut f = Federation::new(&Rules { audit_percent: 0, ..rules(4) });
    f.requested_batches[3] = 2;
    f.train_to(4, &ALL);
    f.block([(3, Payload::Leave { height: f.height() })]);
    f.each(&[0, 1], |f, m| (m, Payload::Invite { member: f.id(5), height: f.height() }));
    assert_eq!(f.member(5).seat, 3);
    f.round(&[0, 1, 2]);
    let shares = [5, 6].map(|round| share(&f, round, 5));
    assert_eq!(shares.map(|it| (it.slot, it.batches, it.slots)), [(3, 1, 5), (3, 1, 4)]);
}
