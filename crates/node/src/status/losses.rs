//! Detects divergence from the loss curves, and lists the restore points with their losses.

use std::collections::VecDeque;
use std::fmt;

use neuroshard_page::{Answer, Point, Series, Severity};
use serde::{Deserialize, Serialize};

use super::RoundStatus;
use super::curves::{Curves, HELDOUT_LOSS, TRAINING_LOSS};

/// What the losses say about the model. All are in nats per token.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LossStatus {
    /// The round after the last rollback or change of the data. Earlier losses are not comparable.
    pub since: u64,
    /// What the curves since then say. Earlier releases have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trend: Option<Answer>,
    pub divergence: Option<LossDivergence>,
    /// Oldest first.
    pub restore_points: Vec<RestorePointStatus>,
}

/// A loss that is far above the best so far.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LossDivergence {
    /// The losses that show it.
    pub evidence: String,
    /// The restore point with the lowest loss, if that is clearly better.
    pub rollback: Option<u64>,
}

/// A snapshot to which an amendment can roll back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RestorePointStatus {
    /// It has the weights before this round.
    pub round: u64,
    /// That of this round, or else of the previous one.
    pub training_loss: Option<f64>,
    /// Known if this member's trainer has evaluated exactly these weights.
    pub heldout_loss: Option<f64>,
    /// The work of a convicted member that it has, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taint: Option<Taint>,
    /// Whether a rollback has undone some of its rounds.
    #[serde(default)]
    pub is_undone: bool,
}

/// What a convicted member has left in some weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Taint {
    /// An update that was proven false or conceded.
    FalseUpdate,
    /// Other updates. Audits are a sample, so these may be false too.
    DoubtedWork,
}

impl fmt::Display for Taint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FalseUpdate => "has an update that was proven false",
            Self::DoubtedWork => "has work of a convicted member",
        })
    }
}

impl LossStatus {
    /// Follows the restore `points` and the losses of a model with `vocab` tokens.
    pub(super) fn update(
        &mut self,
        points: impl Iterator<Item = u64>,
        rounds: &VecDeque<RoundStatus>,
        curves: &Curves,
        vocab: usize,
    ) {
        let heldout = curve(curves, HELDOUT_LOSS);
        let trained = |round| rounds.iter().find(|done| done.round == round)?.loss;
        let points = points.map(|round| {
            // A restore point outlasts the recent rounds, and the curves are downsampled.
            let known = self.restore_points.iter().find(|point| point.round == round);
            let evaluated = heldout.iter().find(|point| point.x == round as f64);
            RestorePointStatus {
                round,
                training_loss: trained(round)
                    .or_else(|| known?.training_loss)
                    .or_else(|| trained(round.checked_sub(1)?)),
                heldout_loss: known.and_then(|it| it.heldout_loss).or(evaluated.map(|it| it.y)),
                ..known.copied().unwrap_or_default()
            }
        });
        self.restore_points = points.collect();
        self.divergence = self.find_divergence(rounds, curves, (vocab as f64).ln());
        self.trend = Some(self.judge(curves));
    }

    /// The restore point before `round`, if there is one.
    pub fn restore_point(&self, round: u64) -> Option<&RestorePointStatus> {
        self.restore_points.iter().find(|point| point.round == round)
    }

    fn judge(&self, curves: &Curves) -> Answer {
        // A round's training loss is logged at the step after it.
        let losses = [("training loss", TRAINING_LOSS, 1), ("held-out loss", HELDOUT_LOSS, 0)];
        let [training, heldout] = losses.map(|(name, tag, offset)| {
            let first = self.since.saturating_add(offset) as f64;
            let points = curve(curves, tag).iter().filter(|point| point.x >= first);
            let series = Series { name: name.into(), points: points.copied().collect() };
            match series.points.first() {
                Some(first) if first.x > 1.0 => (Answer::still_learning(&series), true),
                first => (Answer::learning(&series), first.is_some()),
            }
        });
        // The training loss is the same on all members, and is the one that a terminal shows. But
        // it is only the members' claim, so bad news about the other one comes first.
        let is_measured = heldout.1 && (!training.1 || heldout.0.severity >= Severity::Warning);
        if is_measured { heldout.0 } else { training.0 }
    }

    /// `uniform` is the loss of guessing.
    fn find_divergence(
        &self,
        rounds: &VecDeque<RoundStatus>,
        curves: &Curves,
        uniform: f64,
    ) -> Option<LossDivergence> {
        let comparable = rounds.iter().rev().take_while(|done| done.round >= self.since);
        let recent = Vec::from_iter(comparable.filter_map(|done| done.loss).take(SPIKE_ROUNDS + 1));
        let training =
            recent.iter().copied().reduce(f64::min).filter(|_| recent.len() > SPIKE_ROUNDS);
        // While the trainer is away, its last evaluation gets stale.
        let oldest = rounds.front().map_or(0, |done| done.round).max(self.since);
        let heldout = curves.heldout.as_ref().filter(|last| last.rounds >= oldest);
        let heldout = heldout.map(|last| last.loss.unwrap_or(f64::INFINITY));
        let untrained = uniform + INITIAL_EXCESS;
        let losses = [("held-out", HELDOUT_LOSS, heldout), ("training", TRAINING_LOSS, training)];
        losses.into_iter().find_map(|(text, tag, loss)| {
            let earlier = curve(curves, tag).iter().filter(|it| it.x > self.since as f64);
            let mut earlier = Vec::from_iter(earlier.map(|it| it.y).filter(|loss| *loss >= 0.0));
            if tag == TRAINING_LOSS {
                // These are claims, and a cheater may have had a round to itself.
                earlier = earlier
                    .windows(3)
                    .map(|it| it[2].clamp(it[0].min(it[1]), it[0].max(it[1])))
                    .collect();
            }
            let best = earlier.into_iter().fold(untrained, f64::min);
            let limit = best + MIN_RISE.max(LOST_SHARE * (uniform - best));
            let loss = loss.filter(|loss| *loss > limit)?;
            let evidence = format!(
                "the loss on {text} text is {loss:.2}, where at most {limit:.2} is expected and \
                 guessing gives {uniform:.2}"
            );
            Some(LossDivergence {
                evidence,
                rollback: self.best_point(untrained.min(loss - MIN_RISE)),
            })
        })
    }

    /// The round of the restore point with the lowest loss, if that is below `limit`.
    pub(super) fn best_point(&self, limit: f64) -> Option<u64> {
        let allowed = self.restore_points.iter().filter(|point| !point.is_refused());
        let candidates = allowed.filter_map(|point| {
            let loss = point.training_loss.or(point.heldout_loss)?;
            (loss.max(point.heldout_loss.unwrap_or(loss)) < limit).then_some((point.round, loss))
        });
        candidates.min_by(|a, b| a.1.total_cmp(&b.1)).map(|(round, _)| round)
    }
}

impl RestorePointStatus {
    /// Whether a rollback to it would bring back a cheater's work, so that this member backs none.
    pub fn is_refused(&self) -> bool {
        self.is_undone && self.taint.is_some()
    }

    /// Its losses in words, and what is wrong with it.
    pub fn describe_losses(&self) -> String {
        let training = self.training_loss.map_or("unknown".into(), |loss| format!("{loss:.4}"));
        let heldout = self.heldout_loss.map(|loss| format!(", held-out {loss:.4}"));
        let taint = self.taint.map(|taint| format!("; it {taint}"));
        let refusal = if self.is_refused() { ", and must not be restored" } else { "" };
        format!(
            "loss {training}{}{}{refusal}",
            heldout.unwrap_or_default(),
            taint.unwrap_or_default()
        )
    }
}

fn curve<'a>(curves: &'a Curves, tag: &str) -> &'a [Point] {
    curves.series.get(tag).map_or(&[], |points| points)
}

/// A model has diverged if it has lost this share of what it had learned, and [`MIN_RISE`] nats.
const LOST_SHARE: f64 = 1.0 / 3.0;
const MIN_RISE: f64 = 1.0;
/// Random weights may be this much worse than guessing.
const INITIAL_EXCESS: f64 = 2.0;
/// A training loss may be high for this many rounds.
const SPIKE_ROUNDS: usize = 2;
