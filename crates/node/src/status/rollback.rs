//! What convicted members have left in the model, and what it costs to undo that.

use neuroshard_base::event::{Event, Notice};
use neuroshard_page::count;
use neuroshard_protocol::participant::BackedRollbacks;
use neuroshard_protocol::{DoubtedWork, ModelHistory, Seat};
use neuroshard_train::provenance::ConvictedWork;
use serde::{Deserialize, Serialize};

use crate::{ConvictionStatus, Fact, NodeStatus, Severity, Standing, StartCommands, Taint};

/// What a node knows of work that is in doubt, and does about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FraudStatus {
    pub history: ModelHistory,
    /// Whether the ledger holds that history, so that the operators can vote to keep such work.
    pub is_agreed: bool,
    /// The restore point to which its policy rolls back without the operator.
    pub due_rollback: Option<u64>,
    /// The backings that it has made for that reason, and will withdraw by itself.
    pub backed_rollbacks: BackedRollbacks,
}

impl NodeStatus {
    /// The facts that decide which weights are clean.
    pub fn model_history(&self) -> ModelHistory {
        self.fraud.as_ref().map(|fraud| fraud.history.clone()).unwrap_or_default()
    }

    /// The restore point to which the node rolls back without its operator, if it does.
    pub fn due_rollback(&self) -> Option<u64> {
        self.fraud.as_ref()?.due_rollback
    }

    /// What a `conviction` has left in the model.
    pub fn work_of(&self, conviction: &ConvictionStatus) -> Option<&ConvictedWork> {
        let index = self.convictions.iter().position(|other| other.is_same(conviction))?;
        self.convicted_work.get(index)
    }

    /// A `conviction` in words, with the rounds of that member that are still in the weights.
    #[doc(hidden)]
    pub fn conviction_notice(&self, conviction: &ConvictionStatus) -> Notice {
        let notice = conviction.notice();
        let Some(remains) = self.work_of(conviction).map(ConvictedWork::describe_remains) else {
            return notice;
        };
        notice.detail(match self.work.missed_rounds {
            0 => remains,
            missed => format!("{remains}, but this node has missed {}", count(missed, "round")),
        })
    }

    /// Whose `work` is in doubt, why, and in which rounds.
    #[doc(hidden)]
    pub fn describe_doubt(&self, work: &DoubtedWork) -> String {
        let DoubtedWork { doubt, first_round, .. } = *work;
        let name = self.name(&doubt.author);
        let is_same = |it: &&ConvictedWork| (it.author, it.round) == (doubt.author, doubt.round);
        let remains = match self.convicted_work.iter().find(is_same) {
            _ if !work.is_certain => "this node has missed what became of its work".to_owned(),
            Some(seen) if self.work.missed_rounds == 0 => seen.describe_remains(),
            _ => format!("the weights have its work from round {first_round} on"),
        };
        format!("{name} was slashed because {}, and {remains}", doubt.offence)
    }

    /// Removing a cheater leaves its work in the model. What the nodes do not undo by themselves,
    /// the operators must undo or keep.
    pub(super) fn rollback_notice(&self, commands: &StartCommands, now: u64) -> Option<Fact> {
        let history = self.model_history();
        let mut doubted = history.doubted_work(self.round);
        doubted.retain(|work| work.is_certain);
        let first = doubted.first()?.first_round;
        let mut sentences = Vec::from_iter(doubted.iter().map(|work| self.describe_doubt(work)));
        if let Some(point) = self.due_rollback() {
            sentences.push(format!(
                "Nodes back a rollback to round {point} by themselves. It needs more than two \
                 thirds of the votes"
            ));
            let fact = Fact::new("rollback", "is being voted on").detail(sentences.join(". "));
            return Some(fact.with_severity(Severity::Waiting));
        }
        let points = self.losses.restore_points.iter().filter(|point| !point.is_undone);
        let point = points.map(|point| point.round).filter(|it| *it <= first).max().unwrap_or(0);
        sentences.extend(self.alternatives(&doubted));
        sentences.push(format!(
            "A rollback to round {point} removes that work, and costs {} of the model's {}",
            self.rounds_from(point),
            count(self.rounds_from(0), "round")
        ));
        if doubted.iter().any(|work| work.has_false_update) {
            sentences.push("Without one, the model fails its audit".to_owned());
        }
        let fact = match self.proposed_rollback(point) {
            Some(_) => Fact::new("rollback", "is being voted on").with_severity(Severity::Waiting),
            None => Fact::new("decide", "on a rollback").with_severity(Severity::Warning),
        };
        Some(self.offer_rollback(fact.detail(sentences.join(". ")), point, commands, now))
    }

    /// The proposal that ends the doubt and keeps the work, if there is one.
    fn alternatives(&self, doubted: &[DoubtedWork]) -> Option<String> {
        let may_keep = self.fraud.as_ref().is_some_and(|fraud| fraud.is_agreed);
        let proposal = |DoubtedWork { doubt, .. }: &DoubtedWork| {
            let may_return = !doubt.offence.proves_update_false()
                && self.standing(doubt.seat) == Standing::Suspended;
            let verb = if may_return { Some("reinstate") } else { may_keep.then_some("keep") };
            Some(format!("--{} seat:{}", verb?, doubt.seat.0))
        };
        let mut flags = doubted.iter().map(proposal).collect::<Option<Vec<_>>>()?;
        flags.sort();
        flags.dedup();
        Some(format!("If you trust that work, propose {}", flags.join(" ")))
    }

    /// Marks the restore points with work that is in doubt. `has_more` tells whether the weights
    /// before a round have more work of a member than the model.
    pub(super) fn mark_restore_points(&mut self, has_more: impl Fn(Seat, u64) -> bool) {
        let history = self.model_history();
        for point in &mut self.losses.restore_points {
            let round = point.round;
            let doubted = history.doubted_work(round);
            point.taint = match doubted.iter().any(|work| work.has_false_update) {
                true => Some(Taint::FalseUpdate),
                false => doubted.first().map(|_| Taint::DoubtedWork),
            };
            point.is_undone = !history.descends_from(self.round, round)
                || self.convictions.iter().any(|it| has_more(it.seat, round));
        }
    }

    /// How many of the model's rounds a rollback to `round` undoes.
    fn rounds_from(&self, round: u64) -> u64 {
        let ranges = self.rounds_in_model.iter();
        ranges.map(|range| range.end.saturating_sub(range.start.max(round))).sum()
    }
}
