use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::time::Instant;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::dispute::{DisputedPart, TraceLevel};
use neuroshard_node::{
    ConvictionStatus, FraudStatus, Judgment, KeptProof, NodeStatus, PROOFS, Severity, Standing,
    WORK_FILE, WorkTotals,
};
use neuroshard_page::{PageLink, RoundCell, Sample, SampleLog};
use neuroshard_protocol::{Amount, Doubt, ModelHistory, Offence, Seat};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::example::example;
use super::*;

const NOW: u64 = 1_000_004;
const PROOF: &str = "the bytes of a proof";
const PROOF_LINK: &str = "proofs/round-1-05050505.proof";

fn commands() -> StartCommands {
    StartCommands {
        node: "start node".into(),
        trainer: "start trainer".into(),
        vote: "vote".into(),
        propose: "propose".into(),
        invite: "invite".into(),
        chat: "chat now".into(),
        resume: "resume now".into(),
        ..StartCommands::default()
    }
}

fn append(dir: &Path, entries: &[Value]) {
    let mut file = File::options().create(true).append(true).open(dir.join(WORK_FILE)).unwrap();
    for entry in entries {
        writeln!(file, "{entry}").unwrap();
    }
}

fn row(row: usize, seat: u32, name: &str) -> Value {
    json!({"kind": "row", "row": row, "owner": {"member": seat}, "name": name})
}

fn round(round: u64, cells: &str) -> Value {
    json!({"kind": "round", "round": round, "cells": cells, "counted": {}})
}

/// The directory of a node that has seen ben catch erin, whom the ledger has since deleted.
fn directory() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let proof_hash = Hash([5; 32]);
    let conviction = ConvictionStatus {
        id: PeerId::from_index(5),
        seat: Seat(5),
        name: "erin".into(),
        caught_by: Some("ben".into()),
        round: 1,
        offence: Offence::FalseTraining,
        was_challenged: None,
        lost: Amount(0),
        proof_hash: Some(proof_hash),
        proof: None,
    };
    let work = WorkTotals { tokens: 1000, replayed_tokens: 259, ..WorkTotals::default() };
    let rounds_in_model = vec![Range { start: 0, end: 3 }];
    let ConvictionStatus { id: author, seat, offence, .. } = conviction;
    let doubts =
        vec![Doubt { seat, author, round: 1, offence, end: 3, batches: 0, is_kept: false }];
    let history = ModelHistory { doubts, first_rounds: [(seat, 0)].into(), ..Default::default() };
    let fraud = Some(FraudStatus { history, is_agreed: true, ..FraudStatus::default() });
    NodeStatus { convictions: vec![conviction], fraud, work, rounds_in_model, ..example() }
        .write(dir.path())
        .unwrap();
    fs::create_dir(dir.path().join(PROOFS)).unwrap();
    fs::write(dir.path().join(format!("{PROOFS}/{proof_hash}.proof")), PROOF).unwrap();
    let header = json!({"kind": "header", "version": 1, "federation": example().federation});
    append(dir.path(), &[header, row(0, 5, "erin"), row(1, 1, "anna")]);
    append(dir.path(), &[round(0, "uu"), round(1, "u-")]);
    append(dir.path(), &[json!({"kind": "false", "row": 0, "round": 1})]);
    dir
}

/// Sends these bytes. Returns the whole response.
fn ask(address: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    // The server may close the connection before it has read everything.
    _ = stream.write_all(bytes);
    let mut response = Vec::new();
    _ = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

#[test]
fn a_saved_page_has_the_removed_cheater_and_its_proof() {
    let dir = directory();
    let mut record = FederationRecord::read(dir.path()).unwrap();
    let page = record.member_page(&commands(), NOW);
    let [fraud] = &page.frauds[..] else { panic!("{:?}", page.frauds) };
    assert_eq!(fraud.headline, "erin was caught cheating in round 1, and has been removed.");
    assert!(fraud.detail.starts_with("ben replayed"), "{}", fraud.detail);
    assert!(
        matches!(&fraud.proof, Some(PageLink::Embedded { bytes, .. }) if bytes == PROOF.as_bytes())
    );
    assert_eq!(page.answers[1].verdict, "No: it has false work");
    assert!(
        page.answers[1].detail.starts_with("The model is not clean: "),
        "{:?}",
        page.answers[1]
    );
    let [anna, erin] = &page.picture.unwrap().rows[..] else { panic!() };
    assert!(anna.is_own && anna.cells == [RoundCell::Used, RoundCell::Absent]);
    assert_eq!((&*erin.name, &*erin.state), ("erin", "removed for fraud"));
    assert_eq!(erin.cells, [RoundCell::Used, RoundCell::ProvenFalse]);

    append(dir.path(), &[round(2, ".u")]);
    record.refresh().unwrap();
    assert_eq!(record.picture().rows[0].cells.len(), 3);
    // The parts for other readers tell nothing about this machine or its peers.
    let Judgment { summary, learning, trust, .. } = record.status.judgment(&commands(), NOW);
    let parts = format!("{:?}", (record.picture(), record.frauds(), summary, learning, trust));
    for secret in [dir.path().to_str().unwrap(), "10.0.0.", "is_own: true"] {
        assert!(!parts.contains(secret), "{parts}");
    }
}

#[test]
fn a_page_shows_the_judgment_of_its_status_and_no_sample_of_a_discarded_model() {
    let dir = directory();
    for rounds in [0, 2] {
        SampleLog::record(dir.path(), Sample::after_rounds(rounds, "text".into())).unwrap();
    }
    let mut record = FederationRecord::read(dir.path()).unwrap();
    let judgment = record.status.judgment(&commands(), NOW);
    let page = record.member_page(&commands(), NOW);
    assert_eq!((&page.summary, page.answers), (&judgment.summary, judgment.answers()));
    assert_eq!(page.samples.len(), 2);
    record.status.round = 5;
    record.status.rounds_in_model = vec![0..0, 4..5];
    record.status.fraud.as_mut().unwrap().history.rollbacks.push(0..3);
    assert_eq!(record.samples(), [Sample::after_rounds(0, "text".into())]);
}

#[test]
fn a_banner_shows_the_narrowing_but_no_path_and_no_amount() {
    let dir = directory();
    let mut record = FederationRecord::read(dir.path()).unwrap();
    let narrowing = vec![DisputedPart { level: TraceLevel::Tile, name: "a row".into(), among: 9 }];
    let conviction = &mut record.status.convictions[0];
    conviction.lost = Amount(800_000);
    conviction.proof = Some(KeptProof { path: "/secret".into(), finding: "a".into(), narrowing });
    let banner = format!("{:?}", record.frauds());
    assert!(!banner.contains("secret") && !banner.contains("NEURO"), "{banner}");
    assert!(record.member_page(&commands(), NOW).render().contains("→ a row (1 of 9 tiles)"));
}

#[test]
fn only_a_fraud_proof_is_called_cheating() {
    let dir = directory();
    let mut record = FederationRecord::read(dir.path()).unwrap();
    record.status.convictions[0].proof_hash = None;
    record.status.convictions[0].seat = Seat(1);
    record.status.members[0].standing = Standing::Suspended;
    for offence in
        [Offence::TimedOut, Offence::Conceded, Offence::DoubleVote, Offence::FalseChallenge]
    {
        record.status.convictions[0].offence = offence;
        let fraud = record.frauds().remove(0);
        assert!(fraud.headline.ends_with(", and is suspended.") && fraud.proof.is_none());
        let words = [fraud.headline, fraud.detail, record.picture().rows[0].state.clone()].concat();
        assert!(!words.contains("cheat") && !words.contains("fraud"), "{words}");
        let trust = record.status.judgment(&commands(), NOW).trust;
        let has_false_update = trust.detail.contains("1 update was proven false");
        assert_eq!(has_false_update, offence == Offence::Conceded);
    }
}

#[test]
fn a_volunteer_has_a_page_before_and_between_its_places() {
    let view = VolunteerView {
        activity: "number 2 in line".into(),
        state: VolunteerState::Paused,
        balance: Some((Amount(0), NOW)),
        is_paid_by_lot: true,
        has_model: true,
        commands: commands(),
        ..VolunteerView::default()
    };
    let dir = directory();
    let record = FederationRecord::read(dir.path()).unwrap();
    let later = NOW + 3600;
    for page in [view.page(None, later), view.page(Some(&record), later)] {
        assert!(page.summary.contains("number 2 in line") && page.time == later);
        assert_eq!(page.answers[2].command.as_deref(), Some("resume now"));
        let page = format!("{page:?}");
        assert!(page.contains("chat now") && !page.contains("start node"), "{page}");
    }
    let page = view.page(Some(&record), later);
    assert!(page.summary.contains("when it last had a place"));
    assert!(page.answers.iter().all(|answer| answer.severity > Severity::Good));
    assert!(page.render().contains("0 NEURO, which may be out of date"));
    assert!(page.render().contains("by lot"));
    assert!(page.picture.unwrap().rows[0].state.is_empty());

    let activity = "the host has revoked this volunteer's address; ask it for a new one".into();
    let duty = VolunteerView { state: VolunteerState::Blocked, activity, ..view }.duty(None, later);
    assert!(duty.severity == Severity::Warning && duty.detail.contains("ask it for a new one"));
}

#[test]
fn hostile_requests_are_rejected_and_the_server_survives() {
    let commands = StartCommands::default();
    let page = PageServer::bind(([127, 0, 0, 1], 0).into(), commands).unwrap();
    let address = page.address();
    let (tell, status) = watch::channel(None);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let dir = directory();
    runtime.block_on(async { Box::new(page).spawn(dir.path().to_owned(), status) });
    let request = |line: &str, head: &str, body: &str| {
        format!("{line} HTTP/1.1\r\nHost: {address}\r\n{head}\r\n{body}")
    };
    let expect = |request: &str, code: &str| {
        let response = ask(address, request.as_bytes());
        assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{request}\n{response}");
        response
    };
    expect(&request("GET /", "", ""), "503");
    tell.send_replace(NodeStatus::read(dir.path()).map(Arc::new));
    let html = expect(&request("GET /", "", ""), "200");
    assert!(html.contains("default-src 'none'") && html.contains("david"));
    assert!(html.contains(PROOF_LINK) && !html.contains("<script>alert"));
    assert!(expect(&request(&format!("GET /{PROOF_LINK}"), "", ""), "200").ends_with(PROOF));

    // Malformed requests, and oversized or truncated headers.
    let noise = (0..100_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8);
    let long = request("GET /", &format!("A: {}\r\n", "b".repeat(1 << 20)), "");
    let many = request("GET /", &"A: b\r\n".repeat(1000), "");
    let half = &request("GET /", "", "")[..20];
    assert!(!ask(address, &noise.collect::<Vec<_>>()).contains(" 200 "));
    for text in [long.as_str(), many.as_str(), half, "\0", "\r\n\r\n"] {
        assert!(!ask(address, text.as_bytes()).contains(" 200 "));
    }

    // DNS rebinding, and requests to change something.
    let rebound = "GET /status.json HTTP/1.1\r\nHost: evil.example\r\n\r\n";
    assert!(!expect(rebound, "421").contains("david"));
    for line in ["DELETE /", "POST /", "OPTIONS /"] {
        expect(&request(line, "", ""), "405");
    }
    expect(&request("GET /../key", "", ""), "404");
    expect(&request("GET /key", "", ""), "404");
    expect(&request("GET /proofs/../status.json", "", ""), "404");

    // A silent or stalled client holds its slot only for a while.
    let slow = request("POST /", "Content-Length: 4\r\n", "On");
    for said in ["", &slow] {
        let begun = Instant::now();
        let waiting = (0..MAX_CONNECTIONS).map(|_| {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.write_all(said.as_bytes()).unwrap();
            stream
        });
        let waiting: Vec<_> = waiting.collect();
        expect(&request("GET /metrics", "", ""), "200");
        assert!(begun.elapsed() < MAX_DURATION / 2, "{said}");
        drop(waiting);
    }
}
