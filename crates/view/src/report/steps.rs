//! `metrics.jsonl` of a training run.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::files::check_link;
use neuroshard_base::json_lines::JsonLines;
use neuroshard_base::metrics::{EvalRecord, MetricsRecord, StepRecord};
use neuroshard_page::{Downsampled, Points};
use neuroshard_train::PrivacyConfig;

/// The metrics of a run, in bounded memory.
#[derive(Debug, Default)]
pub(super) struct Steps {
    /// A sample of the steps, with the seconds of training that had passed after each.
    pub steps: Downsampled<(StepRecord, f64)>,
    /// A sample of the evaluations.
    pub evals: Downsampled<EvalRecord>,
    pub curves: Curves,
    pub totals: StepTotals,
    /// The tokens that its parent has trained on.
    pub inherited_tokens: u64,
    /// Problems found while reading.
    pub warnings: Vec<String>,
}

/// What the charts show, over tokens unless the name says otherwise. A missing value is NaN.
#[derive(Debug, Default)]
pub(super) struct Curves {
    pub loss: Points,
    pub loss_over_time: Points,
    pub held_out_loss: Points,
    /// For each dataset of a mixture and each validation set.
    pub source_losses: BTreeMap<String, Points>,
    /// `acc_norm` for each multiple-choice task.
    pub accuracies: BTreeMap<String, Points>,
    pub lr: Points,
    pub grad_norm: Points,
    pub tokens_per_s: Points,
    pub mfu_percent: Points,
    pub memory_bytes: Points,
    /// The parameters after each growth.
    pub growths: Points,
}

/// Sums over all steps, including those that are not in the sample.
#[derive(Debug, Default)]
pub(super) struct StepTotals {
    pub steps: usize,
    pub skipped: usize,
    /// The tokens of the steps with a duration. A node has none for rounds that it missed.
    pub timed_tokens: f64,
    pub mfu_sum: f64,
    pub mfu_count: usize,
    pub peak_memory_bytes: Option<u64>,
    seconds: f64,
}

impl Steps {
    /// Reads every record of the file, without the losses that an older private run has logged.
    pub fn read(path: &Path, privacy: PrivacyConfig) -> Result<Self, Diagnostic> {
        let mut all = Self::default();
        all.add_file(path, privacy).map_err(files::Error::new("read", path))?;
        if all.steps.is_empty() {
            all.warnings.push("metrics.jsonl: has no step".to_owned());
        }
        Ok(all)
    }

    fn add_file(&mut self, path: &Path, privacy: PrivacyConfig) -> io::Result<()> {
        // The warning may quote the file.
        check_link(path)?;
        let mut lines = JsonLines::open(path, 0)?;
        let mut damaged = 0_u64;
        let mut first_damaged = None;
        for number in 1_u64.. {
            match lines.read()? {
                Some(Ok(record)) => self.push(privacy.redact(record)),
                Some(Err(why)) => {
                    damaged += 1;
                    first_damaged.get_or_insert((number, why));
                }
                None => break,
            }
        }
        self.warnings.extend(first_damaged.map(|(line, why)| {
            format!(
                "metrics.jsonl: {damaged} lines cannot be read; the first is line {line}: {why}"
            )
        }));
        Ok(())
    }

    /// Adds the next record of the file.
    pub fn push(&mut self, record: MetricsRecord) {
        match record {
            MetricsRecord::Step(step) => {
                let last = self.steps.last().map(|(last, _)| last.tokens);
                let tokens_before = last.unwrap_or_else(|| self.start_at(&step));
                let totals = &mut self.totals;
                totals.steps += 1;
                totals.skipped += usize::from(step.skipped);
                if !step.step_ms.is_nan() {
                    totals.timed_tokens += step.tokens.saturating_sub(tokens_before) as f64;
                }
                totals.mfu_sum += step.mfu.unwrap_or(0.0);
                totals.mfu_count += usize::from(step.mfu.is_some());
                totals.peak_memory_bytes = totals.peak_memory_bytes.max(step.memory_bytes);
                totals.seconds += step.seconds();
                self.curves.add_step(&step, totals.seconds);
                self.steps.sample((step, totals.seconds));
            }
            MetricsRecord::Eval(eval) => {
                let tokens = self.tokens_at(eval.step);
                self.curves.held_out_loss.add([tokens, eval.loss]);
                self.evals.sample(eval);
                self.totals.seconds += eval.seconds();
            }
            MetricsRecord::SourceEval(eval) => {
                let point = [self.tokens_at(eval.step), eval.loss];
                self.curves.source_losses.entry(eval.source).or_default().add(point);
            }
            MetricsRecord::TaskEval(eval) => {
                let point = [self.tokens_at(eval.step), eval.acc_norm];
                self.curves.accuracies.entry(eval.source).or_default().add(point);
            }
            MetricsRecord::Norms(_) | MetricsRecord::Unknown => {}
        }
    }

    /// Returns the tokens before the `first` step, which the run's parent has trained on, and moves
    /// the parent's scores there.
    fn start_at(&mut self, first: &StepRecord) -> u64 {
        if first.step <= 1 {
            return 0;
        }
        let own = (first.tokens_per_s * first.seconds()).round() as u64;
        let inherited = first.tokens.saturating_sub(own);
        self.inherited_tokens = inherited;
        let Curves { source_losses, accuracies, .. } = std::mem::take(&mut self.curves);
        let moved = |(text, points): (String, Points)| {
            (text, points.iter().map(|point| [inherited as f64, point.y]).collect())
        };
        self.curves.source_losses = source_losses.into_iter().map(moved).collect();
        self.curves.accuracies = accuracies.into_iter().map(moved).collect();
        if let Some(eval) = self.evals.last() {
            self.curves.held_out_loss.add([inherited as f64, eval.loss]);
        }
        inherited
    }

    /// The evaluation before the first step, if the run continues another one.
    pub fn parent_eval(&self) -> Option<EvalRecord> {
        let eval = self.evals.first()?;
        let (first, _) = self.steps.first()?;
        (eval.step < first.step).then_some(*eval)
    }

    /// Tokens trained on at `step`. A federation's node may log an evaluation after later steps.
    fn tokens_at(&self, step: u64) -> f64 {
        let before = self.steps.iter().rev().find(|(it, _)| it.step <= step);
        before.map_or(0, |(it, _)| it.tokens) as f64
    }
}

impl Curves {
    fn add_step(&mut self, step: &StepRecord, seconds: f64) {
        let x = if step.tokens == 0 { step.step } else { step.tokens } as f64;
        self.loss.add([x, step.loss]);
        self.loss_over_time.add([seconds, step.loss]);
        if let Some(parameters) = step.grown_to {
            self.growths.add([x, parameters as f64]);
        }
        self.lr.add([x, step.lr]);
        self.grad_norm.add([x, step.grad_norm]);
        self.tokens_per_s.add([x, step.tokens_per_s]);
        self.mfu_percent.add([x, step.mfu.map_or(f64::NAN, |fraction| 100.0 * fraction)]);
        self.memory_bytes.add([x, step.memory_bytes.map_or(f64::NAN, |bytes| bytes as f64)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_accumulate_and_unknown_records_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metrics.jsonl");
        let text = "\
            {\"kind\":\"step\",\"step\":1,\"loss\":5.0,\"tokens\":10,\"step_ms\":500.0}\n\
            {\"kind\":\"eval\",\"step\":1,\"loss\":4.5,\"eval_ms\":1000.0}\n\
            {\"kind\":\"news\",\"what\":[1]}\n\
            {\"kind\":\"step\",\"step\":2,\"loss\":null,\"tokens\":20,\"step_ms\":500.0}\n\
            {\"step\":3}\n\
            {\"kind\":\"st";
        std::fs::write(&path, text).unwrap();
        let steps = Steps::read(&path, PrivacyConfig::OFF).unwrap();
        let [first, last] = steps.curves.loss_over_time[..] else { panic!("{steps:?}") };
        assert_eq!((first.x, first.y), (0.5, 5.0));
        assert!(last.x == 2.0 && last.y.is_nan());
        assert_eq!(steps.curves.held_out_loss[..], [[10.0, 4.5].into()]);
        let [warning] = &steps.warnings[..] else { panic!("{steps:?}") };
        assert!(warning.contains("1 lines cannot be read; the first is line 5"), "{warning}");
    }
}
