//! Adds up the losses of an evaluation, for a run and for a saved model alike.

use neuroshard_base::crypto::{Domain, Hasher};
use neuroshard_base::metrics::{
    Estimate, EvalRecord, Metric, Samples, SequenceLosses, SourceEvalRecord,
};
use neuroshard_data::Batch;

use super::answer_endings::AnswerEndings;

/// Result of an evaluation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Evaluation {
    /// Mean loss in nats per token, accumulated in f64 in token order.
    pub loss: f64,
    /// Its standard error over the sequences, once there are two and the evaluation has ended.
    pub loss_se: Option<f64>,
    /// The number of unmasked tokens.
    pub tokens: u64,
    /// The number of sequences.
    pub sequences: u64,
    /// Whether the model ends the answers of the chats among them.
    pub endings: AnswerEndings,
    /// The tokens that are left out, because the model is trained on them.
    pub left_out_tokens: u64,
    /// Whether some of the model's training text could not be searched for this one.
    pub is_unchecked: bool,
}

impl Evaluation {
    /// `exp(loss)`, computed in software so that it is bitwise identical everywhere.
    pub fn perplexity(&self) -> f64 {
        libm::exp(self.loss)
    }

    /// The loss in bits per byte for a text of `text_bytes`, which does not depend on the
    /// vocabulary. `None` if the text is empty.
    pub fn bits_per_byte(&self, text_bytes: u64) -> Option<f64> {
        let bits = self.loss * self.tokens as f64 / std::f64::consts::LN_2;
        (text_bytes > 0).then(|| bits / text_bytes as f64)
    }
}

/// The losses of a text so far.
#[derive(Debug)]
pub struct LossTally {
    evaluation: Evaluation,
    nats: f64,
    id: Hasher,
    sequences: Vec<(f64, u32, u32)>,
    stop_tokens: Vec<u32>,
}

impl LossTally {
    /// `stop_tokens` end the answers of chats. Other text has none.
    pub fn new(stop_tokens: Vec<u32>) -> Self {
        let id = Hasher::new(Domain::Evaluation);
        Self { evaluation: Evaluation::default(), nats: 0.0, id, sequences: vec![], stop_tokens }
    }

    /// Adds one sequence, whose targets have these `losses` and stand for `text_bytes`.
    pub fn add(&mut self, batch: &Batch, losses: &[f32], text_bytes: u64) -> &Evaluation {
        let add_to = |sum: f64| losses.iter().fold(sum, |sum, &loss| sum + f64::from(loss));
        let tokens = batch.unmasked_targets();
        self.nats = add_to(self.nats);
        if tokens > 0 {
            self.sequences.push((add_to(0.0), tokens as u32, text_bytes as u32));
            let all = [&[batch.inputs.len() as u32][..], &batch.inputs, &batch.targets].concat();
            self.id.update(&Vec::from_iter(all.into_iter().flat_map(u32::to_le_bytes)));
        }
        let evaluation = &mut self.evaluation;
        evaluation.endings.count(batch, losses, &self.stop_tokens);
        evaluation.tokens += tokens;
        evaluation.sequences += 1;
        evaluation.loss = self.nats / evaluation.tokens.max(1) as f64;
        evaluation
    }

    /// Notes that so many `tokens` are left out, and whether the search for them `is_checked`.
    pub fn leave_out(&mut self, tokens: u64, is_checked: bool) {
        self.evaluation.left_out_tokens += tokens;
        self.evaluation.is_unchecked |= !is_checked;
    }

    /// The result, unless there was no target.
    pub fn finish(self) -> Option<TextEvaluation> {
        let text_bytes = self.sequences.iter().map(|&(_, _, bytes)| u64::from(bytes)).sum();
        let losses =
            SequenceLosses { id: self.id.finish(), weight: 1.0, sequences: self.sequences };
        let samples = Samples::Sequences(vec![losses]);
        let error = |metric| samples.estimate(metric)?.standard_error;
        let evaluation = Evaluation { loss_se: error(Metric::Loss), ..self.evaluation };
        let bits_per_byte = (evaluation.bits_per_byte(text_bytes))
            .map(|value| Estimate { value, standard_error: error(Metric::BitsPerByte) });
        let found = TextEvaluation { evaluation, bits_per_byte, text_bytes, samples };
        (evaluation.tokens > 0).then_some(found)
    }
}

/// All that an evaluation has found out about a text or a mixture.
#[derive(Clone, Debug, PartialEq)]
pub struct TextEvaluation {
    pub evaluation: Evaluation,
    /// A mixture has none.
    pub bits_per_byte: Option<Estimate>,
    /// Bytes of the text that was scored.
    pub text_bytes: u64,
    pub samples: Samples,
}

impl TextEvaluation {
    /// The weighted mean of the datasets of a mixture, if there are any.
    pub fn from_mixture<'a>(parts: impl IntoIterator<Item = (f64, &'a Self)>) -> Option<Self> {
        let mut all = Evaluation::default();
        let mut text_bytes = 0;
        let mut losses = Vec::new();
        let mut texts = Vec::new();
        for (weight, part) in parts {
            let Evaluation { loss, loss_se, tokens, sequences, endings, .. } = part.evaluation;
            losses.push((weight, Estimate { value: loss, standard_error: loss_se }));
            all.tokens += tokens;
            all.sequences += sequences;
            all.endings += endings;
            all.left_out_tokens += part.evaluation.left_out_tokens;
            all.is_unchecked |= part.evaluation.is_unchecked;
            text_bytes += part.text_bytes;
            if let Samples::Sequences(own) = &part.samples {
                texts.extend(own.iter().map(|own| SequenceLosses { weight, ..own.clone() }));
            }
        }
        let mean = Estimate::from_weighted(losses);
        let evaluation = Evaluation { loss: mean.value, loss_se: mean.standard_error, ..all };
        let samples = Samples::Sequences(texts);
        (all.tokens > 0).then_some(Self { evaluation, bits_per_byte: None, text_bytes, samples })
    }

    /// Its line in the metrics, without the time and the privacy budget.
    pub fn record(&self, step: u64) -> EvalRecord {
        EvalRecord {
            step,
            loss: self.evaluation.loss,
            loss_se: self.evaluation.loss_se,
            perplexity: self.evaluation.perplexity(),
            bits_per_byte: self.bits_per_byte.map(|it| it.value),
            bits_per_byte_se: self.bits_per_byte.and_then(|it| it.standard_error),
            eval_tokens: self.evaluation.tokens,
            eval_sequences: self.samples.count(),
            left_out_tokens: self.evaluation.left_out_tokens,
            is_unchecked: self.evaluation.is_unchecked,
            ..EvalRecord::default()
        }
    }

    /// Its line in the metrics, if it is one of several texts.
    pub fn source_record(&self, step: u64, source: &str) -> SourceEvalRecord {
        let record = self.record(step);
        SourceEvalRecord {
            step,
            source: source.to_owned(),
            loss: record.loss,
            loss_se: record.loss_se,
            bits_per_byte: record.bits_per_byte,
            bits_per_byte_se: record.bits_per_byte_se,
            eval_tokens: record.eval_tokens,
            eval_sequences: record.eval_sequences,
            left_out_tokens: record.left_out_tokens,
            is_unchecked: record.is_unchecked,
        }
    }
}
