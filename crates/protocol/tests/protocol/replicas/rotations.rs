//! A coalition makes the honest proposers miss their turns, as it can on slow links.

use std::time::Duration;

use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::replica::{Replica, ReplicaEffect, ReplicaTimer, decided_message};
use neuroshard_protocol::{Payload, Window};

use super::SECOND;
use super::attacks::height;
use super::block_sync::certificate;
use super::state_sync::replica;
use crate::federation::{ALL, Federation, rules};

const NOW: Duration = Duration::from_secs(3600);

/// Commits four empty blocks, in which only the proposers `successful` win the first round.
fn rotate(
    f: &Federation,
    node: &mut Replica<Tendermint>,
    successful: &[usize],
) -> Vec<ReplicaEffect> {
    let mut effects = Vec::new();
    for _ in ALL {
        let block = node.ledger().next_block([]);
        let round = u32::from(!successful.contains(&(block.height as usize % ALL.len())));
        let certificate = certificate(f, &block, round);
        node.receive(NOW, f.id(1), &height(block.height)).unwrap();
        effects.extend(node.receive(NOW, f.id(1), &decided_message(block, certificate)).unwrap());
    }
    effects
}

#[test]
fn timeouts_grow_until_an_honest_proposer_succeeds() {
    let f = Federation::new(&rules(4));
    let mut node = replica(0, f.ledger.clone());
    let mut timeout_s = |successful: &[usize]| {
        let effects = rotate(&f, &mut node, successful);
        let mut timers = effects.into_iter().filter_map(|effect| match effect {
            ReplicaEffect::SetTimer(ReplicaTimer::Consensus(_), after) => Some(after.as_secs()),
            _ => None,
        });
        assert_eq!(timers.next(), Some(5), "retransmissions keep their pace");
        timers.next().unwrap()
    };
    assert_eq!([(); 3].map(|()| timeout_s(&[0, 1, 2])), [1; 3], "a silent proposer inflates them");
    assert_eq!([(); 6].map(|()| timeout_s(&[3])), [1, 2, 4, 8, 16, 16]);
    assert_eq!([(); 6].map(|()| timeout_s(&[2, 3])), [16, 8, 4, 2, 1, 1]);
}

/// The statement never gets into a block, as with a flood.
#[test]
fn a_tick_waits_while_the_timeouts_grow_but_not_forever() {
    let f = Federation::new(&rules(4));
    let rotations = |successful: &[usize]| {
        let mut node = replica(0, f.ledger.clone());
        // Its own timeouts are at their longest, but another node may just have restarted.
        for _ in 0..4 {
            rotate(&f, &mut node, &[3]);
        }
        node.state(SECOND, vec![f.late(0).1]).unwrap();
        let tick = Payload::Tick { window: Window::Draw, ticks: 0 };
        assert_eq!(node.state(NOW, vec![tick]).unwrap(), []);
        (1..20).find(|_| {
            rotate(&f, &mut node, successful);
            !node.state(NOW, Vec::new()).unwrap().is_empty()
        })
    };
    assert_eq!([rotations(&ALL), rotations(&[3])], [Some(3), Some(8)]);
}

#[test]
fn a_height_cannot_be_started_behind_its_proposers_back() {
    let f = Federation::new(&rules(4));
    let first = f.ledger.next_block([]);
    let after = f.ledger.apply(&first).unwrap().0;
    let junk = borsh::to_vec(&(0u8, 2u64, vec![7u8])).unwrap();
    let effects = replica(0, after.clone()).receive(NOW, f.id(3), &junk).unwrap();
    let ReplicaEffect::Send(to, wake_up) = &effects[0] else { panic!("{effects:?}") };
    assert_eq!(*to, f.id(2));
    // The proposer may also be a block behind.
    for ledger in [after, f.ledger.clone()] {
        let mut proposer = replica(2, ledger);
        proposer.receive(NOW, f.id(0), wake_up).unwrap();
        let decided = decided_message(first.clone(), certificate(&f, &first, 0));
        proposer.receive(NOW, f.id(0), &decided).unwrap();
        proposer.timer(NOW + SECOND, ReplicaTimer::NextBlock).unwrap();
        assert!(proposer.is_deciding() && proposer.ledger().height() == 1);
    }
}
