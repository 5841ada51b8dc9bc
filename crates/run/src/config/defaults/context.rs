//! Extends the context of a trained model with YaRN.

use neuroshard_data::MIN_CHAT_SEQ_LEN;
use neuroshard_model::{RopeScaling, RopeType};
use neuroshard_train::defaults::Choice;

use super::Derivation;

impl Derivation<'_> {
    /// Scales RoPE if the sequences are longer than the parent's context.
    pub(super) fn derive_rope_scaling(&mut self) {
        let Some(parent) = self.parent().filter(|it| it.is_trained()) else { return };
        let seq_len = self.config.train.seq_len;
        // A growth preserves the outputs, PEFT takes RoPE from an adapter's base model, and a
        // larger base is another way to extend the context.
        if seq_len <= parent.context
            || self.grows()
            || self.dims.lora.is_some()
            || self.dims.rope_base != parent.dims.rope_base
            || self.config.model.rope_factor == Some(1.0)
        {
            return;
        }
        let (original, least_factor) = match parent.dims.rope_scaling {
            None => (parent.context, 1.0),
            Some(RopeScaling::Yarn(yarn)) => (yarn.original_positions, yarn.factor),
            Some(RopeScaling::Linear { .. } | RopeScaling::Llama3 { .. }) => return,
        };
        // Positions restart with each chat, so packing short ones needs no longer context.
        let is_only_packed = self.chats.is_some() && seq_len as u64 == MIN_CHAT_SEQ_LEN;
        let choices = &mut self.choices;
        let model = &mut self.config.model;
        let reason = format!("It extends the context from {} to {seq_len} tokens.", parent.context);
        let yarn = Choice::announced(RopeType::Yarn, reason);
        if !is_only_packed {
            choices.apply("model.rope_type", &mut model.rope_type, yarn.some());
        }
        if model.rope_type != Some(RopeType::Yarn) {
            return;
        }
        let positions = &mut model.rope_original_positions;
        let choice = Choice::new(original, "It is the model's context without scaling.");
        choices.apply("model.rope_original_positions", positions, choice.some());
        let factor = (seq_len as f64 / positions.unwrap_or(original) as f64).max(least_factor);
        let choice = Choice::new(factor, "With it, the context holds a whole sequence.");
        choices.apply("model.rope_factor", &mut model.rope_factor, choice.some());
        if parent.dims.rope_scaling.is_none() {
            // Until now, it may have had Llama 3's default.
            choices.clear("model.rope_high_freq_factor", &mut model.rope_high_freq_factor);
        }
        *model = model.with_all_keys();
    }
}
