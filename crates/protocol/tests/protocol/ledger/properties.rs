//! What holds after any transactions in any state.

use std::collections::BTreeSet;
use std::ops::Range;

use neuroshard_protocol::{
    Action, Amendment, ByzantineFraction, DataChange, Ledger, Payload, Rules, Seat, SnapshotRef,
    SpanPhase, StorageBounds, UpdateScale, Window,
};
use proptest::prelude::*;

use super::{SIX, amendment, audited, drawn, growing, growth, rollback, source, steps, with_f};
use crate::federation::{
    ALL, Federation, Statement, check_supply, compute, grant, hash, replay, snapshot,
};
use crate::random::Random;
use crate::sweep::cases;

/// The signer, the kind of statement, and a number that selects its arguments.
type Choice = (usize, u8, usize);

const SIGNERS: usize = 6;
const KINDS: u8 = 25;
const NUMBERS: usize = 240;

fn blocks(count: Range<usize>) -> impl Strategy<Value = Vec<Vec<Choice>>> {
    let choices = proptest::collection::vec((0..SIGNERS, 0..KINDS, 0..NUMBERS), 0..14);
    proptest::collection::vec(choices, count)
}

fn any_amendment(f: &Federation, number: usize) -> Amendment {
    let argument = number / 12;
    let seat = Seat(argument as u32 % 5);
    let mut amendment = Amendment::default();
    match number % 12 {
        0 => return f.ledger.invitation(f.id(4 + argument % 2), grant(argument as u32 / 2 % 2, 1)),
        1 => return Amendment::removal(seat),
        2 => return Amendment::reinstatement(seat),
        3 => return rollback(f.restore_points().get(argument % 3).copied().unwrap_or(0)),
        4 => return growth(f.ledger.charter().model_size + 1),
        5 => amendment.members.entry(seat).or_default().key = Some(f.id(argument % SIGNERS)),
        6 => amendment.members.entry(seat).or_default().votes = Some(argument as u32 % 3),
        7 => amendment.members.entry(seat).or_default().shares = Some(argument as u16 % 3),
        8 => amendment.members.entry(seat).or_default().is_private = Some(argument < 10),
        9 => amendment.total_batches = Some([1, 1 << 30, u64::MAX][argument % 3]),
        10 => amendment.audit_percent = Some([0, 50, 100][argument % 3]),
        _ => amendment.byzantine_fraction = Some(ByzantineFraction(argument as u16 % 3 * 500)),
    }
    amendment
}

/// A statement about an audit or a dispute.
fn any_audit(f: &Federation, member: usize, kind: u8, number: usize) -> Option<Payload> {
    let spans = f.ledger.spans();
    let seat = f.ledger.members().by_key(&f.id(member))?.seat;
    let game = spans.disputes().nth(number % 2);
    Some(match kind {
        0 | 1 => spans.iter().rev().take(6).find_map(|(id, _)| f.lottery_draw(member, *id))?.1,
        2 | 3 => {
            let span = *spans.replayed_by(seat).next()?.0;
            Payload::Audited(replay(&f.ledger, f.id(member), span, number as u8 % 3)?)
        }
        4 => f.next_move(&game?.id)?.1,
        5 => {
            let action = match number / 2 % 4 {
                0 => Action::Answer(vec![hash(1); number % 5]),
                1 => Action::Select(number as u32 % 5),
                2 => Action::Prove(snapshot(1)),
                _ => Action::Concede,
            };
            f.any_move(member, &game?.id, action).1
        }
        _ => Payload::Verdict { dispute: game?.id, proof: game?.proof?, is_fraud: number < 120 },
    })
}

fn late_receipt(f: &Federation, member: usize) -> Option<Payload> {
    let previous = f.ledger.rounds().closed(f.open().checked_sub(1)?)?;
    let outer_state = previous.outer_state()?;
    let (_, payload) = f.receipt_with(member, |receipt| {
        receipt.round = previous.plan.round;
        receipt.span_start = receipt.round;
        receipt.outer_state = outer_state;
        receipt.result = compute(f.id(member), &previous.plan, f.variants[member]).0;
    });
    Some(payload)
}

/// Mostly plausible statements, because purely random ones are almost always refused.
fn any_statement(f: &Federation, (member, kind, number): Choice) -> Option<Statement> {
    let window = Window::ALL[number % 2];
    let amount = [1, 700, u64::MAX][number % 3];
    let seat = number as u32 % 5;
    let payload = match kind {
        0 => f.receipt_with(member, |receipt| receipt.outer_state = hash(number as u64 % 2)).1,
        1 => f.receipt_with(member, |receipt| receipt.span_start = receipt.round).1,
        2 => f.receipt_with(member, |receipt| receipt.batches = number as u16 % 3).1,
        3 => f.held(member).1,
        4 => {
            let (_, update) = f.ledger.pending().iter().nth(number % 4)?;
            let scales = vec![(update.id, UpdateScale(number as u8))];
            Payload::Held { round: f.open(), receipts: vec![update.id], scales }
        }
        5 => f.late(member).1,
        6 => {
            let snapshot = SnapshotRef { blob: snapshot(1), state: hash(1) };
            Payload::Snapshot { round: f.open(), snapshot }
        }
        7 => Payload::Tick { window, ticks: f.ledger.clocks().ticks(window) },
        8 if f.is_member(member) => f.announce(member, number % 2 == 0).1,
        9 if number < 30 => f.double_vote(member, member, f.height() + 1 - number as u64 % 3).1,
        9 => f.withdraw(member, &f.ledger.proposals().iter().next()?.amendment).1,
        10 | 11 => f.back(member, &any_amendment(f, number)).1,
        12 => f.transfer(member, f.id(number % 7), amount).1,
        13 => f.pay_member(member, seat, amount).1,
        14 => f.set_owner(member, seat, f.id(number % 7)).1,
        15 => f.host(member, &[(number as u16 % 2, 4 + number / 2 % 2)], &[]).1,
        16 => Payload::Host { round: f.open(), admit: [].into(), dismiss: [Seat(3 + seat)].into() },
        17 => late_receipt(f, member)?,
        _ => any_audit(f, member, kind.checked_sub(18)?, number)?,
    };
    Some((member, payload))
}

/// What honest members state next, if every update is available and their timers have elapsed.
fn honest(f: &Federation, members: &[usize]) -> Vec<Statement> {
    let ready = f.ledger.pending().heaviest_group(f.ledger.members());
    let is_done = |m: &usize| {
        f.ledger.missing().iter().all(|(missing, _)| missing.key != f.id(*m)) && !ready.is_empty()
    };
    let mut all = Vec::new();
    for &m in members {
        all.extend([f.receipt(m), f.held(m), f.snapshot(m, f.open() / 4 * 4)]);
        all.extend(members.iter().all(is_done).then(|| f.late(m)));
        for window in Window::ALL {
            all.push((m, Payload::Tick { window, ticks: f.ledger.clocks().ticks(window) }));
        }
        for game in f.ledger.spans().disputes() {
            all.extend(f.next_move(&game.id).filter(|(mover, _)| *mover == m));
            all.extend(f.verdict(m, &game.id));
        }
    }
    all
}

/// What must hold after every block.
fn check_invariants(before: &Ledger, after: &Ledger) {
    check_supply(after);
    let rounds = after.rounds();
    assert!(after.members().len() <= after.rules().max_members as usize);
    assert!(after.members().total_votes() > 0);
    for (number, record) in rounds.iter() {
        assert_eq!(record.closed.is_some() || record.is_cancelled, number < after.open_round());
        assert!(
            before.rounds().closed(number).is_none_or(|old| Some(old) == rounds.closed(number))
        );
    }
    if before.charter().number == after.charter().number {
        let grants = |ledger: &Ledger| {
            Vec::from_iter(ledger.members().invited().filter(|it| !it.is_removed()).copied())
        };
        assert_eq!(grants(before), grants(after), "only an amendment changes a grant");
    }
    for dispute in after.spans().disputes() {
        assert_eq!(after.transcript(&dispute.id).unwrap().hash(), dispute.hash);
    }
    for (id, span) in after.spans().iter() {
        let mut needed = rounds.replay_range(id.first, span.end);
        assert!(needed.all(|n| rounds.closed(n).is_some()), "{id:?} cannot be replayed");
        let is_late = rounds.counted(&id.author, id.first).unwrap().0 > id.first;
        assert!(rounds.claimed_rounds(id, span.end - 1 - u64::from(is_late)).is_some());
        assert!(span.phase != SpanPhase::Running || span.end == after.open_round());
        for seat in span.open_draws().chain([span.seat]) {
            assert!(after.members().get(seat).is_some() && !after.convictions().is_suspended(seat));
        }
        let funds = after.member_funds(span.seat).unwrap_or_default();
        assert!(funds.deposit >= funds.unsettled, "unsettled pay has left a deposit");
    }
    assert!(after.proposals().iter().all(|it| after.charter_after(&it.amendment).is_ok()));
    // An idle chain has no further block that could finish this one's work.
    assert_eq!(after.clone().apply_unsigned(hash(0), []), []);
}

/// Applies the blocks that an honest proposer builds from arbitrary and from honest statements.
/// Returns the kinds of the transactions in them.
fn run(blocks: Vec<Vec<Choice>>, fraction: u16) -> BTreeSet<u8> {
    let rules = Rules { data: Some(source(1, 1)), ..growing(with_f(fraction, audited(4))) };
    let mut f = Federation::new(&rules);
    if ByzantineFraction(fraction) == ByzantineFraction::THIRD {
        f.amend(&f.change(0, |it| it.places = Some(2)));
    }
    f.run_to(8);
    f.variants[3] = 1;
    f.train_to(13, &ALL);
    for auditor in [0, 3] {
        f.draw_any(auditor);
    }
    let mut kinds = BTreeSet::new();
    for (number, choices) in blocks.into_iter().enumerate() {
        let mut all = Vec::from_iter(choices.iter().filter_map(|it| any_statement(&f, *it)));
        // Too few of the arbitrary backings would meet.
        if let Some(proposal) = f.ledger.proposals().iter().next().filter(|_| number % 4 == 3) {
            all.extend(f.validators().into_iter().map(|m| f.back(m, &proposal.amendment)));
        }
        all.extend(honest(&f, if number % 3 > 0 { &ALL[..3] } else { &[] }));
        all.retain(|statement| f.examine(statement).is_ok());
        let mempool = Vec::from_iter(all.into_iter().map(|statement| f.sign(statement)));
        let block = f.ledger.next_block(&mempool);
        kinds.extend(block.transactions.iter().map(|it| borsh::to_vec(&it.payload).unwrap()[0]));

        let mut bytes = f.ledger.to_snapshot();
        let restored = Ledger::from_snapshot(&bytes, block.ledger).unwrap();
        assert_eq!(restored, f.ledger);
        let members = restored.members().len() as u64;
        let bounds = StorageBounds::worst(restored.rules(), restored.charter(), members);
        assert!(bytes.len() as u64 <= bounds.ledger_bytes);
        let place = Random::new(u64::from(block.ledger.0[0])).below(bytes.len() as u64) as usize;
        bytes[place] ^= 1;
        assert!(Ledger::from_snapshot(&bytes, block.ledger).is_err(), "byte {place}");

        f.ledger = restored.apply(&block).unwrap().0;
        check_invariants(&restored, &f.ledger);
    }
    kinds
}

/// Otherwise the property below would say nothing about some kind.
#[test]
fn arbitrary_blocks_contain_every_kind_of_transaction() {
    let mut random = Random::new(0);
    let mut below = |limit: usize| random.below(limit as u64) as usize;
    let mut kinds = BTreeSet::new();
    for _ in 0..6 {
        let mut choice = |_| (below(SIGNERS), below(KINDS.into()) as u8, below(NUMBERS));
        kinds.extend(run((0..24).map(|_| (0..10).map(&mut choice).collect()).collect(), 1000));
    }
    assert_eq!(kinds, BTreeSet::from_iter(0..15));
    let beyond = [15].into_iter().chain([0; 200]).collect::<Vec<u8>>();
    let unknown = <Payload as borsh::BorshDeserialize>::deserialize(&mut &beyond[..]);
    assert!(unknown.is_err(), "there is a new kind");
}

#[test]
fn the_root_covers_every_part_of_a_snapshot() {
    let (mut f, span) = drawn(1, &[0, 1]);
    let id = f.challenge(0, span, 0);
    f.block(f.next_move(&id));
    f.equivocate(4);
    f.amend(&amendment(|it| it.data = DataChange::Mixture(vec![source(1, 1)])));
    f.each(&SIX[..2], |f, m| f.back(m, &steps(3)));
    let tick = Payload::Tick { window: Window::Audit, ticks: 0 };
    f.block([f.receipt(0), f.late(0), (0, tick), f.pay_member(0, 1, 5)]);
    f.block([f.held(1)]);
    let root = f.ledger.root();
    let snapshot = f.ledger.to_snapshot();
    assert_eq!(Ledger::from_snapshot(&snapshot, root).as_ref(), Ok(&f.ledger));
    assert!(Ledger::from_snapshot(&snapshot, hash(1)).is_err());
    for place in (0..snapshot.len()).step_by(3) {
        assert!(Ledger::from_snapshot(&snapshot[..place], root).is_err());
        let mut damaged = snapshot.clone();
        damaged[place] ^= 1;
        assert!(Ledger::from_snapshot(&damaged, root).is_err(), "byte {place}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(5000, 32) as u32))]

    #[test]
    fn arbitrary_statements_preserve_the_invariants(blocks in blocks(1..25), fraction in 0..3u16) {
        run(blocks, 500 * fraction);
    }

    #[test]
    fn less_than_a_third_can_neither_stop_nor_harm_honest_members(
        members in 4..8usize,
        attacks in blocks(60..61),
    ) {
        let cheaters = (members - 1) / 3;
        let others = Vec::from_iter(cheaters..members);
        let mut f = Federation::new(&audited(members));
        f.variants[0] = 1;
        for attacks in attacks {
            let attacks = attacks.into_iter().map(|(m, kind, n)| (m % cheaters, kind, n));
            let mut all = Vec::from_iter(attacks.filter_map(|attack| any_statement(&f, attack)));
            all.extend(honest(&f, &others));
            let before = f.clone();
            f.offer(all);
            check_invariants(&before.ledger, &f.ledger);
            prop_assert!(others.iter().all(|m| f.total(*m) >= before.total(*m)));
        }
        prop_assert!(f.open() >= 15, "only {}", f.open());
        prop_assert_eq!(f.ledger.charter().number, 0);
        prop_assert!(f.convictions().iter().all(|(convicted, _)| *convicted < cheaters));
    }
}
