//! Why a node that takes part may still be of no use: divergence, wasted work, faulty hardware.

use neuroshard_diloco::spool::{IncidentKind, TrainerIncident};

use crate::{Fact, NodePhase, NodeStatus, RoundStatus, Severity, StartCommands, Topic};

impl NodeStatus {
    /// The phase of a node whose model has diverged.
    #[doc(hidden)]
    pub fn divergence(&self, commands: &StartCommands) -> Option<Fact> {
        let (evidence, rollback) = match &self.losses.divergence {
            Some(divergence) => (divergence.evidence.clone(), divergence.rollback),
            None => {
                let incident = self.fatal_incident(IncidentKind::NonFinite)?;
                let evidence = format!("{}, so the trainer has ended", incident.text);
                (evidence, self.losses.best_point(f64::INFINITY))
            }
        };
        let fact = critical("diverged");
        Some(match rollback {
            _ if self.phase != NodePhase::Training => fact.detail(evidence),
            Some(round) => {
                let fact = fact.detail(format!("{evidence}; {ROLL_BACK}"));
                self.offer_rollback(fact, round, commands, self.time)
            }
            None => fact.detail(format!("{evidence}; {NO_RESTORE_POINT}")),
        })
    }

    /// The phase of a node whose trainer has given up on its hardware.
    pub(super) fn hardware_failure(&self, commands: &StartCommands) -> Option<Fact> {
        let text = &self.fatal_incident(IncidentKind::RecurringFault)?.text;
        let detail = format!("{text}; it has recurred, so start the trainer on other hardware");
        Some(critical("faulty hardware").detail(detail).fix_with(&commands.trainer))
    }

    /// The incident of this `kind` that has ended the trainer, unless one has worked since.
    fn fatal_incident(&self, kind: IncidentKind) -> Option<&TrainerIncident> {
        let is_needed = self.phase == NodePhase::Training && !self.has_trainer;
        let last_update = self.own()?.last_update;
        self.incident
            .as_ref()
            .filter(|it| is_needed && it.kind == kind && last_update <= Some(it.round))
    }

    /// A warning for a day after a hardware fault.
    #[doc(hidden)]
    pub fn fault_notice(&self) -> Option<Fact> {
        let incident = self.incident.as_ref().filter(|it| {
            it.kind != IncidentKind::NonFinite && self.time.saturating_sub(it.time) < NOTICE_SECONDS
        })?;
        let fact = Fact::new("self-check", format!("failed in round {}", incident.round));
        let detail = format!("{}; have the machine tested. That work was withheld", incident.text);
        Some(fact.detail(detail).at(incident.time).with_severity(Severity::Warning))
    }

    /// The phase of a node whose running trainer has mostly worked in vain.
    pub fn wasted_work(&self) -> Option<Fact> {
        if !self.has_trainer || self.phase != NodePhase::Training {
            return None;
        }
        // A volunteer starts a node for each seat, and earlier seats say nothing about this one.
        let since = if self.is_volunteer() { self.started } else { 0 };
        let trained = self.rounds.iter().rev().filter(|it| it.was_training && it.time >= since);
        let is_refused = |done: &RoundStatus| done.refused.iter().any(|it| it.0 == self.member);
        if let Some(rounds) = mostly(trained.clone(), is_refused) {
            return Some(critical("updates refused").detail(format!("in {rounds}; {SUSPECTS}")));
        }
        // The weights are known only with the outer step, which waits for the next snapshot.
        let stepped = trained.clone().filter(|done| done.outer_state.is_some());
        if let Some(rounds) = mostly(stepped, |done| done.down_weighted.contains(&self.member)) {
            let cause = if self.own()?.is_private { PRIVATE_LIMITS } else { SUSPECTS };
            let detail = format!("in {rounds}: they count, but hardly move the model; {cause}");
            return Some(critical("updates down-weighted").detail(detail));
        }
        let rounds = mostly(trained, |done| !done.counted.contains(&self.member))?;
        let remedy = if self.is_volunteer() { SLOW_VOLUNTEER } else { SLOW_MEMBER };
        let detail = format!("{rounds} have closed without its update; {remedy}");
        Some(critical("too slow for this federation").detail(detail))
    }

    pub(super) fn restore_topic(&self) -> Topic {
        let points = self.losses.restore_points.iter().rev();
        let facts = points.map(|point| {
            let severity = if point.taint.is_some() { Severity::Warning } else { Severity::Good };
            let name = format!("before round {}", point.round);
            Fact::new(name, point.describe_losses()).with_severity(severity)
        });
        Topic { title: "Restore points", facts: facts.collect() }
    }
}

fn critical(phase: &str) -> Fact {
    Fact::new("phase", phase).with_severity(Severity::Critical)
}

/// Says how many of the `newest` rounds are lost, if that is over 60% and has not just ended. A
/// trainer whose updates all count late loses half of the rounds, but little work.
fn mostly<'a>(
    newest: impl Iterator<Item = &'a RoundStatus>,
    is_lost: impl Fn(&RoundStatus) -> bool,
) -> Option<String> {
    let judged = Vec::from_iter(newest.take(MAX_JUDGED_ROUNDS).map(is_lost));
    let all = judged.len();
    let lost = judged.iter().filter(|is_lost| **is_lost).count();
    let is_most = all >= MIN_JUDGED_ROUNDS && 5 * lost > 3 * all;
    (is_most && !judged.starts_with(&[false, false]))
        .then(|| format!("{lost} of the last {all} rounds"))
}

const ROLL_BACK: &str = "roll back while that restore point is kept, and remove the cause in the \
    same amendment, for example with a lower `--set optim.lr`";
const NO_RESTORE_POINT: &str = "no restore point is known to be better: propose a lower optim.lr, \
    or found a new federation";
const SUSPECTS: &str = "test the trainer's machines, and check its release and any private text";
const PRIVATE_LIMITS: &str = "a private text that differs from the others can cause that, so it \
    need not be a fault";
const SLOW_VOLUNTEER: &str = "it will lose its place unless it gets more compute or bandwidth";
const SLOW_MEMBER: &str = "check that the trainer does not hang, and give it more compute or \
    bandwidth, or ask the validators for fewer shares";
const MIN_JUDGED_ROUNDS: usize = 4;
const MAX_JUDGED_ROUNDS: usize = 10;
const NOTICE_SECONDS: u64 = 24 * 3600;
