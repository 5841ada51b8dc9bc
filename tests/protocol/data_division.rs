//! Data assignment. L20

use std::collections::BTreeSet;

use neuroshard::diloco::StepAssignment;
use neuroshard::protocol::Payload;

use crate::federation::{Federation, rules};

/// Inner steps of a round.
const STEPS: u64 = 3;

#[test]
fn no_batch_is_read_twice_and_none_is_left_out() {
    for fragments in [1, 3] {
        let mut rules = rules(4);
        (rules.fragments, rules.open_exchanges, rules.away_exchanges) =
            (fragments, fragments + 1, 0);
        let mut f = Federation::new(&rules);
        let (mut read, mut most) = (BTreeSet::new(), 0);
        while f.ledger.first_pending() < 12 * fragments {
            let exchange = f.ledger.first_pending();
            let since = exchange / fragments * STEPS;
            for id in f.ledger.members().keys() {
                let share = f.ledger.data_share(exchange, id).unwrap();
                let (peer, peers, batches) = (share.place, share.places, share.batches);
                let first = share.first * STEPS;
                let mine = StepAssignment { peer, peers, since, first, batches };
                most = most.max(batches);
                // All exchanges of a round have the same data.
                let steps = if exchange.is_multiple_of(fragments) { STEPS } else { 0 };
                for step in since..since + steps {
                    let first = mine.loader_step(step).unwrap();
                    assert!((first..first + batches).all(|step| read.insert(step)));
                }
            }
            for (member, requested) in f.requested_batches.iter_mut().enumerate() {
                *requested = 1 + ((exchange + 1) * (member as u64 + 5) % 16) as u8;
            }
            f.exchange(&[0, 1, 2, 3]);
        }
        assert_eq!(most, 16);
        assert!(read.iter().copied().eq(0..read.len() as u64), "some batches are left out");
    }
}

#[test]
fn the_rules_limit_what_a_member_can_ask_for() {
    let mut rules = rules(4);
    rules.max_batches = 4;
    let mut f = Federation::new(&rules);
    for requested in [0, 5, 255] {
        f.requested_batches[0] = requested;
        let refusal = f.ledger.check(&f.receipt(0, 0, 0)).unwrap_err().to_string();
        assert!(refusal.contains("1 to 4 are allowed"), "{refusal}");
    }
    f.requested_batches[0] = 4;
    f.exchange(&[0, 1, 2, 3]);
    let share = |f: &Federation, exchange, member| {
        f.ledger.data_share(exchange, &f.id(member)).map(|share| (share.batches, share.places))
    };
    // Exchange 1 was open before.
    assert_eq!((share(&f, 1, 0), share(&f, 2, 0)), (Some((1, 4)), Some((4, 7))));
    // A late joiner starts with one batch, and needs no slot of its own before the next round.
    let height = f.ledger.height() + 1;
    let invite = |member| f.sign(member, Payload::Invite { member: f.id(5), height });
    let invitations = vec![invite(0), invite(1)];
    f.block(invitations);
    assert_eq!(share(&f, 2, 5), Some((1, 7)));
    f.exchange(&[0, 1, 2, 3]);
    assert_eq!(share(&f, 3, 5), Some((1, 8)));
}
