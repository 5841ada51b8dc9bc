//! Compares the wire format with the golden files: see tests/golden/README.md.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use data_encoding::HEXLOWER;
use neuroshard_base::crypto::{Domain, PeerId, PeerSignature, VrfProof};
use neuroshard_protocol::replica::{
    ReplicaEffect, ReplicaTimer, decided_message, separated_message,
};
use neuroshard_protocol::{
    Action, Amendment, Amount, AuditFinding, Block, ByzantineFraction, CertifiedLedger, CodeKind,
    DataChange, DisputeId, LearningRate, MemberChange, Move, Payload, PlaceApplication, Recipient,
    Seat, Testimony, UpdateScale, Window,
};

use crate::federation::{Federation, GENESIS, compute, grant, hash, rules, snapshot};
use crate::hostile;
use crate::ledger::source;

const GOLDEN: &str = include_str!("../../../../tests/golden/protocol.txt");

/// Names and bytes in the golden file.
pub fn entries() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let lines = GOLDEN.lines().map(|line| line.split_once(' ').unwrap());
    lines.map(|(name, hex)| (name, HEXLOWER.decode(hex.as_bytes()).unwrap()))
}

/// An amendment with most of its fields, which is valid for four founders.
fn large_amendment(f: &Federation) -> Amendment {
    let change = MemberChange {
        key: Some(f.id(5)),
        votes: Some(7),
        shares: Some(3),
        is_private: Some(false),
        places: Some(2),
    };
    Amendment {
        join: [4, 6].map(|member| (f.id(member), grant(0, 2))).into(),
        members: [(Seat(1), change)].into(),
        remove: [Seat(2), Seat(3)].into(),
        byzantine_fraction: Some(ByzantineFraction::THIRD),
        volunteer_percent: Some(30),
        model_size: Some(0),
        lr: Some(LearningRate::new(1e-3)),
        total_batches: Some(900),
        inner_steps: Some(3),
        audit_percent: Some(5),
        data: DataChange::Mixture(vec![source(1, 2)]),
        economy: Some(f.ledger.charter().economy),
        rollback: f.ledger.restore_points().keys().next().copied(),
        ..Amendment::default()
    }
}

/// One payload of each kind, for the next block of a federation.
pub fn payloads(f: &Federation) -> Vec<(&'static str, Payload)> {
    let round = f.open();
    let height = f.height();
    let member = f.id(1);
    let span = f.ledger.spans().iter().next().map_or(f.span(2, 0), |(id, _)| *id);
    let (result, key) = compute(span.author, &f.plan(round), 1);
    let testify = |finding| Payload::Audited(Testimony::new(GENESIS, member, span, finding, &key));
    let Payload::Held { receipts, .. } = f.held(1).1 else { unreachable!() };
    let scales = Vec::from_iter(receipts.first().map(|id| (*id, UpdateScale(9))));
    let transfer = |to| Payload::Transfer { to, amount: Amount(300), height };
    let dispute = DisputeId { span, challenger: member };
    let play = |action| Payload::Move(Move { dispute, after: hash(2), action });
    let ticks = f.ledger.clocks().ticks(Window::Draw);
    let admit =
        [(1, (PlaceApplication::new(&f.keys[7], GENESIS, member), CodeKind::Public))].into();
    vec![
        ("trainer", Payload::Trainer { sequence: 0, is_running: false }),
        ("receipt", f.receipt(3).1),
        ("held", Payload::Held { round, receipts, scales }),
        ("late", Payload::Late { round }),
        ("snapshot", f.snapshot(1, round.max(4) / 4 * 4).1),
        ("tick", Payload::Tick { window: Window::Draw, ticks }),
        ("draw", Payload::Draw { span, proof: VrfProof::new(&f.keys[1], b"lot").0 }),
        ("attest", testify(AuditFinding::Correct)),
        ("challenge", testify(AuditFinding::Differs { round: span.first, result })),
        ("double_vote", f.double_vote(1, 2, height).1),
        ("back", f.back(1, &large_amendment(f)).1),
        ("withdraw", f.withdraw(1, &Amendment::reinstatement(Seat(2))).1),
        ("answer", play(Action::Answer(vec![hash(3), hash(4)]))),
        ("select", play(Action::Select(1))),
        ("prove", play(Action::Prove(snapshot(1)))),
        ("concede", play(Action::Concede)),
        ("verdict", Payload::Verdict { dispute, proof: snapshot(1), is_fraud: true }),
        ("host", Payload::Host { round, admit, dismiss: [Seat(4)].into() }),
        ("transfer", transfer(Recipient::Account(f.id(4)))),
        ("pay_member", transfer(Recipient::Member(Seat(2)))),
        ("set_owner", Payload::SetOwner { seat: Seat(1), owner: f.id(4), height }),
    ]
}

/// How four replicas have decided a block.
struct Decision {
    messages: Vec<Vec<u8>>,
    /// The entries of all their consensus logs.
    log: BTreeSet<Vec<u8>>,
    block: Block,
    certificate: Vec<u8>,
}

fn decide(f: &Federation) -> Decision {
    let now = Duration::from_secs(1);
    let mut replicas: Vec<_> = (0..4).map(hostile::replica).collect();
    let mut effects = VecDeque::new();
    let mut messages = Vec::new();
    let mut log = BTreeSet::new();
    replicas[0].set_challenge(hash(5));
    for (member, replica) in replicas.iter_mut().enumerate() {
        let announced = replica.timer(now, ReplicaTimer::Announce).unwrap();
        effects.extend(announced.into_iter().map(|effect| (member, effect)));
    }
    effects.extend(
        replicas[1].submit(now, f.sign(f.held(1))).unwrap().into_iter().map(|effect| (1, effect)),
    );
    loop {
        match effects.pop_front().expect("they decide without a timeout") {
            (from, ReplicaEffect::Broadcast(message)) => {
                for to in (0..4).filter(|to| *to != from) {
                    let responses = replicas[to].receive(now, f.id(from), &message).unwrap();
                    effects.extend(responses.into_iter().map(|effect| (to, effect)));
                }
                messages.push(message);
            }
            (_, ReplicaEffect::AppendLog(entry)) => _ = log.insert(entry),
            (_, ReplicaEffect::Store { block, certificate }) => {
                return Decision { messages, log, block, certificate };
            }
            _ => {}
        }
    }
}

fn before_decision() -> Federation {
    let mut f = Federation::new(&rules(4));
    f.ledger = hostile::replica(0).ledger().clone();
    f
}

/// The text of the golden file, as this program writes it.
fn written() -> String {
    let f = before_decision();
    let mut text = String::new();
    let mut add =
        |name: &str, bytes: Vec<u8>| text += &format!("{name} {}\n", HEXLOWER.encode(&bytes));
    for (name, payload) in payloads(&f) {
        add(&format!("transaction.{name}"), borsh::to_vec(&f.sign((1, payload))).unwrap());
    }
    let Decision { mut messages, block, certificate, .. } = decide(&f);
    messages
        .extend([decided_message(block.clone(), certificate.clone()), separated_message(f.id(2))]);
    messages.sort();
    messages.dedup();
    for message in messages {
        add("message", message);
    }
    add("block", borsh::to_vec(&block).unwrap());
    let snapshot = f.ledger.to_snapshot();
    add("ledger", borsh::to_vec(&CertifiedLedger { snapshot, block, certificate }).unwrap());
    text
}

#[test]
fn messages_keep_their_encoding() {
    let text = written();
    let path = concat!(env!("CARGO_TARGET_TMPDIR"), "/protocol.txt");
    if text != GOLDEN {
        std::fs::write(path, text).unwrap();
        panic!("the protocol has changed: diff tests/golden/protocol.txt {path}");
    }
    assert!(entries().any(|(_, bytes)| hostile::ledger(&bytes)));
}

/// A node that restarts in the middle of a height replays this log.
#[test]
fn the_consensus_log_keeps_its_encoding() {
    let log = decide(&before_decision()).log;
    let text = String::from_iter(log.iter().map(|entry| HEXLOWER.encode(entry) + "\n"));
    let path = concat!(env!("CARGO_TARGET_TMPDIR"), "/consensus-log.txt");
    if text != include_str!("../../../../tests/golden/consensus-log.txt") {
        std::fs::write(path, text).unwrap();
        panic!("the log has changed: diff tests/golden/consensus-log.txt {path}");
    }
}

/// The messages of a starting replica, which a decision does not need.
#[test]
fn a_challenge_and_its_forwarded_response_keep_their_bytes() {
    let f = Federation::new(&rules(4));
    let nonce = [9u8; 32];
    let challenge = borsh::to_vec(&(6u8, f.id(1), nonce)).unwrap();
    let effects = hostile::replica(0).receive(Default::default(), f.id(2), &challenge).unwrap();
    let [ReplicaEffect::Forward { message: sent, .. }] = &effects[..] else {
        panic!("{effects:?}")
    };
    let (forward, to, inner): (u8, PeerId, Vec<u8>) = borsh::from_slice(sent).unwrap();
    let (kind, height, signature): (u8, u64, PeerSignature) = borsh::from_slice(&inner).unwrap();
    assert_eq!((forward, to, kind, signature.signer), (5, f.id(1), 7, f.id(0)));
    let signed = borsh::to_vec(&(f.ledger.rules().federation, nonce, height)).unwrap();
    assert!(signature.verify(Domain::Height, &signed));
}
