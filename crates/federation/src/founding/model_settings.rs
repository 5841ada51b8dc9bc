//! The settings that a new federation takes from the model that it starts from.

use neuroshard_model as model;
use neuroshard_model::{Dims, Lora};
use neuroshard_run::config::{Layer, TrainedModel};
use neuroshard_run::job::{Error, ParentModel, config_name, parent_settings};

/// What a trained model means for a genesis file.
pub(super) struct ModelSettings {
    /// Without an adapter.
    pub dims: Dims,
    pub defaults: Layer,
    pub lengths: TrainedModel,
}

impl ModelSettings {
    /// As a run does, a federation inherits the optimizer and the learning rate of a run, unless it
    /// is `given` another optimizer or fine-tunes: a pretrained model, with LoRA, or on chats.
    pub fn new(parent: &ParentModel, given: &Layer, has_chats: bool) -> Result<Self, Error> {
        let (config, dims) = parent_settings(&parent.path, &parent.manifest)?;
        let own = &config.optim;
        let is_run = parent.pretrained.is_none();
        let is_lora = given.get::<usize>("model.lora_rank").unwrap_or(0) > 0;
        let continues = is_run && !is_lora && !has_chats && dims.lora.is_none();
        let keeps_optimizer = continues && given.get("optim.kind").unwrap_or(own.kind) == own.kind;

        let lora = dims.lora.filter(|_| continues_adapter(given, dims.lora));
        let inherited = Dims { lora: lora.map(|lora| Lora { base: None, ..lora }), ..dims };
        let dims = dims.without_lora();
        let mut defaults = Layer::new(&config_name(&parent.path));
        defaults.insert_table("model", &model::Config::of_dims(&inherited))?;
        // Other values suit only a model that has had them since its initialization.
        defaults.insert("optim.embedding_scale", if is_run { own.embedding_scale() } else { 1.0 });
        let query_key = own.query_key_lr_factor.filter(|_| keeps_optimizer);
        defaults.insert("optim.query_key_lr_factor", query_key.unwrap_or(1.0));
        if keeps_optimizer {
            defaults.insert("optim.kind", own.kind);
            defaults.insert("optim.lr", own.lr);
            defaults.insert("optim.embedding_lr_factor", own.embedding_lr_factor());
        } else if !continues || own.finetune_from.is_some() {
            defaults.insert("optim.finetune_from", 0);
        }
        let seq_len = config.train.seq_len;
        let context = if is_run { seq_len } else { parent.context };
        Ok(Self { dims, defaults, lengths: TrainedModel { seq_len, context } })
    }
}

/// Whether a model has an `adapter`, and the `given` settings ask for no other.
pub(super) fn continues_adapter(given: &Layer, adapter: Option<Lora>) -> bool {
    adapter.is_some_and(|lora| {
        given.get("model.lora_rank").unwrap_or(lora.rank) == lora.rank
            && given.get("model.lora_alpha").unwrap_or(lora.alpha) == lora.alpha
    })
}
