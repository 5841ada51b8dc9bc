//! A parsed request. An unsupported field that would affect the completion is an error, so that a
//! client never silently gets something other than what it asked for.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;

use super::fields::Fields;
use super::{ApiError, ServedModel};
use crate::model::Sampling;

/// The two completion endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApiEndpoint {
    /// `/v1/completions`: continues a prompt.
    Completions,
    /// `/v1/chat/completions`: replies to messages.
    ChatCompletions,
}

/// A valid request.
#[derive(Clone, Debug)]
pub struct CompletionRequest {
    /// The endpoint that received it.
    pub endpoint: ApiEndpoint,
    /// Each has at least one token.
    pub prompts: Vec<Vec<u32>>,
    /// Completions per prompt, with consecutive seeds starting at `seed`.
    pub choices_per_prompt: usize,
    /// The sampling seed.
    pub seed: u64,
    /// The sampling parameters.
    pub sampling: Sampling,
    /// The maximum number of tokens per completion.
    pub max_tokens: usize,
    /// The stop strings.
    pub stop: Vec<String>,
    /// Whether the text begins with the prompt.
    pub echo: bool,
    /// Whether to respond with server-sent events.
    pub stream: bool,
    /// Whether the last event has the token counts.
    pub include_usage: bool,
}

impl CompletionRequest {
    /// Reads the body of a request.
    pub fn parse(
        endpoint: ApiEndpoint,
        body: &[u8],
        model: &ServedModel,
    ) -> Result<Self, ApiError> {
        let mut fields = Fields::parse(body)?;
        if let Some(name) = fields.take::<String>("model", "expected a string")? {
            check_name(&name, model)?;
        }
        let is_chat = endpoint == ApiEndpoint::ChatCompletions;
        let mut prompts = if is_chat {
            let prompt = model.chat_prompt(&fields.messages(model)?, None);
            vec![prompt.map_err(|error| ApiError::wrong_field("messages", error))?]
        } else {
            fields.prompts(model)?
        };
        for prompt in &mut prompts {
            if prompt.is_empty() {
                // A new document begins.
                prompt.push(model.codec.eos_token());
            }
            if let Some(token) =
                prompt.iter().find(|&&token| token as usize >= model.packed.vocab())
            {
                let vocab = model.packed.vocab();
                let why = format!("token {token} is outside the vocabulary of {vocab}");
                return Err(ApiError::wrong_field("prompt", why));
            }
        }
        let longest = prompts.iter().map(Vec::len).max().unwrap_or(0);
        let request = Self {
            endpoint,
            choices_per_prompt: fields.number("n", 1, 1..=MAX_CHOICES_PER_PROMPT)?,
            seed: fields
                .take("seed", "expected an integer from 0 to 18446744073709551615")?
                .unwrap_or_else(random_seed),
            sampling: fields.sampling()?,
            max_tokens: fields.max_tokens(endpoint, longest, model.context)?,
            stop: fields.stop()?,
            echo: !is_chat && fields.take("echo", BOOLEAN)?.unwrap_or(false),
            stream: fields.take("stream", BOOLEAN)?.unwrap_or(false),
            include_usage: fields.stream_options()?,
            prompts,
        };
        fields.check_rest()?;
        Ok(request)
    }

    /// The prompt and the seed of each completion, in order.
    pub fn choices(&self) -> impl Iterator<Item = (&Vec<u32>, u64)> {
        let seeds = (0..self.choices_per_prompt as u64).map(|i| self.seed.wrapping_add(i));
        self.prompts.iter().flat_map(move |prompt| seeds.clone().map(move |seed| (prompt, seed)))
    }

    /// The tokens of all prompts. A prompt with several completions counts once.
    pub fn prompt_tokens(&self) -> u64 {
        self.prompts.iter().map(|prompt| prompt.len() as u64).sum()
    }

    /// An upper bound on the prompt and completion tokens of the whole request.
    pub fn max_total_tokens(&self) -> u64 {
        self.prompt_tokens() + (self.choices().count() * self.max_tokens) as u64
    }
}

/// Checks that a client asks for this model.
pub fn check_name(name: &str, model: &ServedModel) -> Result<(), ApiError> {
    if name == model.name {
        return Ok(());
    }
    let message = format!("there is no model {name:?}; this server has {:?}", model.name);
    let status = hyper::StatusCode::NOT_FOUND;
    Err(ApiError { field: Some("model".into()), ..ApiError::new(status, message) })
}

/// Small enough for clients that parse every number as a double.
fn random_seed() -> u64 {
    RandomState::new().hash_one(std::process::id()) >> 11
}

const BOOLEAN: &str = "expected true or false";
/// The upper bound of `n`.
const MAX_CHOICES_PER_PROMPT: usize = 128;
