//! `metrics.jsonl` of a training run.

use std::collections::BTreeMap;
use std::path::Path;

use neuroshard_base::metrics::{EvalRecord, MetricsRecord, StepRecord};

use super::Error;
use super::lines::JsonLines;
use super::thinned::Thinned;

/// The metrics of a run, indexed by tokens and by time.
#[derive(Debug)]
pub(super) struct Steps {
    /// Steps, with the seconds of training that had passed after each.
    pub steps: Thinned<(StepRecord, f64)>,
    /// Evaluations, with tokens trained on and seconds before each.
    pub evals: Thinned<(EvalRecord, f64, f64)>,
    /// Tokens trained on and loss, for each dataset of a mixture and each validation set.
    pub sources: BTreeMap<String, Thinned<[f64; 2]>>,
    pub totals: StepTotals,
    /// Problems found while reading.
    pub warnings: Vec<String>,
    max_points: usize,
}

/// Sums over all steps, including those that were thinned out.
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
    /// No metrics yet. Of each curve, at most `max_points` will be kept.
    pub fn new(max_points: usize) -> Self {
        Self {
            steps: Thinned::new(max_points),
            evals: Thinned::new(max_points),
            sources: BTreeMap::new(),
            totals: StepTotals::default(),
            warnings: Vec::new(),
            max_points,
        }
    }

    /// Reads every record of the file.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let lines = JsonLines::<MetricsRecord>::read(path)?;
        let mut all = Self::new(usize::MAX);
        all.warnings.extend(lines.warning("metrics.jsonl"));
        for record in lines.rows {
            all.push(record);
        }
        if all.steps.is_empty() {
            all.warnings.push("metrics.jsonl: has no step".to_owned());
        }
        Ok(all)
    }

    /// Adds the next record of the file.
    pub fn push(&mut self, record: MetricsRecord) {
        match record {
            MetricsRecord::Step(step) => {
                let tokens_before = self.steps.last().map_or(0, |(last, _)| last.tokens);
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
                self.steps.push((step, totals.seconds));
            }
            MetricsRecord::Eval(eval) => {
                self.evals.push((eval, self.tokens_at(eval.step), self.totals.seconds));
                self.totals.seconds += eval.seconds();
            }
            MetricsRecord::SourceEval(eval) => {
                let point = [self.tokens_at(eval.step), eval.loss];
                let new = || Thinned::new(self.max_points);
                self.sources.entry(eval.source).or_insert_with(new).push(point);
            }
            MetricsRecord::Unknown => {}
        }
    }

    /// Tokens trained on at `step`. A federation's node may log an evaluation after later steps.
    fn tokens_at(&self, step: u64) -> f64 {
        let before = self.steps.iter().rev().find(|(it, _)| it.step <= step);
        before.map_or(0, |(it, _)| it.tokens) as f64
    }

    /// A column over tokens; empty if no step has it.
    pub fn over_tokens(&self, of: impl Fn(&StepRecord) -> f64) -> Vec<[f64; 2]> {
        let x = |(line, _): &(StepRecord, f64)| match line.tokens {
            0 => line.step as f64,
            tokens => tokens as f64,
        };
        self.column(x, of)
    }

    /// A column over seconds of training.
    pub fn over_time(&self, of: impl Fn(&StepRecord) -> f64) -> Vec<[f64; 2]> {
        self.column(|step| step.1, of)
    }

    fn column(
        &self,
        x: impl Fn(&(StepRecord, f64)) -> f64,
        of: impl Fn(&StepRecord) -> f64,
    ) -> Vec<[f64; 2]> {
        if self.steps.iter().all(|step| of(&step.0).is_nan()) {
            return Vec::new();
        }
        self.steps.iter().map(|step| [x(step), of(&step.0)]).collect()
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
            {\"step\":3}\n";
        std::fs::write(&path, text).unwrap();
        let steps = Steps::read(&path).unwrap();
        assert_eq!(steps.over_time(|l| l.loss)[0], [0.5, 5.0]);
        let last = steps.over_time(|l| l.loss)[1];
        assert!(last[0] == 2.0 && last[1].is_nan());
        assert_eq!((steps.evals[0].1, steps.evals[0].2), (10.0, 0.5));
        assert!(steps.over_tokens(|l| l.lr).is_empty());
        assert_eq!(steps.warnings.len(), 1);
    }
}
