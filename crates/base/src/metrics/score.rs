//! The score of one model on one text, its comparison with another, and `scores.jsonl`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    Difference, Estimate, EvalRecord, Metric, MetricsRecord, RunDir, Samples, SourceEvalRecord,
    TaskEvalRecord,
};
use crate::files;
use crate::json_lines::LineCursor;

/// How one model did on one text or multiple-choice task.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TextScore {
    /// The steps that the model was trained for.
    pub step: u64,
    /// The text's name. `None` for all the held-out text of a run.
    pub text: Option<String>,
    /// The number of sequences or items; 0 if it is not known.
    pub count: u64,
    /// The tokens of a loss.
    pub tokens: u64,
    /// Nats per token. A task has none, nor has a private text. It is NaN after a divergence.
    pub loss: Option<Estimate>,
    /// The loss in bits per byte. A mixture has none.
    pub bits_per_byte: Option<Estimate>,
    /// See [`Metric::Accuracy`].
    pub acc: Option<Estimate>,
    /// See [`Metric::NormalizedAccuracy`].
    pub acc_norm: Option<Estimate>,
    /// The result of each sequence or item, if it is known.
    pub samples: Option<Samples>,
    /// The tokens that are left out, because the model is trained on them.
    pub left_out_tokens: u64,
    /// Whether some of the model's training text could not be searched for this one.
    pub is_unchecked: bool,
}

impl TextScore {
    /// Follows the name of a text that is not held out.
    pub const TRAINED_TEXT: &str = " (trained text)";

    /// Whether the model is trained on too much of the text for this score to decide anything.
    pub fn is_on_trained_text(&self) -> bool {
        self.text.as_ref().is_some_and(|name| name.ends_with(Self::TRAINED_TEXT))
    }

    /// What is left out of it, and what is not known. `None` if it is plainly held out.
    pub fn describe_overlap(&self) -> Option<String> {
        let share = self.left_out_tokens as f64 / (self.left_out_tokens + self.tokens) as f64;
        let left_out = || format!("{:.1}% left out as trained", 100.0 * share);
        match (self.left_out_tokens > 0, self.is_unchecked) {
            (false, false) => None,
            (false, true) => Some("not checked for trained text".to_owned()),
            (true, false) => Some(left_out()),
            (true, true) => Some(left_out() + ", and not checked for more"),
        }
    }

    /// Its value of `metric`.
    pub fn get(&self, metric: Metric) -> Option<Estimate> {
        match metric {
            Metric::Loss => self.loss,
            Metric::BitsPerByte => self.bits_per_byte,
            Metric::Accuracy => self.acc,
            Metric::NormalizedAccuracy => self.acc_norm,
        }
    }

    /// This score minus `other` of the same text. Tasks are compared by `acc_norm`, and the same
    /// sequences by their loss. Other sequences may be those of another tokenizer, so they are
    /// compared by bits per byte if both have that.
    pub fn compare(&self, other: &Self) -> Option<Difference> {
        let by = |metric| self.compare_by(other, metric);
        let paired = by(Metric::Loss).filter(|it| it.is_paired);
        let others = [Metric::NormalizedAccuracy, Metric::BitsPerByte, Metric::Loss];
        paired.or_else(|| others.into_iter().find_map(by))
    }

    /// This score minus `other`, if both have `metric`.
    pub fn compare_by(&self, other: &Self, metric: Metric) -> Option<Difference> {
        let [first, second] = [self.get(metric)?, other.get(metric)?];
        let samples = self.samples.as_ref().zip(other.samples.as_ref());
        let paired = samples.and_then(|(own, others)| own.paired_difference(others, metric));
        let independent = || Some(libm::hypot(first.standard_error?, second.standard_error?));
        Some(Difference {
            metric,
            value: first.value - second.value,
            standard_error: paired.map_or_else(independent, |paired| paired.standard_error),
            is_paired: paired.is_some(),
            degrees_of_freedom: self.count.min(other.count).saturating_sub(1),
        })
    }
}

impl From<&EvalRecord> for TextScore {
    fn from(record: &EvalRecord) -> Self {
        let is_withheld = record.loss.is_nan() && record.eval_tokens == 0;
        Self {
            step: record.step,
            count: record.eval_sequences,
            tokens: record.eval_tokens,
            loss: estimate((!is_withheld).then_some(record.loss), record.loss_se),
            bits_per_byte: estimate(record.bits_per_byte, record.bits_per_byte_se),
            left_out_tokens: record.left_out_tokens,
            is_unchecked: record.is_unchecked,
            ..Self::default()
        }
    }
}

impl From<&SourceEvalRecord> for TextScore {
    fn from(record: &SourceEvalRecord) -> Self {
        Self {
            step: record.step,
            text: Some(record.source.clone()),
            count: record.eval_sequences,
            tokens: record.eval_tokens,
            loss: estimate(Some(record.loss), record.loss_se),
            bits_per_byte: estimate(record.bits_per_byte, record.bits_per_byte_se),
            left_out_tokens: record.left_out_tokens,
            is_unchecked: record.is_unchecked,
            ..Self::default()
        }
    }
}

impl From<&TaskEvalRecord> for TextScore {
    fn from(record: &TaskEvalRecord) -> Self {
        Self {
            step: record.step,
            text: Some(record.source.clone()),
            count: record.items,
            acc: estimate(Some(record.acc), record.acc_se),
            acc_norm: estimate(Some(record.acc_norm), record.acc_norm_se),
            ..Self::default()
        }
    }
}

fn estimate(value: Option<f64>, standard_error: Option<f64>) -> Option<Estimate> {
    Some(Estimate { value: value?, standard_error })
}

/// A line of `scores.jsonl`: the samples of one evaluation in `metrics.jsonl`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SamplesRecord {
    /// Steps done before it.
    pub step: u64,
    /// As [`TextScore::text`].
    pub text: Option<String>,
    pub samples: Samples,
}

impl SamplesRecord {
    /// Whether it is sure to fit a line of a log. Larger ones are not kept: their errors are small
    /// even without pairing.
    pub fn fits_a_line(&self) -> bool {
        match self.samples {
            Samples::Sequences(_) => self.samples.count() <= 20_000,
            Samples::Items(_) => self.samples.count() <= 400_000,
        }
    }
}

/// Every evaluation of a run, in the order of its log. What cannot be read is left out. To bound
/// the memory, a named text has its samples only in its first and its last evaluation.
pub fn read_scores(dir: &RunDir) -> Vec<TextScore> {
    let mut scores = Vec::new();
    let mut places = BTreeMap::new();
    let mut add_score = |record: MetricsRecord| {
        let score = match &record {
            MetricsRecord::Eval(record) => TextScore::from(record),
            MetricsRecord::SourceEval(record) => record.into(),
            MetricsRecord::TaskEval(record) => record.into(),
            _ => return,
        };
        // A resumed run may have repeated an evaluation.
        places.entry((score.step, score.text.clone())).or_insert_with(|| {
            scores.push(score);
            scores.len() - 1
        });
    };
    let path = dir.metrics();
    _ = files::retry(&path, || LineCursor::default().read_new(&path, &mut add_score));
    let mut ends = BTreeMap::new();
    for score in &scores {
        ends.entry(score.text.clone()).or_insert([score.step; 2])[1] = score.step;
    }
    let mut add_samples = |SamplesRecord { step, text, samples }| {
        let is_kept = text.is_none() || ends.get(&text).is_some_and(|ends| ends.contains(&step));
        if is_kept && let Some(&place) = places.get(&(step, text)) {
            scores[place].samples = Some(samples);
        }
    };
    let path = dir.scores();
    _ = files::retry(&path, || LineCursor::default().read_new(&path, &mut add_samples));
    scores
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::Hash;
    use crate::metrics::{SequenceLosses, StepLog};

    /// Sequences of 10 tokens and 40 bytes, from easy to hard, each worse by `shift` or its double.
    fn score(id: u8, shift: f64) -> TextScore {
        let nats = |i: u32| f64::from(10 + 5 * i) + shift * f64::from(1 + i % 2);
        let sequences = (0..8).map(|i| (nats(i), 10, 40)).collect();
        let text = SequenceLosses { id: Hash([id; 32]), weight: 1.0, sequences };
        let samples = Samples::Sequences(vec![text]);
        TextScore {
            count: 8,
            tokens: 80,
            loss: samples.estimate(Metric::Loss),
            bits_per_byte: samples.estimate(Metric::BitsPerByte),
            samples: Some(samples),
            ..TextScore::default()
        }
    }

    #[test]
    fn pairing_finds_a_difference_that_the_texts_own_variance_hides() {
        let paired = score(1, 0.0).compare(&score(1, 0.1)).unwrap();
        assert!(paired.is_paired && paired.is_better() && paired.metric == Metric::Loss);
        assert!((paired.value + 0.015).abs() < 1e-12);
        assert!((paired.standard_error.unwrap() - 0.005 / 7f64.sqrt()).abs() < 1e-12);
        assert_eq!(paired.exceeds_noise(), Some(true));
        let other = score(1, 0.0).compare(&score(2, 0.1)).unwrap();
        assert!(!other.is_paired && other.metric == Metric::BitsPerByte);
        assert_eq!(other.exceeds_noise(), Some(false));
        assert_eq!(score(1, 0.1).compare(&score(1, 0.1)).unwrap().exceeds_noise(), Some(false));
    }

    #[test]
    fn a_run_gives_its_scores_with_the_samples_that_it_has() {
        let temp = tempfile::tempdir().unwrap();
        let dir = RunDir::new(temp.path());
        let mut metrics = StepLog::resume(&dir.metrics(), 0).unwrap();
        for (step, loss) in [(1, 3.0), (2, 2.0), (2, 2.0), (3, f64::NAN)] {
            metrics.append(&MetricsRecord::Eval(EvalRecord { step, loss, ..Default::default() }));
        }
        let samples = score(1, 0.0).samples.unwrap();
        let line = SamplesRecord { step: 2, text: None, samples: samples.clone() };
        StepLog::resume(&dir.scores(), 0).unwrap().append(&line);
        let [first, second, private] = &read_scores(&dir)[..] else { panic!() };
        assert_eq!((&first.samples, &second.samples), (&None, &Some(samples)));
        assert_eq!(second.compare(first).unwrap().exceeds_noise(), None);
        assert_eq!(second.compare(private), None);
    }
}
