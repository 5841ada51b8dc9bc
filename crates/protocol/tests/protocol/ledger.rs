//! Ledger invariants under arbitrary statements.

use neuroshard_protocol::{
    Action as MoveAction, Amount, ArithmeticSet, ByzantineFraction, Ledger, Move, Payload, Quorum,
    Rules, SpanPhase, Window,
};
use proptest::prelude::*;

use crate::federation::{ALL, Federation, Statement, check_supply, hash, replay, rules, snapshot};
use crate::sweep::cases;

/// The signer, the kind of statement, and a number that selects its arguments.
type Action = (usize, u8, usize);

fn blocks(count: std::ops::Range<usize>) -> impl Strategy<Value = Vec<Vec<Action>>> {
    let actions = proptest::collection::vec((0..7usize, 0..23u8, 0..60usize), 0..14);
    proptest::collection::vec(actions, count)
}

/// Mostly sensible statements, because nonsense alone never gets far.
fn statement(f: &Federation, (member, what, number): Action) -> Option<Statement> {
    let (height, own, other) = (f.height(), f.id(member), f.id(number % 9));
    let amount = Amount([1, 700, u64::MAX][number % 3]);
    let window = Window::ALL[number % 2];
    let spans = f.ledger.spans();
    let mut drawn = spans.iter().filter(|(_, span)| !span.draws.is_empty());
    let payload = match what {
        0 => f.receipt_with(member, |receipt| receipt.outer_state = hash(number as u64 % 2)).1,
        1 => f.receipt_with(member, |receipt| receipt.span_start = receipt.round).1,
        2 => f.receipt_with(member, |receipt| receipt.requested_batches = number as u16).1,
        3 | 4 => f.held(member).1,
        5 => f.late(member).1,
        6 => Payload::Snapshot { round: f.open(), blob: snapshot(1), states: vec![hash(1)] },
        7 => Payload::Tick { window, epoch: f.ledger.epoch(window) },
        8 => {
            let sequence = f.ledger.members().get(&own)?.trainer.sequence;
            let replays = ArithmeticSet(number as u32 / 2 % 4);
            Payload::Trainer { sequence, is_running: number % 2 == 0, replays }
        }
        9 | 10 => Payload::Draw { span: *spans.keys().rev().nth(number % 12)?, proof: None },
        11 | 12 => Payload::Audited(replay(
            &f.ledger,
            own,
            *drawn.nth(number % 2)?.0,
            number as u8 / 2 % 3,
        )?),
        13 => Payload::Invite { member: f.id(4 + number % 2), height },
        14 if number < 6 => Payload::Leave { height },
        14 => Payload::Join { height },
        15 => Payload::Stake { member: own, amount, height },
        16 => Payload::Unstake { member: own, amount, height },
        17 if number < 9 => Payload::SetOwner { member: own, owner: other, height },
        18 if number < 18 => f.replace_key(member, member, number % 9).1,
        19 => f.next_move(&f.ledger.disputes().nth(number % 2)?.id)?.1,
        20 | 21 => {
            let record = f.ledger.disputes().nth(number % 2)?;
            let (dispute, after) = (record.id, record.hash);
            let action = match number / 2 % 3 {
                0 => MoveAction::Answer(vec![hash(1); number % 5]),
                1 => MoveAction::Select(number as u32 % 5),
                _ => MoveAction::Prove(snapshot(1)),
            };
            match record.proof {
                Some(proof) => Payload::Verdict { dispute, proof, is_fraud: what == 20 },
                None => Payload::Move(Move { dispute, after, action }),
            }
        }
        _ => Payload::Transfer { to: other, amount, height },
    };
    Some((member, payload))
}

/// What honest members state next, if every update is available and their timers have elapsed.
fn honest(f: &Federation, members: &[usize]) -> Vec<Statement> {
    let is_ready = |m: &usize| f.ledger.is_ready(&f.id(*m));
    let mut all = Vec::new();
    for &m in members {
        all.extend([f.receipt(m), f.held(m), f.snapshot(m, f.open() / 4 * 4)]);
        all.extend(members.iter().all(is_ready).then(|| f.late(m)));
        all.push((m, Payload::Tick { window: Window::Draw, epoch: f.ledger.epoch(Window::Draw) }));
        for id in f.ledger.disputes().map(|dispute| &dispute.id) {
            all.extend(
                f.next_move(id).filter(|(mover, _)| *mover == m).or_else(|| f.verdict(m, id)),
            );
        }
    }
    all
}

/// What must hold after every block.
fn check_invariants(before: &Ledger, after: &Ledger) {
    check_supply(after);
    assert!(after.members().len() <= after.rules().max_members as usize && after.all_stake() > 0);
    for (number, record) in after.rounds() {
        assert_eq!(record.closed.is_some(), *number < after.open_round());
        assert!(before.closed(*number).is_none_or(|old| Some(old) == record.closed.as_ref()));
    }
    for dispute in after.disputes() {
        assert_eq!(after.transcript(&dispute.id).unwrap().hash(), dispute.hash);
    }
    for (id, span) in after.spans() {
        assert!(span.disputes.keys().all(|seat| span.draws.contains_key(seat)));
        let range = after.replay_range(id.first, span.end);
        assert!(range.clone().all(|n| after.closed(n).is_some()), "{id:?} cannot be replayed");
        assert!(
            (id.first..span.end).all(|n| after
                .closed(n)
                .unwrap()
                .update_from(&id.author)
                .is_some())
        );
        assert!(after.seated(span.seat).is_some());
        assert!(span.phase != SpanPhase::Running || span.end == after.open_round());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(5000, 32) as u32))]

    #[test]
    fn any_statements_leave_a_sound_ledger(blocks in blocks(1..25), fraction in 0..3u16) {
        let byzantine_fraction = Some(ByzantineFraction(500 * fraction));
        let mut f = Federation::new(&Rules { is_open: true, byzantine_fraction, ..rules(4) });
        f.variants[3] = 1;
        f.train_to(24, &ALL);
        f.pass(Window::Draw);
        f.train_to(27, &ALL);
        for (number, actions) in blocks.into_iter().enumerate() {
            let mut all: Vec<_> = actions.into_iter().filter_map(|it| statement(&f, it)).collect();
            all.extend(honest(&f, if number % 3 > 0 { &ALL[..3] } else { &[] }));
            let pool: Vec<_> = all.into_iter().map(|statement| f.sign(statement)).collect();
            let block = f.ledger.next_block(&pool);
            let restored = Ledger::from_snapshot(&f.ledger.to_snapshot(), block.ledger).unwrap();
            prop_assert_eq!(&restored, &f.ledger);
            f.ledger = restored.apply(&block).unwrap().0;
            check_invariants(&restored, &f.ledger);
        }
    }

    #[test]
    fn less_than_a_third_can_neither_stop_nor_harm_honest_members(
        members in 4..8usize,
        attacks in blocks(60..61),
    ) {
        let attackers = (members - 1) / 3;
        let others: Vec<_> = (attackers..members).collect();
        let mut f = Federation::new(&Rules { invited_stake: None, ..rules(members) });
        f.variants[0] = 1;
        for attacks in attacks {
            let attacks = attacks.into_iter().map(|(m, what, n)| (m % attackers, what, n));
            let mut all: Vec<_> = attacks.filter_map(|attack| statement(&f, attack)).collect();
            all.extend(honest(&f, &others));
            let before = f.ledger.clone();
            f.offer(all);
            check_invariants(&before, &f.ledger);
        }
        prop_assert!(f.open() >= 20, "only {}", f.open());
        for member in others {
            let funds = f.ledger.member_funds(&f.id(member)).unwrap();
            prop_assert!(funds.earned() >= 1000 * f.open(), "{funds:?} by {}", f.open());
            prop_assert!(f.convictions().iter().all(|(convicted, _)| *convicted != member));
        }
    }

    #[test]
    fn two_quorums_share_an_honest_member(
        stakes in proptest::collection::vec(0..1u64 << 58, 1..9),
        sides in proptest::collection::vec((any::<bool>(), any::<bool>()), 9),
    ) {
        let all: u64 = stakes.iter().sum();
        let sum = |take: fn(&(bool, bool)) -> bool| -> u64 {
            stakes.iter().zip(&sides).filter(|(_, side)| take(side)).map(|(stake, _)| stake).sum()
        };
        let (a, b, both) = (sum(|s| s.0), sum(|s| s.1), sum(|s| s.0 && s.1));
        if Quorum::TwoThirds.is_reached(a, all) && Quorum::TwoThirds.is_reached(b, all) {
            prop_assert!(Quorum::TwoThirds.includes_honest(both, all));
        }
        if Quorum::Majority.is_reached(a, all) && Quorum::Majority.is_reached(b, all) {
            prop_assert!(both > 0);
        }
    }
}
