//! Mutated receipts, messages and ledgers: none is accepted, and none stops a replica.

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::SigningKey;
use neuroshard_base::rng::{Address, Purpose};
use neuroshard_protocol::consensus::vote_of;
use neuroshard_protocol::{Block, CertifiedLedger, Payload, Transaction, Window};

use crate::federation::{ALL, Federation, rules};
use crate::ledger::audited;
use crate::sweep::{cases, seed};
use crate::{golden, hostile};

/// Bytes are changed, deleted, repeated or appended, one to four times.
pub fn mutate(bytes: &mut Vec<u8>, mut choose: impl FnMut(usize) -> usize) {
    for _ in 0..=choose(4) {
        let length = bytes.len();
        let place = choose(bytes.len() + 1);
        match choose(6) {
            0 => bytes.truncate(place),
            1 => bytes.insert(place, choose(256) as u8),
            2 if place < length => drop(bytes.remove(place)),
            3 => bytes.extend_from_within(place..length.min(place + choose(40))),
            // For example, a length prefix.
            4 if place < length => bytes[place] = [0, 1, 127, 128, 255][choose(5)],
            _ if place < length => bytes[place] ^= 1 << choose(8),
            _ => {}
        }
    }
}

/// Returns a function that draws a random index below its argument.
fn chooser() -> impl FnMut(usize) -> usize {
    let mut random = Address { seed: seed(), purpose: Purpose::Test, step: 0, index: 0 };
    move |among| {
        random.index += 1;
        random.below(among.max(1) as u64) as usize
    }
}

#[test]
fn a_mutated_receipt_is_rejected() {
    let f = Federation::new(&rules(4));
    let receipts: Vec<_> = (0..4).map(|member| f.sign(f.receipt(member))).collect();
    let federation = rules(4).federation;
    let mut choose = chooser();
    let mut whole = 0;
    let mut decoded = 0;
    for _ in 0..cases(10_000_000, 20_000) {
        let receipt = &receipts[choose(receipts.len())];
        let mut bytes = borsh::to_vec(receipt).unwrap();
        mutate(&mut bytes, &mut choose);
        let Ok(changed) = borsh::from_slice::<Transaction>(&bytes) else { continue };
        decoded += 1;
        if changed.verify(federation) {
            // The changes have cancelled each other.
            assert_eq!(changed.id(), receipt.id());
            assert_eq!(f.ledger.check(&changed), Ok(()));
            whole += 1;
        }
    }
    println!("{decoded} were decoded, and {whole} were unchanged");
    // Nobody can sign for another member.
    let forged = Transaction::new(
        &SigningKey::from_secret(&[99; 32]),
        federation,
        receipts[0].payload.clone(),
    );
    assert!(matches!(forged.payload, Payload::Receipt(_)) && f.ledger.check(&forged).is_err());
}

#[test]
fn no_mutated_move_or_verdict_is_accepted() {
    let mut f = Federation::with_draws(&audited(4), &[(0, 3, 0)]);
    f.variants[3] = 1;
    f.train_to(2, &ALL);
    f.block([f.draw(0, f.span(3, 0))]);
    let id = f.challenge(0, f.span(3, 0), 0);
    let mut game = Vec::new();
    for verdict in [0, 1].into_iter().cycle() {
        let Some(next) = f.next_move(&id).or_else(|| f.verdict(verdict, &id)) else { break };
        game.push((f.ledger.clone(), f.sign(next.clone())));
        f.block([next]);
    }
    let mut choose = chooser();
    let mut decoded = 0;
    for _ in 0..cases(1_000_000, 5000) {
        let (ledger, whole) = &game[choose(game.len())];
        let mut bytes = borsh::to_vec(whole).unwrap();
        mutate(&mut bytes, &mut choose);
        let Ok(changed) = borsh::from_slice::<Transaction>(&bytes) else { continue };
        decoded += 1;
        assert_eq!(ledger.check(&changed).is_ok(), changed == *whole, "{changed:?}");
        // A party can sign any move, and those that are legal must leave a sound game.
        if matches!(changed.payload, Payload::Move(_)) && ledger.check_content(&changed).is_ok() {
            f.ledger = ledger.clone();
            f.ledger.apply_unsigned(ledger.last_block(), [(changed.member(), &changed.payload)]);
            match f.ledger.spans().dispute(&id) {
                Some(game) => assert_eq!(f.ledger.transcript(&id).unwrap().hash(), game.hash),
                None => assert_eq!(f.convictions().len(), 1, "only a concession ends it"),
            }
        }
    }
    assert!(decoded > 0);
}

/// Mutated golden messages.
fn mutants(count: usize) -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let whole: Vec<_> = golden::entries().collect();
    let mut choose = chooser();
    (0..count).map(move |_| {
        let (name, mut bytes) = whole[choose(whole.len())].clone();
        mutate(&mut bytes, &mut choose);
        (name, bytes)
    })
}

/// Otherwise one statement would have two IDs. No signature is verified, so many cases are cheap.
#[test]
fn every_decodable_value_has_one_encoding() {
    fn check<T: BorshSerialize + BorshDeserialize>(bytes: &[u8]) -> bool {
        let Ok(value) = borsh::from_slice::<T>(bytes) else { return false };
        assert_eq!(borsh::to_vec(&value).unwrap(), bytes);
        true
    }
    let is_read = |(name, bytes): &(&str, Vec<u8>)| match name.split('.').next().unwrap() {
        "transaction" => check::<Transaction>(bytes),
        "block" => check::<Block>(bytes),
        "ledger" => check::<CertifiedLedger>(bytes),
        // Skip the message's kind, height and length.
        _ => bytes.get(13..).and_then(vote_of).is_some(),
    };
    let read = mutants(cases(100_000_000, 100_000)).filter(is_read).count();
    println!("{read} were decoded");
    assert!(read > 0);
}

/// cargo-fuzz runs the same checks guided by coverage: see tests/fuzz/README.md.
#[test]
fn mutated_messages_and_ledgers_are_refused() {
    let mut replica = hostile::replica(0);
    for (case, (name, bytes)) in mutants(cases(1_000_000, 5000)).enumerate() {
        if case % 1000 == 0 {
            // Some messages are unmodified, and decide the block that all others refer to.
            replica = hostile::replica(0);
        }
        hostile::message(&mut replica, &bytes);
        if let Some(signed) = hostile::signed(&bytes) {
            hostile::message(&mut replica, &signed);
        }
        if hostile::ledger(&bytes) {
            assert!(golden::entries().any(|whole| whole == (name, bytes.clone())));
        }
    }
}

#[test]
fn golden_proposal_and_votes_of_the_byzantine_member_can_be_signed_again() {
    let signed =
        golden::entries().filter(|(_, bytes)| hostile::signed(bytes).as_ref() == Some(bytes));
    assert_eq!(signed.count(), 3);
}

/// A member can sign anything, so these pass the check of the signature.
#[test]
fn no_signed_transaction_breaks_the_ledger() {
    let mut rich = Federation::new(&rules(4));
    rich.train_to(24, &ALL);
    rich.pass(Window::Draw);
    rich.train_to(27, &ALL);
    rich.each(&[0, 1, 2], Federation::receipt);
    let first = rich.ledger.clone();
    let mut choose = chooser();
    let mut accepted = 0;
    let mut whole = golden::payloads(&rich);
    for _ in 0..cases(1_000_000, 5000) {
        let mut bytes = borsh::to_vec(&whole[choose(whole.len())].1).unwrap();
        mutate(&mut bytes, &mut choose);
        let Ok(payload) = borsh::from_slice(&bytes) else { continue };
        let statement = (choose(5), payload);
        if rich.examine(&statement).is_err() {
            continue;
        }
        // This checks the supply.
        rich.block([statement]);
        accepted += 1;
        if accepted % 50 == 0 {
            rich.ledger = first.clone();
        }
        whole = golden::payloads(&rich);
    }
    println!("{accepted} were accepted");
    assert!(accepted > 0);
}
