use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::dispute::{DisputedPart, TraceLevel};
use neuroshard_node::{ConvictionStatus, EventRecord, FederationEvent, KeptProof};
use neuroshard_protocol::{Amount, Offence, Seat};

use super::*;
use crate::cli::federation::example_status::example;
use crate::cli::terminal::Appearance;

/// A terminal with a clock.
struct Screen {
    view: EventView,
    now: u64,
}

impl Screen {
    fn new() -> Self {
        Self { view: EventView::new(Listener::Onlooker), now: 0 }
    }

    /// What is printed for an event after so many `seconds`.
    fn after(&mut self, seconds: u64, event: FederationEvent) -> String {
        self.now += seconds;
        let appearance = Appearance { columns: 200, has_color: false, has_unicode: true };
        self.view.fold(&event, self.now).iter().map(|line| line.render(&appearance)).collect()
    }
}

fn challenged(challenger: &str) -> FederationEvent {
    FederationEvent::Challenged { challenger: challenger.into(), author: "david".into(), round: 2 }
}

fn narrowed(stage: &str, depth: usize) -> FederationEvent {
    let parts = [
        (TraceLevel::Stage, stage, 12),
        (TraceLevel::Cell, "layer 1 forward", 80),
        (TraceLevel::Operation, "the qkv matmul", 9),
        (TraceLevel::Tile, "rows 0 to 15", 48),
    ];
    let part =
        |(level, name, among): (_, &str, _)| DisputedPart { level, name: name.into(), among };
    let narrowing = parts.into_iter().take(depth).map(part).collect();
    FederationEvent::Narrowed { author: "david".into(), narrowing, is_proven: depth == parts.len() }
}

fn slashed() -> FederationEvent {
    let finding = "david miscomputed the qkv matmul".into();
    FederationEvent::Slashed(Box::new(ConvictionStatus {
        id: PeerId::from_index(4),
        seat: Seat(4),
        name: "david".into(),
        caught_by: Some("anna".into()),
        round: 2,
        offence: Offence::FalseTraining,
        was_challenged: None,
        lost: Amount(3000),
        proof_hash: Some(Hash([1; 32])),
        proof: Some(KeptProof { path: "/a.proof".into(), finding, narrowing: Vec::new() }),
    }))
}

fn attested(first: u64) -> FederationEvent {
    let auditor = "ben".into();
    FederationEvent::Attested { auditor, author: "clara".into(), first, last: first + 1 }
}

fn closed(round: u64) -> FederationEvent {
    FederationEvent::RoundClosed { round, summary: String::new() }
}

#[test]
fn a_dispute_is_told_as_its_narrowing_and_then_the_verdict() {
    let mut screen = Screen::new();
    let events = [
        attested(0),
        challenged("anna"),
        narrowed("step 3", 1),
        attested(2),
        challenged("ben"),
        narrowed("step 3", 1),
        narrowed("a step of another span", 2),
        narrowed("step 3", 2),
        narrowed("step 3", 4),
        slashed(),
        closed(4),
        closed(5),
    ];
    let text = String::from_iter(events.map(|event| screen.after(5, event)));
    let lines = Vec::from_iter(text.lines().map(str::trim));
    let told = [
        "✓ ben replayed clara's rounds 0-1: identical",
        "✗ anna replayed david's round 2 and reports a different result",
        "· the dispute about david's work narrows down to",
        "→ step 3 (1 of 12 stages)",
        "(ben replayed david's round 2 and reports a different result)",
        "→ layer 1 forward (1 of 80 cells)",
        "→ the qkv matmul (1 of 9 operations)",
        "→ rows 0 to 15 (1 of 48 tiles)",
        "✗ david was caught cheating in round 2",
        "anna replayed that work, and proved it false",
        "david miscomputed the qkv matmul",
    ];
    assert_eq!(lines[..11], told);
    assert!(lines[12].ends_with(" verify /a.proof") && !text.contains("NEURO"), "{text}");
    assert_eq!(lines[13..], ["✓ ben replayed clara's rounds 2-3: identical"]);
}

#[test]
fn a_dispute_repeats_its_context_after_other_lines_or_if_another_ends_first() {
    let mut screen = Screen::new();
    screen.after(1, challenged("anna"));
    screen.after(1, narrowed("step 3", 1));
    assert!(screen.after(3600, attested(0)).contains("identical"));
    for (stage, depth) in [("step 3", 2), ("step 9", 4)] {
        let text = screen.after(3600, narrowed(stage, depth));
        assert!(text.contains("david's work") && text.matches('→').count() == depth, "{text}");
    }
}

#[test]
fn a_month_of_routine_takes_few_lines_and_loses_no_event() {
    let mut screen = Screen::new();
    let mut text = String::new();
    let rounds = 30 * 24 * 2;
    for round in 0..rounds {
        text += &screen.after(1800, closed(round));
        for member in ["clara", "david"].map(String::from) {
            text += &screen.after(0, attested(round));
            text += &screen.after(0, FederationEvent::DownWeighted { member, round });
        }
    }
    text += &screen.after(86_400, closed(rounds));
    assert!(text.lines().count() < 10 * 30, "{}", text.lines().count());
    let total = |word: &str| {
        let more = |line: &str| line.split_once("(and ")?.1.split(' ').next()?.parse::<u64>().ok();
        let lines = text.lines().filter(|line| line.contains(word));
        lines.map(|line| 1 + more(line).unwrap_or(0)).sum::<u64>()
    };
    assert_eq!((total("identical"), total("outlier")), (2 * rounds, 2 * rounds));
    assert!(text.contains("about clara and david"));
}

#[test]
fn each_event_is_taken_once_even_if_another_node_continues() {
    let status = |member, height, records: &[(u64, u64)]| NodeStatus {
        member: PeerId::from_index(member),
        height,
        events: Vec::from_iter(records.iter().map(|&(sequence, block)| EventRecord {
            sequence,
            block,
            time: 0,
            event: closed(block),
        })),
        ..example()
    };
    let mut cursor = EventCursor::after(&status(1, 5, &[(1, 5)]));
    let mut take = |status| Vec::from_iter(cursor.take(&status).iter().map(|it| it.block));
    assert_eq!(take(status(1, 7, &[(1, 5), (2, 5), (3, 7)])), [5, 7]);
    assert_eq!(take(status(1, 7, &[(3, 7)])), [0; 0]);
    // The next node is behind at first.
    assert_eq!(take(status(2, 6, &[(10, 5)])), [0; 0]);
    assert_eq!(take(status(2, 8, &[(10, 5), (11, 7), (12, 8)])), [8]);
    // It has lost its directory.
    assert_eq!(take(status(2, 9, &[(1, 9)])), [9]);
}

#[test]
fn a_demo_shows_its_own_time_left() {
    let mut status = example();
    for (member, name) in status.members.iter_mut().zip(["anna", "ben", "clara", "david"]) {
        member.name = name.into();
        member.route = Some("10.0.0.1:4919".into());
    }
    let narrator = Narrator::new(&status, Listener::Onlooker);
    let texts = |status: &NodeStatus| {
        Vec::from_iter(narrator.status_parts(status, status.time).into_iter().map(|it| it.text))
    };
    status.total_tokens = 900_000_000;
    assert!(texts(&status).contains(&"2 d 7 h left".to_owned()), "{:?}", texts(&status));
    status.stops_at = Some(status.time + 40);
    let who = "anna training · ben training · clara training · david not training";
    assert_eq!(texts(&status), ["round 3", "loss 3.00 → 1.00", "up to 40 s left", who]);
}
