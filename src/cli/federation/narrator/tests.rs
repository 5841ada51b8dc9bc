use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::dispute::{DisputedPart, TraceLevel};
use neuroshard_node::node::{
    AuditLogEntry, ConvictionStatus, KeptProof, MemberStatus, OpenAudit, short_id,
};
use neuroshard_protocol::{ATOMS_PER_NEURO, Amount, DisputeId, Offence, SpanId};

use super::*;
use crate::cli::terminal::Appearance;

/// A narrator, and the status of anna's node with ben, clara and david.
struct Scene {
    narrator: Narrator,
    status: NodeStatus,
}

impl Scene {
    fn new(listener: Listener) -> Self {
        let mut status = NodeStatus::example();
        for (member, name) in status.members.iter_mut().zip(["anna", "ben", "clara", "david"]) {
            member.name = name.into();
            member.route = Some("10.0.0.1:4919".into());
        }
        status.rounds.iter_mut().for_each(|round| round.refused.clear());
        Self { narrator: Narrator::new(&status, listener, StartCommands::default()), status }
    }

    fn log(&mut self, event: AuditEvent) {
        let log = &mut self.status.audits.log;
        let block = log.last().map_or(1, |last| last.sequence.block + 1);
        let sequence = AuditSequence { block, index: 0 };
        log.push(AuditLogEntry { sequence, time: self.status.time, event, text: String::new() });
        log.drain(..log.len().saturating_sub(64));
    }

    /// What is printed for the status after so many `seconds`.
    fn after(&mut self, seconds: u64) -> String {
        self.status.time += seconds;
        let lines = self.narrator.follow(&self.status, self.status.time);
        let appearance = Appearance { columns: 200, has_color: false, has_unicode: true };
        lines.iter().map(|line| line.render(&appearance)).collect()
    }

    fn challenge(&mut self) -> DisputeId {
        let dispute = DisputeId { span: SpanId { first: 2, author: id(4) }, challenger: id(1) };
        self.status.audits.open.push(OpenAudit {
            span: dispute.span,
            end: 4,
            replaying: Vec::new(),
            attesting: Vec::new(),
            challenging: vec![id(1)],
            disputes: Vec::new(),
        });
        self.log(AuditEvent::Challenged { dispute, round: 2 });
        dispute
    }

    fn convict(&mut self) -> AuditEvent {
        let offence = Offence::FalseTraining;
        let lost = Amount(3 * ATOMS_PER_NEURO);
        self.status.convictions.push(ConvictionStatus {
            id: id(4),
            seat: self.status.members[3].seat,
            name: "david".into(),
            caught_by: Some("anna".into()),
            round: 2,
            offence,
            lost,
            proof_hash: Some(Hash([1; 32])),
            proof: None,
        });
        AuditEvent::Slashed { member: id(4), round: 2, offence, lost }
    }

    fn keep_proof(&mut self) {
        let finding = "david miscomputed the qkv matmul".into();
        let proof = KeptProof { path: "/a.proof".into(), finding, narrowing: narrowing(4) };
        self.status.convictions[0].proof = Some(proof);
    }
}

fn id(index: u64) -> PeerId {
    PeerId::from_index(index)
}

fn narrowing(depth: usize) -> Vec<DisputedPart> {
    let parts = [
        (TraceLevel::Stage, "step 3 of round 2", 12),
        (TraceLevel::Cell, "layer 1 forward", 80),
        (TraceLevel::Operation, "the qkv matmul", 9),
        (TraceLevel::Tile, "rows 0 to 15", 48),
    ];
    let part =
        |(level, name, among): (_, &str, _)| DisputedPart { level, name: name.into(), among };
    parts.into_iter().take(depth).map(part).collect()
}

fn attested(first: u64, author: u64) -> AuditEvent {
    let span = SpanId { first, author: id(author) };
    AuditEvent::Attested { span, end: first + 2, auditor: id(2) }
}

#[test]
fn a_dispute_is_told_as_its_narrowing_and_then_the_verdict() {
    let mut scene = Scene::new(Listener::Onlooker);
    scene.log(attested(0, 3));
    let dispute = scene.challenge();
    assert_eq!(
        scene.after(1),
        " ✓ ben replayed clara's rounds 0-1: identical\n \
         ✗ anna replayed david's round 2 and reports a different result\n     \
         They narrow down where they first disagree:\n"
    );
    scene.log(AuditEvent::Selected { dispute, moves: 2, narrowing: narrowing(1) });
    scene.log(attested(2, 3));
    assert_eq!(scene.after(1), "     → step 3 of round 2 (1 of 12 stages)\n");
    let second = DisputeId { challenger: id(2), ..dispute };
    scene.log(AuditEvent::Selected { dispute: second, moves: 2, narrowing: narrowing(1) });
    scene.log(AuditEvent::Selected { dispute, moves: 4, narrowing: narrowing(2) });
    assert_eq!(scene.after(1), "     → layer 1 forward (1 of 80 cells)\n");
    scene.log(AuditEvent::FraudProved { dispute, size_bytes: 16_000 });
    let slashed = scene.convict();
    scene.log(slashed);
    assert_eq!(scene.after(1), "", "the verdict waits for the proof");
    scene.keep_proof();
    let text = scene.after(1);
    let lines = Vec::from_iter(text.lines().map(str::trim));
    let told = [
        "→ the qkv matmul (1 of 9 operations)",
        "→ rows 0 to 15 (1 of 48 tiles)",
        "✗ Fraud proven: david cheated in round 2, and anna's proof of 16 kB shows it",
        "david miscomputed the qkv matmul",
        "david loses a deposit of 3 NEURO, and is suspended",
    ];
    assert_eq!(lines[..5], told);
    assert!(lines[5].ends_with(" verify /a.proof"), "{text}");
    assert_eq!(lines[6..], ["✓ ben replayed clara's rounds 2-3: identical"]);
    assert_eq!(scene.after(1000), "");
}

#[test]
fn a_slow_dispute_repeats_its_context() {
    let mut scene = Scene::new(Listener::Member);
    let dispute = scene.challenge();
    scene.log(AuditEvent::Selected { dispute, moves: 2, narrowing: narrowing(1) });
    scene.after(1);
    scene.log(attested(0, 3));
    assert!(scene.after(3600).contains("identical"));
    scene.log(AuditEvent::Selected { dispute, moves: 4, narrowing: narrowing(2) });
    let text = scene.after(3600);
    assert!(text.contains("david's work") && text.matches('→').count() == 2, "{text}");
}

#[test]
fn a_conviction_that_the_log_has_missed_is_told_once_and_its_proof_later() {
    let mut scene = Scene::new(Listener::Member);
    scene.convict();
    assert!(scene.after(1).contains("✗ david is slashed"));
    assert_eq!(scene.after(1), "");
    scene.keep_proof();
    assert!(scene.after(1).contains("verify /a.proof"));
    assert_eq!(scene.after(1), "");
    // After a restart, it is history.
    scene.narrator = Narrator::new(&scene.status, Listener::Member, StartCommands::default());
    assert_eq!(scene.after(1), "");
}

#[test]
fn a_month_of_routine_takes_few_lines_and_loses_no_event() {
    let mut scene = Scene::new(Listener::Onlooker);
    let mut text = String::new();
    let rounds = 30 * 24 * 2;
    for round in 3..3 + rounds {
        (0..8).for_each(|author| scene.log(attested(round, 10 + author)));
        scene.status.rounds[2].round = round;
        scene.status.rounds[2].down_weighted = vec![id(3), id(4)];
        text += &scene.after(1800);
    }
    text += &scene.after(86_400);
    assert!(text.lines().count() < 10 * 30, "{}", text.lines().count());
    let total = |word: &str| {
        let lines = text.lines().filter(|line| line.contains(word));
        lines.map(|line| line.split(' ').nth(2).unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    assert_eq!((total("all identical"), total("clara and david")), (8 * rounds, 2 * rounds));
}

#[test]
fn a_trouble_is_told_once_it_has_lasted_and_so_is_its_end() {
    let mut scene = Scene::new(Listener::Member);
    scene.status.members[3].route = None;
    scene.status.stalled_seconds = Some(900);
    assert_eq!(scene.after(1), "");
    let text = scene.after(20);
    assert!(text.contains("stalled") && text.contains("david: the peer is silent"), "{text}");
    assert_eq!(scene.after(600), "");
    scene.status.members[3].route = Some("10.0.0.4:4919".into());
    scene.status.stalled_seconds = None;
    let text = scene.after(1) + &scene.after(20);
    assert_eq!(text, " ✓ Training continues\n ✓ Connected to david again\n");
}

#[test]
fn a_new_member_is_announced_once_its_name_is_known() {
    let mut scene = Scene::new(Listener::Member);
    let erin =
        MemberStatus { id: id(5), name: short_id(&id(5)), ..scene.status.members[1].clone() };
    scene.status.members.push(erin);
    assert_eq!(scene.after(1), "");
    scene.status.members[4].name = "erin".into();
    assert_eq!(scene.after(1), " ✓ erin joined the federation\n");
    assert_eq!(scene.after(100), "");
}

#[test]
fn a_demo_shows_its_own_time_left() {
    let Scene { narrator, mut status } = Scene::new(Listener::Onlooker);
    let texts = |status: &NodeStatus| {
        Vec::from_iter(narrator.status_parts(status, status.time).into_iter().map(|it| it.text))
    };
    status.total_tokens = 900_000_000;
    assert!(texts(&status).contains(&"2 d 7 h left".to_owned()), "{:?}", texts(&status));
    status.stops_at = Some(status.time + 40);
    let who = "anna training · ben training · clara training · david not training";
    assert_eq!(texts(&status), ["round 3", "loss 3.00 → 1.00", "up to 40 s left", who]);
}
