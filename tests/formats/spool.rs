//! The files through which a node and its trainer communicate. Each must be read and written as in
//! tests/golden/formats/spool.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, read_to_string};
use std::path::{Path, PathBuf};
use std::time::Instant;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_diloco::spool::{IncidentKind, Spool, TrainerIncident, TrainerMonitor};
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{
    Action, AuditFinding, BlobRef, ClaimedRound, DisputeId, Move, SpanId, Testimony, Transcript,
    UpdateReceipt,
};
use tempfile::TempDir;
use walkdir::WalkDir;

const GOLDEN: &str = "tests/golden/formats/spool";
const PROOF: &str = "the bytes of a proof";

/// The files below `dir`, without the hidden ones that lock and refresh directories.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in WalkDir::new(dir).into_iter().map(Result::unwrap) {
        if entry.file_type().is_file() && !entry.file_name().to_string_lossy().starts_with('.') {
            let name = entry.path().strip_prefix(dir).unwrap().to_owned();
            files.insert(name, fs::read(entry.path()).unwrap());
        }
    }
    files
}

/// A copy, because readers modify a spool too.
fn golden_spool() -> (TempDir, Spool) {
    let dir = tempfile::tempdir().unwrap();
    for (name, bytes) in files(GOLDEN.as_ref()) {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    let spool = Spool::open(dir.path()).unwrap();
    (dir, spool)
}

fn span(first: u64) -> SpanId {
    SpanId { first, author: PeerId([1; 32]) }
}

/// One of each finding.
fn testimonies(receipt: &UpdateReceipt) -> [Testimony; 2] {
    let key = SigningKey::from_secret(&[7; 32]);
    let differs = AuditFinding::Differs { round: 5, result: receipt.result.clone() };
    [(2, AuditFinding::Correct), (4, differs)].map(|(first, finding)| {
        Testimony::new(Hash([2; 32]), PeerId([3; 32]), span(first), finding, &key)
    })
}

/// One of each action.
fn moves() -> Vec<Move> {
    let actions = [
        Action::Answer(vec![Hash([4; 32]), Hash([5; 32])]),
        Action::Select(1),
        Action::Prove(BlobRef { hash: Hash([6; 32]), size_bytes: PROOF.len() as u64 }),
        Action::Concede,
    ];
    let play = |(challenger, action)| {
        let dispute = DisputeId { span: span(4), challenger: PeerId([challenger; 32]) };
        Move { dispute, after: Hash([7; 32]), action }
    };
    (8..).zip(actions).map(play).collect()
}

/// An audit and a turn of a dispute, both pending.
fn audit_orders(spool: &Spool, receipt: &UpdateReceipt) -> [AuditOrder; 2] {
    let work = spool.training_order().unwrap().unwrap().assignments.pop_first().unwrap().1;
    let transcript = Transcript {
        id: DisputeId { span: span(8), challenger: PeerId([3; 32]) },
        rounds: vec![ClaimedRound { plan: work.plan, data: work.data, receipt: receipt.clone() }],
        answers: vec![vec![Hash([4; 32]), Hash([5; 32])]],
        selections: vec![1],
        signature: Some(testimonies(receipt)[0].proof.clone()),
    };
    [
        AuditOrder { span: span(6), end: 8, snapshot: 4, dispute: None },
        AuditOrder { span: span(8), end: 9, snapshot: 6, dispute: Some(transcript) },
    ]
}

fn incident() -> TrainerIncident {
    TrainerIncident { kind: IncidentKind::RecurringFault, round: 3, time: 4, text: "rank 1".into() }
}

#[test]
fn the_golden_spool_keeps_its_meaning() {
    let (_dir, spool) = golden_spool();
    let receipt = spool.receipt().unwrap().unwrap();
    assert_eq!(spool.pending_audits().unwrap(), audit_orders(&spool, &receipt));
    for testimony in testimonies(&receipt) {
        assert_eq!(spool.testimony(&testimony.span).unwrap(), Some(testimony));
    }
    for played in moves() {
        assert_eq!(spool.last_move(&played.dispute).unwrap(), Some(played));
    }
    let proof = spool.open_proof(&moves()[2].dispute).unwrap().unwrap();
    assert_eq!(read_to_string(proof).unwrap(), PROOF);
    assert_eq!(spool.incident(), Some(incident()));
    assert!(spool.has_disputes().unwrap() && spool.has_membership_ended());
    assert!(TrainerMonitor::default().poll(&spool, Instant::now()).unwrap());
}

#[test]
fn every_file_is_written_as_in_the_golden_spool() {
    let (_dir, old) = golden_spool();
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let new = Spool::open(dir.path()).unwrap();
    let mut update = old.open_update().unwrap().unwrap();
    let mut bytes = Vec::new();
    update.bytes.read_to_end(&mut bytes).unwrap();

    // The node's files.
    new.write_member(old.member().unwrap()).unwrap();
    new.write_training_order(old.training_order().unwrap().as_ref()).unwrap();
    new.write_audit_orders(&audit_orders(&old, &update.receipt)).unwrap();
    new.write_dispute_count(1).unwrap();
    new.end_membership().unwrap();

    // The trainer's. It creates an audit's directory when it claims the audit.
    new.write_update(&update.receipt, update.work, &bytes).unwrap();
    new.write_evaluation(&old.evaluation().unwrap());
    new.write_pool_status(old.pool_status().unwrap().as_ref()).unwrap();
    new.write_incident(&incident()).unwrap();
    let claim = |span, dispute| {
        fs::create_dir(new.order_dir(&AuditOrder { span, end: 0, snapshot: 0, dispute })).unwrap();
    };
    for testimony in testimonies(&update.receipt) {
        claim(testimony.span, None);
        new.write_testimony(&testimony).unwrap();
    }
    for played in moves() {
        let (rounds, answers, selections, signature) = Default::default();
        let turn = Transcript { id: played.dispute, rounds, answers, selections, signature };
        claim(played.dispute.span, Some(turn));
        new.write_move(&played, PROOF.as_bytes()).unwrap();
    }

    let mut golden = files(GOLDEN.as_ref());
    // Its counter depends on timing. The other test reads it with the type that writes it.
    golden.remove(Path::new("heartbeat.json"));
    if files(dir.path()) != golden {
        panic!("the spool has changed: diff -r {GOLDEN} {}", dir.keep().display());
    }
}
