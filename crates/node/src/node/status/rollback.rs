//! What convicted members have left in the model, and what it costs to undo that.

use neuroshard_base::event::{Event, Notice};
use neuroshard_page::count;
use neuroshard_protocol::participant::BackedRollbacks;
use neuroshard_protocol::{FalseUpdate, ModelHistory, Offence, Seat};
use neuroshard_train::train::provenance::ConvictedWork;
use serde::{Deserialize, Serialize};

use crate::node::{ConvictionStatus, Fact, NodeStatus, Severity, Standing, StartCommands, Taint};

/// What a node knows of false updates, and does about them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FraudStatus {
    pub history: ModelHistory,
    /// The restore point to which its policy rolls back without the operator.
    pub due_rollback: Option<u64>,
    /// The backings that it has made for that reason, and will withdraw by itself.
    pub backed_rollbacks: BackedRollbacks,
}

impl NodeStatus {
    /// The false updates and the rollbacks that the node knows of.
    pub fn model_history(&self) -> ModelHistory {
        if let Some(fraud) = &self.fraud {
            return fraud.history.clone();
        }
        let proven = self.convictions.iter().filter(|it| it.proves_round_false());
        let between = self.rounds_in_model.iter().zip(self.rounds_in_model.iter().skip(1));
        let has_seen_all = self.work.missed_rounds == 0 && !self.rounds_in_model.is_empty();
        ModelHistory {
            false_updates: proven
                .map(|it| FalseUpdate { round: it.round, author: it.id })
                .collect(),
            rollbacks: between.map(|(a, b)| a.end..b.start.saturating_sub(1)).collect(),
            seen_from: if has_seen_all { 0 } else { self.round },
            ..ModelHistory::default()
        }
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

    /// Removing a cheater leaves its work in the model. The nodes undo only a recent false span by
    /// themselves.
    pub(super) fn rollback_notice(&self, commands: &StartCommands, now: u64) -> Option<Fact> {
        let mut sentences = Vec::new();
        let mut first = u64::MAX;
        for (conviction, work) in self.convictions.iter().zip(&self.convicted_work) {
            if let Some(round) = self.first_doubtful_round(conviction, work) {
                sentences.push(work.describe(&conviction.name));
                first = first.min(round);
            }
        }
        if sentences.is_empty() {
            return None;
        }
        if let Some(point) = self.due_rollback() {
            sentences.push(format!(
                "Nodes back a rollback to round {point} by themselves. It needs more than two \
                 thirds of the votes"
            ));
            let fact = Fact::new("rollback", "is being voted on").detail(sentences.join(". "));
            return Some(fact.with_severity(Severity::Waiting));
        }
        // A restore point that an earlier rollback has undone could bring back false work.
        let points = self.losses.restore_points.iter().filter(|point| !point.is_undone);
        let points = points.map(|point| point.round);
        let is_in_model =
            |point: &u64| self.rounds_in_model.iter().any(|it| (it.start..=it.end).contains(point));
        let point = points.filter(is_in_model).filter(|point| *point <= first).max().unwrap_or(0);
        sentences.push(format!(
            "A rollback to round {point} removes that work, and costs {} of the model's {}",
            self.rounds_from(point),
            count(self.rounds_from(0), "round")
        ));
        if self.convicted_work.iter().any(ConvictedWork::has_false_update) {
            sentences.push("Without one, the model fails its audit".to_owned());
        }
        let fact = match self.proposed_rollback(point) {
            Some(_) => Fact::new("rollback", "is being voted on").with_severity(Severity::Waiting),
            None => Fact::new("decide", "on a rollback").with_severity(Severity::Warning),
        };
        Some(self.offer_rollback(fact.detail(sentences.join(". ")), point, commands, now))
    }

    /// The oldest round in the model on which a conviction casts doubt. Audits are a sample, so
    /// that is all of the member's work, unless the others have reinstated it.
    pub(super) fn first_doubtful_round(
        &self,
        conviction: &ConvictionStatus,
        work: &ConvictedWork,
    ) -> Option<u64> {
        if self.doubts_all_work(conviction) {
            return work.first_round();
        }
        work.has_false_update().then_some(work.round)
    }

    /// Whether a conviction casts doubt on all work of its member.
    fn doubts_all_work(&self, conviction: &ConvictionStatus) -> bool {
        // A cheater can let its time run out instead of facing a proof.
        let is_about_work =
            conviction.proves_round_false() || conviction.offence == Offence::TimedOut;
        is_about_work && self.standing(conviction.seat) != Standing::Active
    }

    /// Marks the restore points with work of a cheater. `has_work` tells whether the weights before
    /// a round have work of a member, and `has_more` whether they have more of it than the model.
    pub(super) fn mark_restore_points(
        &mut self,
        has_work: impl Fn(Seat, u64) -> bool,
        has_more: impl Fn(Seat, u64) -> bool,
    ) {
        let history = self.model_history();
        let mut points = std::mem::take(&mut self.losses.restore_points);
        for point in &mut points {
            let round = point.round;
            let mut doubted = self.convictions.iter().filter(|it| self.doubts_all_work(it));
            point.taint = match history.false_work(round).is_empty() {
                true => doubted.any(|it| has_work(it.seat, round)).then_some(Taint::DoubtedWork),
                false => Some(Taint::FalseUpdate),
            };
            point.is_undone = !history.descends_from(self.round, round)
                || self.convictions.iter().any(|it| has_more(it.seat, round));
        }
        self.losses.restore_points = points;
    }

    /// How many of the model's rounds a rollback to `round` undoes.
    fn rounds_from(&self, round: u64) -> u64 {
        let ranges = self.rounds_in_model.iter();
        ranges.map(|range| range.end.saturating_sub(range.start.max(round))).sum()
    }
}
