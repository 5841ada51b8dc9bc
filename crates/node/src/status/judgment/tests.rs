use std::ops::Range;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{Amount, Doubt, ModelHistory, Offence, Seat};
use neuroshard_train::provenance::ConvictedWork;

use super::*;
use crate::status::example;
use crate::*;

const NOW: u64 = 1_000_004;
const NO_TRAINERS: RoundWait =
    RoundWait::Quorum { ready: 0.5, needed: 0.667, lacks_trainers: true };

fn judge(status: &NodeStatus) -> Judgment {
    let commands = StartCommands {
        node: "start node".into(),
        trainer: "start trainer".into(),
        auditor: "start auditor".into(),
        vote: "vote".into(),
        propose: "propose".into(),
        invite: "invite".into(),
        chat: "chat".into(),
        ..StartCommands::default()
    };
    status.judgment(&commands, NOW)
}

/// The verdict and the command of the first duty.
fn duty(status: &NodeStatus) -> (String, String) {
    let first = judge(status).duties.remove(0);
    (first.verdict, first.command.unwrap_or_default())
}

fn expect(verdict: &str, command: &str) -> (String, String) {
    (verdict.to_owned(), command.to_owned())
}

/// bern and jena, who both train and vote.
fn two_labs() -> NodeStatus {
    let mut status = NodeStatus { checks: None, missing: Vec::new(), ..example() };
    status.members.truncate(2);
    (status.members[0].name, status.members[1].name) = ("bern".into(), "jena".into());
    status
}

/// erin, whom the ledger has since deleted, was convicted for round 1.
fn with_cheater() -> NodeStatus {
    let conviction = ConvictionStatus {
        id: PeerId::from_index(5),
        seat: Seat(5),
        name: "erin".into(),
        caught_by: None,
        round: 1,
        offence: Offence::FalseTraining,
        was_challenged: None,
        lost: Amount(0),
        proof_hash: None,
        proof: None,
    };
    let work = WorkTotals { tokens: 1000, replayed_tokens: 259, ..WorkTotals::default() };
    let rounds_in_model = vec![Range { start: 0, end: 3 }];
    let ConvictionStatus { id: author, seat, round, offence, .. } = conviction;
    let doubts = vec![Doubt { seat, author, round, offence, end: 3, batches: 0, is_kept: false }];
    let history = ModelHistory { doubts, first_rounds: [(seat, 0)].into(), ..Default::default() };
    let fraud = Some(FraudStatus { history, is_agreed: true, ..FraudStatus::default() });
    let convictions = vec![conviction];
    NodeStatus { convictions, fraud, work, rounds_in_model, checks: None, ..example() }
}

fn history(status: &mut NodeStatus) -> &mut ModelHistory {
    &mut status.fraud.as_mut().unwrap().history
}

fn proposal(backer: u64, rollback: Option<u64>) -> ProposalStatus {
    ProposalStatus {
        id: "abc".into(),
        changes: "optim.lr = 0.1".into(),
        rollback,
        backers: vec![PeerId::from_index(backer)],
        votes: 1,
        total_votes: 4,
        ..ProposalStatus::default()
    }
}

#[test]
fn a_run_that_waits_or_has_slowed_down_says_for_whom() {
    let mut status = two_labs();
    assert!(judge(&status).summary.starts_with("2 members are training"));
    status.members[1].is_training = false;
    let waiting = NodeStatus { wait: NO_TRAINERS, ..status.clone() };
    assert!(judge(&waiting).summary.starts_with("The run waits for jena's trainer."));
    assert_eq!(duty(&waiting), expect("The run waits for jena's trainer", ""));

    status.members[1].route = None;
    for votes in [0, 1] {
        status.members[1].votes = votes;
        status.members[0].reached_us = Some(0);
        let summary = judge(&status).summary;
        assert!(summary.starts_with("1 member is training"), "{summary}");
        assert!(summary.ends_with("jena is offline; training goes on at half speed."), "{summary}");
    }
    status.phase = NodePhase::TooFewMembers;
    let Judgment { summary, duties, .. } = judge(&status);
    assert!(summary.contains("is paused") && !summary.contains("training"), "{summary}");
    let detail = &duties[0].detail;
    assert!(detail.contains("ask jena to start again"), "{detail}");
    assert!(!detail.contains("UDP") && !detail.contains("invitation"), "{detail}");
}

#[test]
fn the_most_severe_duty_comes_first_with_its_command() {
    let mut status = example();
    assert_eq!(duty(&status), expect("No", ""));
    status.tolerance.consensus.essential = vec![PeerId::from_index(2)];
    assert_eq!(duty(&status), expect("No, but there is no spare", "invite"));
    status.proposals.push(proposal(2, None));
    assert_eq!(duty(&status), expect("Yes: proposal awaits your vote", "vote abc"));
    let detail = judge(&status).duties.remove(0).detail;
    assert!(detail.contains("optim.lr") && detail.contains("To decline"), "{detail}");
    status.has_trainer = false;
    status.audits.due_moves = 1;
    assert_eq!(duty(&status), expect("Yes: trainer needed for a dispute", "start trainer"));
    status.phase = NodePhase::Stopped;
    assert_eq!(duty(&status), expect("Yes: stopped", "start node"));
    let finished = NodeStatus { phase: NodePhase::Stopped, wait: RoundWait::Nothing, ..example() };
    assert_eq!(duty(&finished), expect("No", "chat"));
    status.stops_at = Some(NOW);
    assert_eq!(duty(&status), expect("No", "chat"));
    assert!(judge(&status).summary.starts_with("The demo has ended."));
}

#[test]
fn only_a_running_member_with_votes_is_told_to_propose_vote_or_invite() {
    let mut spare = example();
    spare.tolerance.consensus.essential = vec![PeerId::from_index(2)];
    let asked = NodeStatus { proposals: vec![proposal(2, None)], ..example() };
    let lost =
        NodeStatus { missing: vec![(example().member, AwaitedPart::LostUpdate)], ..example() };
    let mut diverged = example();
    diverged.losses.divergence = Some(LossDivergence { evidence: "x".into(), rollback: Some(0) });
    let lost_file = Some(LostFile { path: "x".into(), rollback: Some(0) });
    for mut status in
        [spare, asked, lost, diverged, cheated(), NodeStatus { lost_file, ..example() }]
    {
        let steers = |status: &NodeStatus| {
            let mut commands = judge(status).duties.into_iter().filter_map(|duty| duty.command);
            commands.any(|it| ["propose", "vote", "invite"].iter().any(|word| it.starts_with(word)))
        };
        assert!(steers(&status), "{:?}", judge(&status));
        assert!(!steers(&NodeStatus { phase: NodePhase::Stopped, ..status.clone() }));
        status.members[0].votes = 0;
        assert!(!steers(&status), "{:?}", judge(&status));
    }
}

/// The model still has erin's rounds.
fn cheated() -> NodeStatus {
    let mut status = with_cheater();
    let rounds_in_model = vec![Range { start: 0, end: 2 }];
    let author = status.convictions[0].id;
    status.convicted_work.push(ConvictedWork {
        author,
        round: 1,
        is_proven_false: true,
        rounds_in_model,
    });
    status
}

#[test]
fn a_proposer_sees_the_votes_and_is_not_asked_for_the_same_proposal() {
    let mut status = cheated();
    assert_eq!(duty(&status), expect("Yes: decide on a rollback", "propose --rollback 0"));
    status.proposals.push(proposal(1, Some(0)));
    let duties = judge(&status).duties;
    assert!(
        duties.iter().all(|duty| duty.command.is_none() && duty.verdict.starts_with("Only wait"))
    );
    assert!(duties[0].detail.contains("1 of 4 votes"), "{duties:?}");
}

#[test]
fn the_end_of_a_run_asks_only_to_keep_running() {
    let wait = RoundWait::Nothing;
    let mut status =
        NodeStatus { phase: NodePhase::Auditing, wait, has_trainer: false, ..example() };
    status.audits.answer_seconds = Some(90);
    assert_eq!(
        (judge(&status).duties.len(), duty(&status)),
        (1, expect("Only keep it running", ""))
    );
}

#[test]
fn a_host_is_asked_in_a_sentence_about_a_dismissed_volunteer() {
    let code = CodeStatus {
        name: "friend-2".into(),
        key: None,
        seated: Vec::new(),
        positions: Vec::new(),
        has_failed_check: true,
    };
    let hosting = Some(HostStatus { places: 1, taken: 0, applicants: 0, codes: vec![code] });
    let mut status = NodeStatus { hosting, ..example() };
    status.checks.as_mut().unwrap().record[0].is_barred = true;
    let verdict = "Yes: decide on the volunteer friend-2";
    assert_eq!(duty(&status), expect(verdict, "invite --volunteer friend-2"));
    status.hosting = None;
    assert_eq!(duty(&status), expect("No", ""));
}

#[test]
fn trust_is_not_green_with_false_doubted_or_unaudited_work_and_admits_what_it_has_missed() {
    let mut status = cheated();
    status.members.iter_mut().for_each(|member| member.is_unaudited = false);
    let trust = judge(&status).trust;
    assert!(
        trust.severity == Severity::Critical && trust.detail.starts_with("The model is not clean")
    );
    history(&mut status).rollbacks = vec![Range { start: 1, end: 2 }];
    assert_eq!(judge(&status).trust.verdict, "No: some work is in doubt");
    history(&mut status).seen_from = 3;
    assert_eq!(judge(&status).trust.verdict, "It may have false work");
    history(&mut status).doubts[0].is_kept = true;
    assert!(judge(&status).trust.detail.starts_with("The operators have voted to keep"));
    history(&mut status).rollbacks[0].start = 0;
    let trust = judge(&status).trust;
    assert!(trust.severity == Severity::Good && trust.detail.starts_with("The model is clean"));

    status.convictions.clear();
    status.members[0].is_unaudited = true;
    let trust = judge(&status).trust;
    assert!(trust.severity == Severity::Waiting && trust.detail.contains("Nobody can audit"));
    status.work.missed_rounds = 2;
    assert_eq!(judge(&status).trust.verdict, "25% or more replayed");
    status.work.replayed_tokens = 0;
    assert!(!judge(&status).trust.detail.contains("No work has been"));
}

#[test]
fn a_restore_point_that_would_bring_back_a_cheaters_work_is_refused() {
    let point =
        |round| RestorePointStatus { round, training_loss: Some(1.0), ..Default::default() };
    let marks = |status: &NodeStatus| {
        Vec::from_iter(status.losses.restore_points.iter().map(|it| (it.taint, it.is_refused())))
    };
    let [doubted, is_false] = [Taint::DoubtedWork, Taint::FalseUpdate].map(Some);
    let mut status = with_cheater();
    status.losses.restore_points = [0, 1, 2].map(point).into();
    status.mark_restore_points(|_, _| false);
    assert_eq!(marks(&status), [(None, false), (doubted, false), (is_false, false)]);

    // Only the ledger's totals tell a node that has missed the rollback.
    let mut late = status.clone();
    history(&mut late).seen_from = 3;
    late.mark_restore_points(|_, round| round > 0);
    (status.round, status.rounds_in_model) = (5, vec![0..0, 4..5]);
    history(&mut status).rollbacks = vec![Range { start: 0, end: 3 }];
    status.mark_restore_points(|_, _| false);
    for mut status in [status, late] {
        assert_eq!(marks(&status), [(None, false), (doubted, true), (is_false, true)]);
        status.losses.restore_points[0].training_loss = Some(5.0);
        assert_eq!(status.losses.best_point(f64::INFINITY), Some(0));
        status.proposals.push(proposal(2, Some(2)));
        assert_eq!(duty(&status), expect("Yes: proposal would bring back a cheater's work", ""));
    }
}

#[test]
fn the_loss_is_judged_since_the_last_rollback() {
    let mut curves = Curves::default();
    for (step, loss) in [6.0, 4.0, 3.0, 2.0, 6.0, 5.0].into_iter().enumerate() {
        for tag in [TRAINING_LOSS, HELDOUT_LOSS] {
            curves.series.entry(tag.into()).or_default().add([2.0 * step as f64 + 1.0, loss]);
        }
    }
    let mut status = example();
    for (since, verdict) in
        [(0, "Not any more: loss 5.00"), (8, "Yes: loss 5.00"), (12, "Too early to tell")]
    {
        status.losses.since = since;
        status.losses.update([].into_iter(), &Default::default(), &curves, 50_000);
        assert_eq!(judge(&status).learning.verdict, verdict);
    }
}

#[test]
fn names_and_settings_keep_their_spelling() {
    let remarks = ["optim.lr = 1", "jena's job", "the run waits", "", "älter."];
    let sentences = ["optim.lr = 1.", "jena's job.", "The run waits.", "", "älter."];
    assert_eq!(remarks.map(|remark| two_labs().sentence(remark)), sentences);
}

#[test]
fn a_rollback_is_offered_while_the_weights_have_work_that_is_in_doubt() {
    let mut status = with_cheater();
    let seat = status.members[3].seat;
    let point = |round| RestorePointStatus { round, ..Default::default() };
    status.losses.restore_points = [6, 12, 18].map(point).into();
    status.round = 20;
    history(&mut status).first_rounds = [(seat, 7)].into();
    let mut offer = |offence, standing, is_agreed| {
        let doubt = &mut history(&mut status).doubts[0];
        *doubt = Doubt { seat, round: 14, end: 16, offence, ..*doubt };
        status.fraud.as_mut().unwrap().is_agreed = is_agreed;
        status.members[3].standing = standing;
        let duty = judge(&status).duties.remove(0);
        assert_eq!(duty.command.as_deref(), Some("propose --rollback 6"));
        let (_, other) = duty.detail.split_once("propose --")?;
        Some(other.split(' ').next()?.to_owned())
    };
    assert_eq!(offer(Offence::FalseTraining, Standing::Removed, true).unwrap(), "keep");
    assert_eq!(offer(Offence::Conceded, Standing::Active, true).unwrap(), "keep");
    assert_eq!(offer(Offence::TimedOut, Standing::Suspended, false).unwrap(), "reinstate");
    assert_eq!(offer(Offence::TimedOut, Standing::Removed, false), None);
}
