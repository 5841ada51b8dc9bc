//! `metrics.jsonl` of a training run.

use std::collections::BTreeMap;
use std::path::Path;

use neuroshard_base::metrics::{EvalRecord, MetricsRecord, StepRecord};

use super::Error;
use super::lines::JsonLines;

/// The metrics of a run, indexed by tokens and by time.
#[derive(Debug, Default)]
pub(super) struct Steps {
    /// Steps, with the seconds of training that had passed after each.
    pub steps: Vec<(StepRecord, f64)>,
    /// Evaluations, with tokens trained on and seconds before each.
    pub evals: Vec<(EvalRecord, f64, f64)>,
    /// Tokens trained on and loss, for each dataset of a mixture and each validation set.
    pub sources: BTreeMap<String, Vec<[f64; 2]>>,
    /// Problems found while reading.
    pub warnings: Vec<String>,
}

impl Steps {
    pub fn read(path: &Path) -> Result<Self, Error> {
        let lines = JsonLines::<MetricsRecord>::read(path)?;
        let mut all = Self::default();
        all.warnings.extend(lines.warning("metrics.jsonl"));
        let mut seconds = 0.0;
        for line in lines.rows {
            match line {
                MetricsRecord::Step(step) => {
                    seconds += step.seconds();
                    all.steps.push((step, seconds));
                }
                MetricsRecord::Eval(eval) => {
                    all.evals.push((eval, all.tokens_at(eval.step), seconds));
                    seconds += eval.seconds();
                }
                MetricsRecord::SourceEval(eval) => {
                    let point = [all.tokens_at(eval.step), eval.loss];
                    all.sources.entry(eval.source).or_default().push(point);
                }
                MetricsRecord::Unknown => {}
            }
        }
        if all.steps.is_empty() {
            all.warnings.push("metrics.jsonl: has no step".to_owned());
        }
        Ok(all)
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
