//! The wire format of version 2. A failure here means incompatibility with such nodes: see
//! tests/golden/README.md.

use std::collections::VecDeque;
use std::time::Duration;

use data_encoding::HEXLOWER;
use neuroshard_base::crypto::{Domain, PeerId, PeerSignature, VrfProof};
use neuroshard_protocol::consensus::{SignedVote, Vote, VoteStep};
use neuroshard_protocol::replica::{
    ReplicaEffect, ReplicaTimer, decided_message, separated_message,
};
use neuroshard_protocol::{
    Action, Amount, ArithmeticSet, AuditFinding, Block, CertifiedLedger, DisputeId, LearningRate,
    Member, Move, Payload, RulesUpgrade, Testimony, Window,
};

use crate::amendments::{source, training};
use crate::federation::{Federation, GENESIS, compute, hash, rules, snapshot};
use crate::hostile;

const GOLDEN: &str = include_str!("../../../../tests/golden/protocol.txt");

/// Names and bytes in the golden file.
pub fn golden() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let lines = GOLDEN.lines().map(|line| line.split_once(' ').unwrap());
    lines.map(|(name, hex)| (name, HEXLOWER.decode(hex.as_bytes()).unwrap()))
}

/// One payload of each kind, for the next block of a federation.
pub fn payloads(f: &Federation) -> Vec<(&'static str, Payload)> {
    let (round, height) = (f.open(), f.height());
    let (member, other, amount) = (f.id(1), f.id(4), Amount(300));
    let upgrade = RulesUpgrade { version: 2, block: 5000 };
    let span = f.ledger.spans().keys().next().copied().unwrap_or(f.span(2, 0));
    let (result, key) = compute(f.ledger.rules(), span.author, &f.ledger.rounds()[&round].plan, 1);
    let finding = AuditFinding::Differs { round: span.first, result };
    let proof = Some(VrfProof::new(&f.keys[1], b"lot").0);
    let vote = |block| {
        let vote = Vote { height, round: 0, step: VoteStep::Prevote, block };
        SignedVote::new(&f.keys[2], GENESIS, vote)
    };
    let evidence = borsh::to_vec(&(vote(None), vote(Some(hash(1))))).unwrap();
    let mut amendment = training(|it| {
        (it.lr, it.total_batches) = (Some(LearningRate::new(1e-3)), Some(900));
        (it.inner_steps, it.audit_percent) = (Some(3), Some(5));
        it.sources = Some(vec![source(f, 1, 2)]);
    });
    (amendment.economy, amendment.remove) = (Some(*f.ledger.economy()), Some(f.id(3)));
    amendment.stakes = vec![Member { id: member, stake: 7 }];
    amendment.rollback = f.ledger.restore_points().keys().next().copied();
    let dispute = DisputeId { span, challenger: member };
    let play = |action| Payload::Move(Move { dispute, after: hash(2), action });
    vec![
        ("trainer", Payload::Trainer { sequence: 0, is_running: false, replays: ArithmeticSet(5) }),
        ("receipt", f.receipt(3).1),
        ("held", f.held(1).1),
        ("late", Payload::Late { round }),
        ("snapshot", f.snapshot(1, round.max(4) / 4 * 4).1),
        ("tick", Payload::Tick { window: Window::Draw, epoch: f.ledger.epoch(Window::Draw) }),
        ("draw", Payload::Draw { span, proof }),
        ("audited", Payload::Audited(Testimony::new(GENESIS, member, span, finding, key.as_ref()))),
        ("double_vote", Payload::DoubleVote { offender: f.id(2), evidence }),
        ("invite", Payload::Invite { member: other, height }),
        ("leave", Payload::Leave { height }),
        ("join", Payload::Join { height }),
        ("present", Payload::Present { height }),
        ("propose", Payload::Propose { amendment: Box::new(amendment), height }),
        ("upgrade", Payload::Upgrade { upgrade, height }),
        ("transfer", Payload::Transfer { to: other, amount, height }),
        ("stake", Payload::Stake { member, amount, height }),
        ("unstake", Payload::Unstake { member, amount, height }),
        ("set_owner", Payload::SetOwner { member, owner: other, height }),
        ("replace_key", f.replace_key(1, 1, 4).1),
        ("answer", play(Action::Answer(vec![hash(3), hash(4)]))),
        ("select", play(Action::Select(1))),
        ("prove", play(Action::Prove(snapshot(1)))),
        ("verdict", Payload::Verdict { dispute, proof: snapshot(1), is_fraud: true }),
    ]
}

/// Four replicas decide the next block. Returns their messages, the block and its certificate.
fn decide(f: &Federation) -> (Vec<Vec<u8>>, Block, Vec<u8>) {
    let now = Duration::from_secs(1);
    let mut replicas: Vec<_> = (0..4).map(hostile::replica).collect();
    let (mut effects, mut messages) = (VecDeque::new(), Vec::new());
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
            (_, ReplicaEffect::Store { block, certificate }) => {
                return (messages, block, certificate);
            }
            _ => {}
        }
    }
}

/// The text of the golden file, as this program writes it.
fn written() -> String {
    let mut f = Federation::new(&rules(4));
    f.ledger = hostile::replica(0).ledger().clone();
    let mut text = String::new();
    let mut add =
        |name: &str, bytes: Vec<u8>| text += &format!("{name} {}\n", HEXLOWER.encode(&bytes));
    for (name, payload) in payloads(&f) {
        add(&format!("transaction.{name}"), borsh::to_vec(&f.sign((1, payload))).unwrap());
    }
    let (mut messages, block, certificate) = decide(&f);
    messages
        .extend([decided_message(block.clone(), certificate.clone()), separated_message(f.id(2))]);
    messages.sort();
    messages.dedup();
    messages.into_iter().for_each(|message| add("message", message));
    add("block", borsh::to_vec(&block).unwrap());
    let snapshot = f.ledger.to_snapshot();
    add("ledger", borsh::to_vec(&CertifiedLedger { snapshot, block, certificate }).unwrap());
    text
}

#[test]
fn messages_have_the_bytes_of_version_2() {
    let (text, path) = (written(), concat!(env!("CARGO_TARGET_TMPDIR"), "/protocol.txt"));
    if text != GOLDEN {
        std::fs::write(path, text).unwrap();
        panic!("the protocol has changed: diff tests/golden/protocol.txt {path}");
    }
    assert!(golden().any(|(_, bytes)| hostile::ledger(&bytes)));
}

/// The messages of a starting replica, which a decision does not need.
#[test]
fn a_challenge_and_its_forwarded_response_keep_their_bytes() {
    let (f, nonce) = (Federation::new(&rules(4)), [9u8; 32]);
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
