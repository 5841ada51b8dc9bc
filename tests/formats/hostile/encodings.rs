//! This program must write the files in tests/golden/formats: see tests/golden/README.md.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;

use borsh::BorshSerialize;
use neuroshard::job::{ChainError, verify_chain};
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::history::{History, Locator, ReplayInputs};
use neuroshard_node::{
    AdmissionProgress, AdmissionRefusal, ChainFile, NodeRequest, SignedContact, VolunteerOffer,
    Welcome,
};
use neuroshard_protocol::{Amendment, Amount, BlobRef, Grant, Validator};

use super::formats::federation::{GENESIS, SETUP};
use super::formats::{GOLDEN, volunteers, write_examples};

fn golden(path: &str) -> Vec<u8> {
    fs::read(Path::new(GOLDEN).join(path)).unwrap()
}

fn encode_messages(messages: &[impl BorshSerialize]) -> Vec<u8> {
    messages.iter().flat_map(|it| borsh::to_vec(&borsh::to_vec(it).unwrap()).unwrap()).collect()
}

/// A round trip would not notice that two variants or fields were swapped.
#[test]
fn request_and_response_encodings_are_stable() {
    use AdmissionProgress::{Joining, Member, Waiting};
    use AdmissionRefusal::*;

    let contacts: Vec<SignedContact> = borsh::from_slice(&golden("node/contacts")).unwrap();
    let invitation = Hash([1; 32]);
    let requests = [
        NodeRequest::Ledger,
        NodeRequest::Contacts,
        NodeRequest::Welcome { invitation },
        NodeRequest::Join { invitation, contact: contacts[0].clone() },
        NodeRequest::MembershipEnded { height: 2 },
    ];
    assert_eq!(encode_messages(&requests), golden("node/requests"));

    let validators = vec![Validator { id: PeerId([1; 32]), votes: 2 }];
    let genesis = "[federation]".into();
    let grant = Grant { votes: 5, shares: 6, places: 7, ..Grant::TRAINER };
    let offer = VolunteerOffer {
        balance: Amount(8),
        inner_steps: 3,
        round_ms: 4,
        updates: 5,
        dataset_bytes: 6,
        pay: Amount(7),
    };
    let welcome = Welcome {
        genesis,
        validators,
        last_validators: Vec::new(),
        contacts,
        time: 3,
        model_size: 4,
        grant: Some(grant),
        offer: Some(offer),
    };
    assert_eq!(borsh::to_vec(&Ok::<_, ()>(welcome)).unwrap(), golden("node/welcome"));

    let amendment = Amendment { join: [(PeerId([1; 32]), grant)].into(), ..Amendment::default() };
    let waiting = Waiting { amendment: Box::new(amendment), votes: 2, total_votes: 3 };
    let progress = [Member, Joining, waiting];
    let expired = Expired { seconds: 4 };
    let full = Full { members: 5 };
    let refusals = [Unknown, expired, Used, NotValidator, InvalidGrant, full, OtherKey];
    let responses = [&progress.map(Ok)[..], &refusals.map(Err)].concat();
    assert_eq!(encode_messages(&responses), golden("node/admissions"));
}

#[test]
fn a_snapshot_and_two_rounds_give_the_next_snapshot() {
    let history = History::new(&Path::new(GOLDEN).join("history"));
    let dir = tempfile::tempdir().unwrap();
    let rounds = &[2, 3].map(|round| history.require_closed(round).unwrap());
    let snapshot = &history.snapshot_path(2);
    let next = dir.path().join("next");
    let locate = &|blob: BlobRef| history.update_path(blob.hash);
    SETUP
        .stream(
            ReplayInputs { first: 2, snapshot, rounds, locator: Locator::Updates(locate) },
            Some(&next),
        )
        .unwrap();
    assert!(fs::read(next).unwrap() == golden("history/snapshots/000000000004"));
}

#[test]
fn chain_transaction_and_bundle_encodings_are_stable() {
    let root = tempfile::tempdir().unwrap();
    write_examples(root.path());
    assert!(fs::read(root.path().join("peer/bundle")).unwrap() == golden("pretrained/bundle"));

    let dir = root.path().join("node");
    let create =
        |name| File::options().write(true).create_new(true).mode(0o600).open(dir.join(name));
    let database = &golden("node/chain.redb.gz")[..];
    io::copy(&mut flate2::read::GzDecoder::new(database), &mut create("chain.redb").unwrap())
        .unwrap();
    writeln!(create("key").unwrap(), "neuroshard key 1 {}", "07".repeat(32)).unwrap();
    let to = GENESIS.members[0].key;
    let federation = Hash([1; 32]);
    for line in [
        "ledger export . new-chain",
        &format!("ledger transfer . {to} 2 --at {federation}:5 --sign new-transaction"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_neuroshard"));
        let output = command.args(line.split(' ')).current_dir(&dir).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }
    assert!(fs::read(dir.join("new-chain")).unwrap() == golden("node/chain"));
    assert!(fs::read(dir.join("new-transaction")).unwrap() == golden("node/transaction"));
}

#[test]
fn volunteer_encodings_are_stable() {
    for (path, bytes) in volunteers::examples() {
        assert_eq!(bytes, golden(path), "{path}");
    }
}

#[test]
fn a_chain_that_begins_after_genesis_needs_a_signed_block() {
    let verify_after = |blocks: usize| {
        let mut chain = ChainFile::open(&Path::new(GOLDEN).join("node/chain")).unwrap();
        for _ in 0..blocks {
            let (block, _) = chain.next_block().unwrap().unwrap();
            chain.base = chain.base.apply(&block).unwrap().0;
        }
        verify_chain(&mut chain, &GENESIS, |_, _, _| Ok::<_, ChainError>(()))
    };
    let height = verify_after(3).unwrap().height();
    assert!(matches!(verify_after(height as usize), Err(ChainError::UnknownStart(_))));
}
