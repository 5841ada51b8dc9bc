//! Tests of the human-readable status, the health check and the changes of states.

use neuroshard_base::event::Event;
use neuroshard_diloco::dispute::{DisputedPart, TraceLevel};
use neuroshard_diloco::spool::IncidentKind;
use neuroshard_protocol::{Amount, Offence, SpanId};

use super::curves::{Curves, TRAINING_LOSS};
use super::events::states::StateWatch;
use super::*;
use crate::{Fact, FederationEvent, NodeHealth, OpenAudit, OpenDispute, Severity, StartCommands};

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
        ..StartCommands::default()
    }
}

fn fact(status: &NodeStatus, name: &str) -> Fact {
    let mut facts = status.topics(&commands(), NOW).into_iter().flat_map(|topic| topic.facts);
    facts.find(|fact| fact.name == name).unwrap()
}

/// The lines that are logged for the status at `time`.
fn changes(watch: &mut StateWatch, status: &NodeStatus, time: u64) -> Vec<String> {
    let changes = watch.follow(&NodeStatus { time, ..status.clone() }, &commands());
    changes.iter().map(|change| change.notice().to_string()).collect()
}

#[test]
fn only_faults_are_unhealthy() {
    let in_phase = |phase| NodeStatus { phase, ..example() };
    let queued = NodeStatus { wait: NO_TRAINERS, has_trainer: false, ..example() };
    for (status, health, words) in [
        (example(), NodeHealth::Healthy, "training (round 3 waits for david (computing; offline))"),
        (queued, NodeHealth::Healthy, "more than 67% of the shares; david is offline"),
        (in_phase(NodePhase::CatchingUp), NodeHealth::Healthy, "catching up"),
        (in_phase(NodePhase::Finished), NodeHealth::Healthy, "you may stop"),
        (in_phase(NodePhase::TooFewMembers), NodeHealth::Unhealthy, "not connected: david"),
        (in_phase(NodePhase::Abstaining), NodeHealth::Unhealthy, "`vote_at_once`"),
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
            curves.series.entry(TRAINING_LOSS.into()).or_default().add([round as f64 + 1.0, loss]);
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
        let watch = &mut StateWatch::default();
        let lines = [NOW, NOW + 5].map(|time| changes(watch, &status, time));
        assert!(lines.concat().concat().contains("gpu7"));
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
    let progress = "30.0% (27 k of 90 k tokens; the volunteers' tokens come on top)";
    assert_eq!(fact(&status, "progress").text(), progress);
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
    let narrowing = vec![DisputedPart { level: TraceLevel::Tile, name: "a row".into(), among: 9 }];
    let event = FederationEvent::Narrowed { author: "david".into(), narrowing, is_proven: false };
    status.events.push(EventRecord { sequence: 1, block: 1, time: NOW, event });
    assert_eq!(fact(&status, "david, rounds 0 to 1").detail, "→ a row (1 of 9 tiles)");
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
    assert_eq!(notice.command, None, "no job has anything to answer yet");
    assert_eq!(status.challenge_notice(&commands()).unwrap().command.unwrap(), "start pool");
    status.pool = None;
    assert_eq!(status.challenge_notice(&commands()).unwrap().command.unwrap(), "start auditor");
}

#[test]
fn the_end_of_a_run_says_when_a_member_may_stop() {
    let mut status = NodeStatus { phase: NodePhase::Auditing, ..example() };
    status.audits.settle_seconds = 90;
    status.counted_tokens = 100_000;
    assert!(fact(&status, "phase").detail.contains("in about 1 min 30 s"));
    assert!(fact(&status, "progress").detail.starts_with("100 k tokens; 90 k were planned"));
    status.phase = NodePhase::Finished;
    assert!(fact(&status, "phase").detail.contains("you may stop this member"));
}

fn concession() -> ConvictionStatus {
    ConvictionStatus {
        id: example().member,
        seat: example().seat,
        caught_by: None,
        name: "anna".into(),
        round: 2,
        offence: Offence::Conceded,
        was_challenged: None,
        lost: Amount(0),
        proof_hash: None,
        proof: None,
    }
}

#[test]
fn a_suspended_member_learns_what_follows() {
    let mut status = NodeStatus { phase: NodePhase::Suspended, ..example() };
    for sanction in ["reinstate it this once", "back its removal"] {
        status.convictions.push(concession());
        let detail = fact(&status, "phase").detail;
        assert!(detail.contains(sanction) && detail.contains("faulty hardware"), "{detail}");
    }
}

#[test]
fn a_node_without_a_third_of_its_validators_asks_for_an_invitation() {
    let mut status = NodeStatus { phase: NodePhase::TooFewMembers, ..example() };
    assert!(!fact(&status, "phase").detail.contains("invitation"));
    for member in &mut status.members {
        (member.route, member.received_bytes) = (None, 0);
    }
    assert!(fact(&status, "phase").detail.contains("it needs a new invitation"));
    status.has_untrusted_ledger = true;
    assert_eq!(fact(&status, "phase").command.unwrap(), "join FILE");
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
fn a_stall_is_logged_once_it_has_lasted_then_with_backoff_and_when_it_ends() {
    let watch = &mut StateWatch::default();
    let mut status = example();
    status.members.truncate(2);
    assert_eq!([0, 1].map(|time| changes(watch, &status, time).len()), [3, 0]);
    status.stalled_seconds = Some(90);
    let day = (60..=86_400).step_by(60);
    let times = Vec::from_iter(day.filter(|time| !changes(watch, &status, *time).is_empty()));
    assert_eq!((&times[..4], times.len()), (&[120, 420, 780, 1500][..], 10), "{times:?}");
    status.stalled_seconds = None;
    let end = changes(watch, &status, 86_460).concat();
    assert!(end.starts_with("phase: training, after 1 d 00 h of \"stalled\""), "{end}");
}

#[test]
fn a_flapping_peer_cannot_flood_the_log() {
    for period in [1, 10, 100] {
        let watch = &mut StateWatch::default();
        let mut status = example();
        let mut count = 0;
        for time in 0..3600 {
            status.members[3].route = (time / period % 2 == 0).then(String::new);
            count += changes(watch, &status, time).concat().matches("member david").count();
        }
        assert!(count < 20, "{count}");
        // Once it stays away, that is reported.
        let lines = [3600, 4600].map(|time| changes(watch, &status, time)).concat().concat();
        assert!(lines.contains("warning: member david: offline"), "{lines}");
    }
}

#[test]
fn neither_can_a_peer_whose_absence_is_harmless() {
    let watch = &mut StateWatch::default();
    let mut status = example();
    status.members[3].votes = 0;
    let mut count = 0;
    for time in 0..3600 {
        status.members[3].route = (time % 2 == 0).then(String::new);
        count += changes(watch, &status, time).concat().matches("member david").count();
    }
    assert!(count < 20, "{count}");
}

#[test]
fn a_halt_names_the_validators_at_fault_even_if_they_are_connected() {
    let mut status = NodeStatus { phase: NodePhase::TooFewMembers, ..example() };
    status.members[3].route = Some(String::new());
    status.members[3].withholds_vote = true;
    let detail = fact(&status, "phase").detail;
    assert!(detail.contains("not voting: david") && !detail.contains("not connected"), "{detail}");
    status.members[3].is_silent = true;
    let detail = fact(&status, "phase").detail;
    assert!(detail.contains("not responding: david") && detail.contains("disk"), "{detail}");
    assert_eq!(fact(&status, "david").value, "not responding");
}

#[test]
fn a_round_that_has_long_needed_an_upload_names_the_remedy_before_it_counts_as_stalled() {
    let missing = vec![(PeerId::from_index(4), AwaitedPart::Upload)];
    let wait = RoundWait::Quorum { ready: 0.5, needed: 0.67, lacks_trainers: false };
    let mut status = NodeStatus { missing, wait, rounds: Vec::new(), ..example() };
    status.started = status.time - 5;
    assert_eq!(fact(&status, "phase").command, None);
    status.started = status.time - 60;
    let state = fact(&status, "phase");
    assert_eq!(state.command.unwrap(), "propose --set federation.tokens=90001");
    assert_eq!(state.severity, Severity::Good, "a large update takes that long too");
}

#[test]
fn an_update_that_cannot_arrive_is_named_with_its_remedy_on_both_sides() {
    let own =
        NodeStatus { missing: vec![(example().member, AwaitedPart::LostUpdate)], ..example() };
    let missing = vec![(PeerId::from_index(4), AwaitedPart::Upload)];
    let mut other = NodeStatus { missing, stalled_seconds: Some(90), ..example() };
    other.members[2].name = "clara".into();
    other.members[2].lacks_update = true;
    assert!(fact(&other, "phase").detail.contains("the upload has not reached clara;"));
    assert!(fact(&other, "phase").detail.contains("a bad link there"));
    assert!(!fact(&own, "phase").detail.contains("has not reached"));
    other.members.iter_mut().for_each(|member| member.lacks_update = true);
    assert!(fact(&other, "phase").detail.contains("the author's first"));
    for (status, words) in [(own, "has lost its update"), (other, "david (uploading; offline)")] {
        let state = fact(&status, "phase");
        assert!(state.severity >= Severity::Warning && state.detail.contains(words), "{state:?}");
        assert_eq!(state.command.unwrap(), "propose --set federation.tokens=90001");
    }
}

#[test]
fn a_round_that_needs_every_trainer_names_the_setting_behind_that() {
    let mut status = NodeStatus { wait: NO_TRAINERS, ..example() };
    status.tolerance.training.essential = vec![PeerId::from_index(4)];
    for name in ["phase", "rounds"] {
        assert!(fact(&status, name).detail.contains("federation.byzantine_fraction"), "{name}");
    }
}

#[test]
fn a_down_weighted_update_still_counts_and_is_not_called_refused() {
    let mut status = example();
    let own = status.member;
    status.rounds[1].down_weighted = vec![own];
    // The outer step of the last round is still to come.
    status.rounds[2].outer_state = None;
    let state = status.member_state(&status.members[0]);
    assert_eq!(state.value, "this member, training, update down-weighted");
    assert!(state.detail.starts_with("in round 1: it counted"), "{state:?}");
    assert_eq!(fact(&status, "down-weighted").value, "in round 1");
    status.rounds[2].outer_state = status.rounds[1].outer_state;
    assert_eq!(status.member_state(&status.members[0]).value, "this member, training");
}

#[test]
fn a_member_that_does_not_train_is_said_to_do_what_it_does() {
    let id = PeerId::from_index;
    let mut status = NodeStatus { wait: NO_TRAINERS, ..example() };
    for (member, name) in status.members.iter_mut().zip(["anna", "ben", "clara"]) {
        (member.name, member.is_training) = (name.into(), false);
    }
    let doing =
        |status: &NodeStatus| [0, 1, 2].map(|index| status.member_activity(&status.members[index]));
    status.members[1].last_update = Some(status.round);
    assert_eq!(doing(&status), ["preparing to train", "waiting for the round", "not training"]);
    assert_eq!(status.seconds_left(), None);

    let mut uploading = status.clone();
    uploading.members.iter_mut().for_each(|member| member.last_update = Some(status.round));
    assert!(fact(&uploading, "phase").detail.contains("hold the published updates"));

    let dispute = OpenDispute { challenger: id(2), moves: 0, turn: Some(id(3)), seconds_left: 90 };
    status.audits.open.push(OpenAudit {
        span: SpanId { first: 0, author: id(3) },
        end: 2,
        replaying: vec![id(1)],
        attesting: Vec::new(),
        challenging: vec![id(2)],
        disputes: vec![dispute],
    });
    let duties = ["auditing clara", "disputing the work of clara", "answering a challenge by ben"];
    assert_eq!(doing(&status), duties);
    assert!(fact(&status, "phase").detail.contains("anna is auditing clara"));
    // An audit is part of the usual pace, unless the trainers stay away.
    assert_eq!(status.seconds_left(), Some(14.0));
    assert_eq!(NodeStatus { time: NOW + 3600, ..status.clone() }.seconds_left(), None);
    // The last audits follow the end of the run.
    assert_eq!(doing(&NodeStatus { wait: RoundWait::Nothing, ..status.clone() }), duties);

    status.has_trainer = false;
    assert_eq!(doing(&status)[0], "not training");
    status.phase = NodePhase::CatchingUp;
    assert_eq!(doing(&status)[0], "catching up");
    assert_eq!(fact(&status, "phase").detail, "with round 3");
}

#[test]
fn progress_and_time_left_follow_whatever_ends_the_run() {
    assert_eq!(example().progress_text(), "30.0%, round 3 of about 10");
    let almost = NodeStatus { counted_tokens: 89_999, ..example() };
    assert_eq!(almost.progress_text(), "99.9%, round 3 of about 4");
    assert_eq!(almost.seconds_left(), Some(2.0));
    let private = NodeStatus { max_rounds: Some(4), ..example() };
    assert_eq!(private.progress_text(), "75.0%, round 3 of about 4");
    assert!(fact(&private, "progress").detail.contains("ends the run after 4 rounds"));
    let mut grown = example();
    grown.rounds[1].grown_to = Some(2_000_000);
    grown.rounds[2].seconds = 10.0;
    assert_eq!(grown.seconds_left(), Some(70.0));
    let stalled = NodeStatus { stalled_seconds: Some(90), ..example() };
    let crashed = NodeStatus { time: NOW - 60, ..example() };
    let crashed_demo = NodeStatus { stops_at: Some(NOW + 60), ..crashed.clone() };
    for status in [stalled, crashed, crashed_demo] {
        assert_eq!(fact(&status, "time left").value, "–");
        assert_eq!(fact(&status, "throughput").value, "–");
    }
}

#[test]
fn losses_and_durations_that_no_longer_hold_are_marked() {
    let mut status = example();
    status.losses.since = 4;
    for name in ["training loss", "held-out loss"] {
        assert!(fact(&status, name).detail.contains("before a rollback"), "{name}");
    }
    let caught_up = RoundStatus { is_timed: false, seconds: 0.0, ..status.rounds.remove(0) };
    assert!(caught_up.line(short_id).contains(" - s"));
}

#[test]
fn a_member_that_has_stopped_after_the_run_is_not_told_to_start_again() {
    let phase = NodePhase::Stopped;
    let mut status = NodeStatus { phase, wait: RoundWait::Nothing, ..example() };
    let state = fact(&status, "phase");
    assert_eq!((state.text().as_str(), state.command), ("stopped (the run is complete)", None));
    status.audits.ended_spans = 1;
    assert_eq!(fact(&status, "phase").command.unwrap(), "start node");
}

#[test]
fn a_timeout_is_not_called_a_conviction_and_uses_up_the_fault_tolerance() {
    let mut status = NodeStatus { phase: NodePhase::Suspended, has_trainer: false, ..example() };
    status.members[0].standing = Standing::Suspended;
    status.convictions.push(ConvictionStatus { offence: Offence::TimedOut, ..concession() });
    assert!(fact(&status, "slashed").detail.contains("does not show who was right"));
    assert!(fact(&status, "suspended").detail.contains("count as offline"));
    assert_eq!(fact(&status, "trainer").command, None);
}

#[test]
fn a_volunteer_is_shown_no_deposit_and_no_audit_rate() {
    let mut status = example();
    status.members[0].is_volunteer = true;
    assert_eq!(status.reward_topic().facts.len(), 1);
    assert_eq!(fact(&status, "balance").value, "5000 NEURO");
    assert!(status.own_topic().facts.iter().all(|fact| fact.name != "audit rate"));
}

#[test]
fn amounts_are_short_and_never_rounded_up() {
    let shown = [0, 5, 1999, 33_333, 99_999, 100_000, 123_456_789_999].map(Amount);
    let expected = ["0", "0.005", "1.99", "33.3", "99.9", "100", "123456789"];
    assert_eq!(shown.map(overview::round_amount), expected);
}
