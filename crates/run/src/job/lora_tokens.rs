//! Chooses `model.lora_tokens`: the special tokens of a dataset that the base model has not
//! learned. With frozen rows, it could not tell them apart, or end a turn with one.
//!
//! Training a row in vain does not harm the model. But not every program loads such an adapter, so
//! a model that knows its tokens gets none.

use std::collections::BTreeSet;
use std::path::Path;

use neuroshard_base::files::Storage;
use neuroshard_data::{ChatMessage, ChatTemplate, Dataset, Tokenizer, token_id};
use neuroshard_formats::checkpoint::{Attachment, SavedCheckpoint, TensorGroup};
use neuroshard_formats::export::{CONFIG_FILE, GENERATION_CONFIG, end_tokens};
use neuroshard_kernels::backend::malloc;
use neuroshard_model::{Dims, TokenSet, untrained_rows};
use neuroshard_train::{BaseModel, Disclosure, saved_dims};

use super::inputs::JobInputs;
use super::model::initial_state::ReadWeight;
use super::{Error, TOKENIZER_FILE};

/// A base model, and the data that it will be adapted to.
pub struct TokenSearch<'a> {
    pub dims: &'a Dims,
    /// The model's `tokenizer.json`.
    pub tokenizer: &'a Path,
    /// Its other files.
    pub files: &'a [Attachment],
    pub dataset: &'a Dataset,
    /// `None` if the sequences are private. The choice is published, so it must not depend on them.
    pub seq_len: Option<usize>,
}

impl TokenSearch<'_> {
    /// `read` supplies a table of the model. One at a time is in memory.
    pub fn find(&self, read: ReadWeight<'_>) -> Result<TokenSet, Error> {
        let tokenizer = self.dataset.tokenizer();
        let has_chats = self.dataset.corpora().any(|it| it.chat_settings().is_some());
        let end_of_turn = has_chats.then(|| self.dataset.stop_tokens()[0]);
        let mut used = self.used_tokens()?;
        // Pretraining has these around every document.
        used.retain(|token| *token != tokenizer.end_of_text() && !tokenizer.bos().contains(token));
        used.extend(end_of_turn);
        let mut candidates = tokenizer.added_tokens();
        candidates.retain(|token| used.contains(token) && (*token as usize) < self.dims.vocab);
        if candidates.is_empty() {
            return Ok(TokenSet::default());
        }
        let known = Tokenizer::load_pretrained(self.tokenizer, None).ok();
        let known = known.as_ref().unwrap_or(tokenizer);
        // A model that was tuned with this template would stop at the end of a turn.
        if end_of_turn.is_some_and(|end| end != known.end_of_text() && !self.stops_at(end)) {
            return Ok(TokenSet::covering(candidates));
        }
        let is_new = |token: &mut u32| known.token_text(*token) != tokenizer.token_text(*token);
        let mut found = Vec::from_iter(candidates.extract_if(.., is_new));
        let Dims { vocab, width, tied, .. } = *self.dims;
        let mut table = vec![0.0; vocab * width];
        read("embedding", &mut table)?;
        found.extend(untrained_rows(&table, width, &candidates, tied));
        if !tied {
            read("lm_head", &mut table)?;
            found.extend(untrained_rows(&table, width, &candidates, true));
        }
        Ok(TokenSet::covering(found))
    }

    /// The tokens of the chat template, and of a sample of the sequences.
    fn used_tokens(&self) -> Result<BTreeSet<u32>, Error> {
        let mut used = BTreeSet::new();
        if let Some(corpus) = self.dataset.corpora().find(|it| it.chat_settings().is_some())
            && let path = corpus.dir().join(TOKENIZER_FILE)
            && let Some(template) = ChatTemplate::next_to(&path)?
        {
            let tokenizer = Tokenizer::load(&path)?;
            for roles in ["user assistant user", "system user"] {
                let chat = Vec::from_iter(roles.split(' ').map(|role| ChatMessage::new(role, "1")));
                // Not every template accepts a system message.
                if let Ok(prompt) = template.prompt(&tokenizer, &chat.into()) {
                    used.extend(prompt.tokens);
                }
            }
        }
        let Some(seq_len) = self.seq_len else { return Ok(used) };
        // The loader reports a length that does not suit the dataset.
        let sequences = self.dataset.num_train_sequences(seq_len).unwrap_or(0);
        for index in (0..sequences).step_by((sequences / SAMPLED_SEQUENCES) as usize + 1) {
            used.extend(self.dataset.train_sequence(index, seq_len)?.into_iter().map(token_id));
        }
        Ok(used)
    }

    fn stops_at(&self, token: u32) -> bool {
        let is_settings =
            |file: &&Attachment| [CONFIG_FILE, GENERATION_CONFIG].contains(&file.name.as_str());
        self.files.iter().filter(is_settings).any(|file| end_tokens(&file.bytes).contains(&token))
    }
}

impl JobInputs {
    /// Chooses the tokens of a new adapter, unless they are given. The parent must have been
    /// converted.
    pub(super) fn choose_lora_tokens(&mut self, dataset: &Dataset) -> Result<(), Error> {
        let Some((parent, lora)) = self.parent_checkpoint().zip(self.config.model.dims()?.lora)
        else {
            return Ok(());
        };
        let tokens = self.tokens_after(parent, lora.tokens, dataset)?;
        malloc::release_free_pages();
        if tokens != lora.tokens {
            self.config.model.lora_tokens = Some(tokens.into());
        }
        Ok(())
    }

    /// The tokens of a run that starts from the checkpoint `parent`, and whose settings have `own`.
    fn tokens_after(
        &self,
        parent: &Path,
        own: TokenSet,
        dataset: &Dataset,
    ) -> Result<TokenSet, Error> {
        let config = &self.config;
        let saved = SavedCheckpoint::open(parent)?;
        let dims = saved_dims(&saved)?;
        let search = TokenSearch {
            dims: &dims,
            tokenizer: &parent.join(TOKENIZER_FILE),
            files: &saved.attachments()?,
            dataset,
            seq_len: config
                .privacy
                .may_depend_on_text(Disclosure::Settings)
                .then_some(config.train.seq_len),
        };
        if let Some(base) = BaseModel::open(&Storage::Shared, &BaseModel::path_for(parent), &dims)?
        {
            let needed = search.find(&|name, values| Ok(base.read(name, values)?))?;
            if needed.tokens().any(|token| own.row(token as u32) as usize == own.len()) {
                tracing::warn!(
                    "the model seems not to know the tokens {}, and its adapter does not train all \
                     of them; merge it with `neuroshard export`, and start from the result",
                    describe(needed, dataset)
                );
            }
        } else if config.model.lora_tokens.is_none() {
            let needed = search
                .find(&|name, to| Ok(saved.read_tensor(TensorGroup::Weights, name, to)?))?;
            announce(needed, dataset);
            return Ok(needed);
        }
        Ok(own)
    }
}

/// Tells the user which tokens were chosen, since that limits where the adapter can be used.
pub fn announce(tokens: TokenSet, dataset: &Dataset) {
    if !tokens.is_empty() {
        let texts = describe(tokens, dataset);
        tracing::warn!(
            "the model seems not to know the tokens {texts}, so the adapter also trains their \
             embeddings (model.lora_tokens). A program that does not support PEFT's trainable \
             tokens will need a merged export"
        );
    }
}

fn describe(tokens: TokenSet, dataset: &Dataset) -> String {
    let text = |token| dataset.tokenizer().token_text(token as u32);
    let texts = tokens.tokens().take(SHOWN_TOKENS).filter_map(text).map(|it| format!("{it:?}"));
    let more = (tokens.len() > SHOWN_TOKENS).then(|| "...".to_owned());
    Vec::from_iter(texts.chain(more)).join(", ")
}

const SAMPLED_SEQUENCES: u64 = 256;
const SHOWN_TOKENS: usize = 6;
