//! What convicted members have left in the model, and what it costs to undo that.

use neuroshard_base::event::{Event, Notice};
use neuroshard_page::count;
use neuroshard_protocol::Offence;
use neuroshard_train::train::provenance::ConvictedWork;

use crate::node::{ConvictionStatus, Fact, NodeStatus, Severity, Standing, StartCommands};

impl NodeStatus {
    /// What a `conviction` has left in the model.
    pub fn work_of(&self, conviction: &ConvictionStatus) -> Option<&ConvictedWork> {
        let index = self.convictions.iter().position(|other| other.is_same(conviction))?;
        self.convicted_work.get(index)
    }

    /// A `conviction` in words, with the rounds of that member that are still in the weights.
    pub(super) fn conviction_notice(&self, conviction: &ConvictionStatus) -> Notice {
        let notice = conviction.notice();
        let Some(remains) = self.work_of(conviction).map(ConvictedWork::describe_remains) else {
            return notice;
        };
        notice.detail(match self.work.missed_rounds {
            0 => remains,
            missed => format!("{remains}, but this node has missed {}", count(missed, "round")),
        })
    }

    /// Removing a cheater leaves its work in the model, and only the operators can undo that.
    pub(super) fn rollback_notice(&self, commands: &StartCommands) -> Option<Fact> {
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
        // A restore point that an earlier rollback has undone could bring back false work.
        let points = self.losses.restore_points.iter().map(|point| point.round);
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
        let fact = Fact::new("decide", "on a rollback").detail(sentences.join(". "));
        let command = format!("{} --rollback {point}", commands.propose);
        Some(fact.with_severity(Severity::Warning).fix_with(&command))
    }

    /// The oldest round in the model on which a conviction casts doubt. Audits are a sample, so
    /// that is all of the member's work, unless the others have reinstated it.
    fn first_doubtful_round(
        &self,
        conviction: &ConvictionStatus,
        work: &ConvictedWork,
    ) -> Option<u64> {
        // A cheater can let its time run out instead of facing a proof.
        let is_about_work = work.is_proven_false || conviction.offence == Offence::TimedOut;
        if is_about_work && self.standing(conviction.seat) != Standing::Active {
            return work.first_round();
        }
        work.has_false_update().then_some(work.round)
    }

    /// How many of the model's rounds a rollback to `round` undoes.
    fn rounds_from(&self, round: u64) -> u64 {
        let ranges = self.rounds_in_model.iter();
        ranges.map(|range| range.end.saturating_sub(range.start.max(round))).sum()
    }
}
