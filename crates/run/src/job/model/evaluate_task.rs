//! The accuracy of a model on a multiple-choice task.

use neuroshard_base::metrics::{TaskEvalRecord, TextScore};
use neuroshard_data::{ChoiceTask, Continuations};
use neuroshard_train::Evaluation;

use super::{EvalObserver, EvalReport, Model, ModelError, TextKind};

/// How a model rates the choices of one item of a multiple-choice task.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct ItemScores {
    /// The log-likelihood of each choice after the context, in nats.
    pub log_likelihoods: Vec<f64>,
    /// The index of the right choice.
    pub label: usize,
}

impl Model {
    /// Scores all items of `task`. One with more than `seq_len` inputs loses its start.
    pub(super) fn evaluate_task(
        &self,
        task: &ChoiceTask,
        seq_len: usize,
        observer: EvalObserver<'_>,
    ) -> Result<EvalReport, ModelError> {
        self.check_text_settings(TextKind::Prompt)?;
        let encoded = task.encode(self.tokenizer()?, seq_len)?;
        let groups = &encoded.groups;
        for group in groups {
            self.check_tokens(&group.context)?;
            group.choices.iter().try_for_each(|choice| self.check_tokens(choice))?;
        }
        let weights =
            self.load_packed(groups.iter().map(Continuations::inputs).max().unwrap_or(1))?;
        let so_far = |done: usize| Evaluation {
            loss: f64::NAN,
            sequences: done as u64,
            ..Evaluation::default()
        };
        let mut progress = |done| observer(&so_far(done), groups.len() as u64);
        let scores = weights.score_choices(self.kernels.as_ref(), groups, &mut progress)?;
        let all = Vec::from_iter(scores.iter().map(|score| score.log_likelihood));
        let misses = Vec::from_iter(scores.iter().map(|score| -f64::from(score.misses)));
        let samples = task.mark(if task.is_greedy() { &misses } else { &all });
        let mean = -all.iter().sum::<f64>() / all.len() as f64;
        let loss = if task.is_greedy() { mean } else { f64::NAN };
        let record = TaskEvalRecord::from_samples(self.step(), &task.name, &samples);
        let items = task.items().iter().zip(task.by_item(&all));
        let items =
            items.map(|(item, own)| ItemScores { log_likelihoods: own.into(), label: item.label });
        let tokens = groups.iter().flat_map(|it| &it.choices).map(|it| it.len() as u64).sum();
        let cut =
            format!("the start of items with more than {seq_len} tokens: {}", encoded.truncated);
        Ok(EvalReport {
            evaluation: Evaluation { loss, tokens, ..so_far(task.items().len()) },
            scores: vec![TextScore { text: None, samples: Some(samples), ..(&record).into() }],
            items: items.collect(),
            scored: vec![format!(
                "{} items of {} {}",
                record.items,
                task.name,
                task.describe_prompts()
            )],
            left_out: Vec::from_iter((encoded.truncated > 0).then_some(cut)),
            seq_len,
            ..EvalReport::default()
        })
    }
}
