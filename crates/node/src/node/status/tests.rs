//! Tests of the human-readable status, the health check and the log.

use neuroshard_diloco::spool::IncidentKind;
use neuroshard_protocol::{Amount, Offence, SpanId};

use super::curves::{Curves, TRAINING_LOSS};
use super::log::StatusLog;
use super::*;
use crate::node::{Fact, NodeHealth, OpenAudit, OpenDispute, Severity, StartCommands};

const NOW: u64 = 1_000_004;
const NO_TRAINERS: RoundWait =
    RoundWait::Quorum { ready: 0.5, needed: 0.667, lacks_trainers: true };

fn commands() -> StartCommands {
    StartCommands {
        node: "start node".into(),
        join: "join FILE".into(),
        auditor: "start auditor".into(),
        pool: "start pool".into(),
        trainer: "start trainer".into(),
        vote: "vote".into(),
        propose: "propose".into(),
    }
}

fn fact(status: &NodeStatus, name: &str) -> Fact {
    let mut facts = status.topics(&commands(), NOW).into_iter().flat_map(|topic| topic.facts);
    facts.find(|fact| fact.name == name).unwrap()
}

#[test]
fn only_faults_are_unhealthy() {
    let in_phase = |phase| NodeStatus { phase, ..example() };
    let queued = NodeStatus { wait: NO_TRAINERS, has_trainer: false, ..example() };
    for (status, health, words) in [
        (example(), NodeHealth::Healthy, "training (round 3 waits for david (computing))"),
        (queued, NodeHealth::Healthy, "more than 67% of the shares; david is offline"),
        (in_phase(NodePhase::CatchingUp), NodeHealth::Healthy, "catching up"),
        (in_phase(NodePhase::Finished), NodeHealth::Healthy, "`export`"),
        (in_phase(NodePhase::TooFewMembers), NodeHealth::Unhealthy, "not connected: david"),
        (in_phase(NodePhase::Abstaining), NodeHealth::Unhealthy, "--vote-at-once"),
        (in_phase(NodePhase::Suspended), NodeHealth::Unhealthy, "suspended"),
        (in_phase(NodePhase::Removed), NodeHealth::Healthy, "keep the node running"),
        (NodeStatus { stalled_seconds: Some(90), ..example() }, NodeHealth::Unhealthy, "1 min 30"),
        (in_phase(NodePhase::Stopped), NodeHealth::Down, "stopped"),
        (NodeStatus { time: NOW - 60, ..example() }, NodeHealth::Down, "crashed or hung"),
    ] {
        let text = fact(&status, "phase").text();
        assert!(status.health(NOW) == health && text.contains(words), "{words}: {text}");
    }
}

#[test]
fn mostly_wasted_work_is_unhealthy() {
    // A round has counted the update, missed, refused or down-weighted it, or closed during an
    // audit.
    for (fates, phase) in [
        ("cmmcmm", "too slow for this federation"),
        ("crrrr", "updates refused"),
        ("cdddd", "updates down-weighted"),
        ("mcmcm", "training"),
        ("caaaaaa", "training"),
        ("mmmmmmcc", "training"),
    ] {
        let mut status = example();
        let round = |fate| RoundStatus {
            was_training: fate != 'a',
            counted: Vec::from_iter(matches!(fate, 'c' | 'd').then_some(status.member)),
            down_weighted: Vec::from_iter((fate == 'd').then_some(status.member)),
            refused: Vec::from_iter((fate == 'r').then_some((status.member, String::new()))),
            ..status.rounds[0].clone()
        };
        status.rounds = fates.chars().map(round).collect();
        assert_eq!(fact(&status, "phase").value, phase);
        assert_eq!(status.health(NOW) == NodeHealth::Healthy, phase == "training");
    }
}

#[test]
fn only_a_large_and_lasting_rise_of_the_loss_is_divergence() {
    let rollback = |losses: &[f64], since| {
        let mut curves = Curves::default();
        let rounds = (0..).zip(losses).map(|(round, &loss)| {
            curves.series.entry(TRAINING_LOSS.into()).or_default().push(round as f64 + 1.0, loss);
            RoundStatus { round, loss: Some(loss), ..example().rounds.remove(0) }
        });
        let rounds = rounds.collect();
        let mut status = LossStatus { since, ..LossStatus::default() };
        status.update([1, 2, 4].into_iter(), &rounds, &curves, 50_000);
        status.divergence.map(|it| it.rollback)
    };
    let collapse = [11.0, 4.0, 3.0, 7.0, 7.0, 7.0];
    assert_eq!(rollback(&collapse, 0), Some(Some(2)));
    assert_eq!(rollback(&[40.0; 5], 0), Some(None));
    // False claims.
    assert_eq!(rollback(&[5.0, 0.0, 5.0, -1e30, 5.0, 5.0, 5.0], 0), None);
    // A spike, other data, and a small rise.
    assert_eq!(rollback(&collapse[..5], 0), None);
    assert_eq!(rollback(&collapse, 3), None);
    assert_eq!(rollback(&[3.0, 4.5, 4.5, 4.5], 0), None);
}

#[test]
fn an_incident_is_logged_and_is_unhealthy_if_it_has_ended_the_trainer() {
    for kind in [IncidentKind::Fault, IncidentKind::RecurringFault, IncidentKind::NonFinite] {
        let incident = Some(TrainerIncident { kind, round: 3, time: NOW, text: "gpu7".into() });
        let mut status = NodeStatus { incident, has_trainer: false, ..example() };
        assert!(StatusLog::default().lines(&status, &commands()).concat().contains("gpu7"));
        assert_eq!(status.health(NOW) == NodeHealth::Healthy, kind == IncidentKind::Fault);
        status.has_trainer = true;
        assert_eq!(status.health(NOW), NodeHealth::Healthy);
    }
}

#[test]
fn the_forecast_ignores_pauses_and_rounds_that_were_not_timed() {
    let mut status = example();
    let last = status.rounds[2].clone();
    let pause = RoundStatus { seconds: 86_400.0, ..last.clone() };
    status.rounds.extend([pause, RoundStatus { seconds: 0.0, is_timed: false, ..last }]);
    assert_eq!(fact(&status, "progress").text(), "30.0% (27 k of 90 k tokens)");
    assert_eq!(fact(&status, "throughput").text(), "4.5 k tokens/s (2 s per round)");
    assert_eq!(fact(&status, "time left").text(), "14 s (round 3 of about 10)");
    assert_eq!(fact(&status, "held-out loss").text(), "1.5000 (after 2 rounds; books 1.2500)");
    status.wait = NO_TRAINERS;
    assert_eq!(fact(&status, "time left").value, "–");
}

#[test]
fn members_and_disputes_are_shown() {
    let mut status = example();
    let id = PeerId::from_index;
    assert_eq!(fact(&status, "david").text(), "offline (the peer is silent; 1 vote, 2 shares)");
    assert_eq!(
        fact(&status, "<!-- sections -->").value,
        "connected, training unaudited, update refused"
    );
    // Two nodes without open ports.
    for it in &mut status.members {
        it.reached_us = None;
        it.received_bytes = 0;
    }
    assert_eq!(fact(&status, "david").severity, Severity::Waiting);

    let span = SpanId { first: 0, author: id(4) };
    let challenging = vec![id(3)];
    let dispute = OpenDispute { challenger: id(3), moves: 2, turn: Some(id(4)), seconds_left: 90 };
    let replaying = vec![];
    let attesting = vec![];
    let disputes = vec![dispute];
    let audit = OpenAudit { span, end: 2, replaying, attesting, challenging, disputes };
    status.audits.open.push(audit);
    let dispute = fact(&status, "david, rounds 0 to 1");
    let words = "; dispute with <!-- sections -->: move 3 is david's, within 1 min 30 s";
    assert_eq!(dispute.value, format!("challenged by <!-- sections -->{words}"));
    assert_eq!(dispute.severity, Severity::Warning);
    status.has_trainer = false;
    status.audits.own_pending = 1;
    status.audits.due_moves = 1;
    assert_eq!(fact(&status, "trainer").severity, Severity::Warning);
}

#[test]
fn a_member_without_a_trainer_learns_that_it_can_still_be_challenged() {
    let mut status = NodeStatus { has_trainer: false, ..example() };
    assert_eq!(status.challenge_notice(&commands()), None);
    status.audits.answer_seconds = Some(90);
    let notice = fact(&status, "challenges");
    assert!(notice.detail.contains("within 1 min 30 s"), "{notice:?}");
    assert_eq!(notice.command.unwrap(), "start pool");
    status.pool = None;
    assert_eq!(fact(&status, "challenges").command.unwrap(), "start auditor");
}

#[test]
fn the_end_of_a_run_says_when_a_member_may_stop() {
    let mut status = NodeStatus { phase: NodePhase::Auditing, ..example() };
    status.audits.settle_seconds = 90;
    status.counted_tokens = 100_000;
    assert!(fact(&status, "phase").detail.contains("`finished`: about 1 min 30 s after"));
    assert!(fact(&status, "progress").detail.starts_with("100 k tokens; 90 k were planned"));
    status.phase = NodePhase::Finished;
    assert!(fact(&status, "phase").detail.contains("you may stop this member"));
}

#[test]
fn a_suspended_member_learns_what_follows() {
    let mut status = NodeStatus { phase: NodePhase::Suspended, ..example() };
    let concession = ConvictionStatus {
        id: status.member,
        name: "anna".into(),
        round: 2,
        offence: Offence::Conceded,
        lost: Amount(0),
        proof_hash: None,
        proof: None,
    };
    for sanction in ["reinstate it this once", "back its removal"] {
        status.convictions.push(concession.clone());
        let detail = fact(&status, "phase").detail;
        assert!(detail.contains(sanction) && detail.contains("faulty hardware"), "{detail}");
    }
}

#[test]
fn a_node_without_a_third_of_its_validators_asks_for_an_invitation() {
    let mut status = NodeStatus { phase: NodePhase::TooFewMembers, ..example() };
    assert!(!fact(&status, "phase").detail.contains("invitation"));
    for member in &mut status.members {
        member.route = None;
    }
    assert!(fact(&status, "phase").detail.contains("it needs a new invitation"));
    status.has_untrusted_ledger = true;
    assert_eq!(fact(&status, "phase").command.unwrap(), "join FILE");
}

#[test]
fn only_validators_are_asked_to_vote() {
    let mut status = example();
    let backers = vec![PeerId::from_index(4)];
    let changes = "admit eve".into();
    status.proposals =
        vec![ProposalStatus { id: "7".into(), changes, backers, votes: 1, total_votes: 4 }];
    assert_eq!(fact(&status, "proposal").command.unwrap(), "vote 7");
    status.members[0].votes = 0;
    assert_eq!(fact(&status, "proposal").command, None);
}

#[test]
fn a_pool_shows_its_layers_and_the_memory_that_it_lacks() {
    let mut status = example();
    for (name, text) in [
        ("desk", "layers 0 to 4 (96.0 MiB, 12 ms round trip)"),
        ("<script>lap\u{fffd}top", "layer 5 (96.0 MiB, 12 ms round trip)"),
        ("attic", "spare (96.0 MiB, 12 ms round trip)"),
        ("capacity", "1.5 M parameters (the model has 1 M parameters)"),
        ("next size", "2.25 M parameters (needs another machine with 80.0 MiB)"),
    ] {
        assert_eq!(fact(&status, name).text(), text);
    }
    status.pool.as_mut().unwrap().largest_parameters = None;
    let waiting = fact(&status, "capacity");
    assert!(waiting.severity == Severity::Warning && waiting.detail.ends_with("with 80.0 MiB"));
}

#[test]
fn a_stall_is_logged_once_then_with_backoff_and_when_it_ends() {
    let mut log = StatusLog::default();
    let mut lines = |time, stalled_seconds| {
        let mut status = NodeStatus { time, stalled_seconds, ..example() };
        status.members.truncate(2);
        log.lines(&status, &commands())
    };
    assert_eq!((lines(0, None).len(), lines(1, None).len()), (3, 0));
    let day = (60..=86_400).step_by(60);
    let times: Vec<_> = day.filter(|time| !lines(*time, Some(*time)).is_empty()).collect();
    assert_eq!((&times[..5], times.len()), (&[60, 120, 180, 300, 540][..], 13), "{times:?}");
    let end = lines(86_460, None).concat();
    assert!(end.starts_with("phase: training, after 1 d 00 h of \"stalled\""), "{end}");
}

#[test]
fn a_flapping_peer_cannot_flood_the_log_and_its_departure_is_logged() {
    let mut log = StatusLog::default();
    let mut status = example();
    let mut count = 0;
    for time in 0..3600 {
        status.time = time;
        status.members[3].route = (time % 2 == 0).then(String::new);
        count +=
            log.lines(&status, &commands()).iter().filter(|it| it.contains("member d")).count();
    }
    assert!((100..200).contains(&count), "{count}");
    status.members.pop();
    assert_eq!(log.lines(&status, &commands()), ["member david: no longer in the federation"]);
}
