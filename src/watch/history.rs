//! Accumulates the metrics of a run.

use std::collections::VecDeque;

use crate::metrics::{EvalRecord, MetricsRecord, StepRecord};
use crate::plot::DownsampledSeries;

/// The steps read so far.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// Loss, over steps.
    pub loss: DownsampledSeries,
    /// Tokens a second, over steps.
    pub speed: DownsampledSeries,
    /// Norm of the gradient, over steps.
    pub grad_norm: DownsampledSeries,
    /// Held-out loss, over steps.
    pub held_out: DownsampledSeries,
    /// The last step.
    pub last: Option<StepRecord>,
    /// The last evaluation.
    pub evaluated: Option<EvalRecord>,
    /// Steps whose update was skipped.
    pub skipped: usize,
    /// Seconds of training, evaluations included.
    pub seconds: f64,
    /// Milliseconds of the newest steps, and of their exchange.
    recent: VecDeque<[f64; 2]>,
}

impl History {
    /// Adds a line. Steps already seen (logged before a resume) are skipped.
    pub fn add(&mut self, line: MetricsRecord) {
        match line {
            MetricsRecord::Step(step) => self.add_step(step),
            MetricsRecord::Eval(eval) => {
                self.seconds += eval.seconds();
                self.held_out.push(eval.step as f64, eval.loss);
                self.evaluated = Some(eval);
            }
            MetricsRecord::SourceEval(_) | MetricsRecord::Unknown => {}
        }
    }

    fn add_step(&mut self, line: StepRecord) {
        let step = line.step as f64;
        if self.steps_done() >= step {
            return;
        }
        self.loss.push(step, line.loss);
        self.speed.push(step, line.tokens_per_s);
        self.grad_norm.push(step, line.grad_norm);
        self.skipped += usize::from(line.skipped);
        if !line.step_ms.is_nan() {
            self.seconds += line.seconds();
            // NaN (unknown) counts as 0.
            self.recent.push_back([line.step_ms, line.exchange_ms.max(0.0)]);
            if self.recent.len() > RECENT {
                self.recent.pop_front();
            }
        }
        self.last = Some(line);
    }

    /// Steps done.
    pub fn steps_done(&self) -> f64 {
        self.last.map_or(0.0, |line| line.step as f64)
    }

    /// Recent mean milliseconds per step, and per exchange.
    pub fn step_ms(&self) -> Option<[f64; 2]> {
        let count = self.recent.len() as f64;
        let sum = |i: usize| self.recent.iter().map(|ms| ms[i]).sum::<f64>();
        (count > 0.0).then(|| [sum(0) / count, sum(1) / count])
    }

    /// Seconds until `steps` are done, with an evaluation every `eval_every` (0: none before the
    /// end).
    pub fn seconds_left(&self, steps: f64, eval_every: f64) -> Option<f64> {
        let left = (steps - self.steps_done()).max(0.0);
        let evaluations = match (left > 0.0, eval_every > 0.0) {
            (false, _) => 0.0,
            (true, false) => 1.0,
            (true, true) => (left / eval_every).ceil(),
        };
        let of_evaluation = self.evaluated.map_or(0.0, |line| line.eval_ms.max(0.0));
        Some((left * self.step_ms()?[0] + evaluations * of_evaluation) / 1e3)
    }
}

/// The number of steps over which the current speed is measured.
const RECENT: usize = 50;

#[cfg(test)]
mod tests {
    use super::*;

    fn of(lines: &[&str]) -> History {
        let mut history = History::default();
        lines.iter().for_each(|text| history.add(serde_json::from_str(text).unwrap()));
        history
    }

    #[test]
    fn times_add_up_and_the_end_is_reckoned() {
        let history = of(&[
            r#"{"kind":"step","step":1,"loss":5,"step_ms":900,"exchange_ms":90}"#,
            r#"{"kind":"step","step":2,"loss":null,"step_ms":1100,"skipped":true}"#,
            r#"{"kind":"eval","step":2,"loss":4.5,"eval_ms":3000}"#,
            r#"{"kind":"step","step":2,"loss":9,"step_ms":1}"#,
            r#"{"kind":"news"}"#,
        ]);
        assert_eq!((history.seconds, history.skipped), (5.0, 1));
        assert_eq!(history.step_ms(), Some([1000.0, 45.0]));
        assert_eq!(history.loss.points(), [(1.0, 5.0)]);
        // Eight steps, and two evaluations.
        assert_eq!(history.seconds_left(10.0, 4.0), Some(8.0 + 2.0 * 3.0));
        assert_eq!(history.seconds_left(10.0, 0.0), Some(8.0 + 3.0));
        assert_eq!(history.seconds_left(2.0, 4.0), Some(0.0));
        assert_eq!(of(&[]).seconds_left(5.0, 1.0), None);
    }
}
