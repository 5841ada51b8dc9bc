//! The completion receipt: what a response carries so that anyone can replay it.

use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey};
use neuroshard_base::format::json_in_order;
use neuroshard_data::OutputFormat;
use neuroshard_model::{CacheScope, DecodingRequest, LogitBias, Sampling, TokenRules};
use serde::{Deserialize, Serialize};

use super::output_options::OutputOptions;

/// The `neuroshard` field of a response: everything that determines its text. A setting that is not
/// used is omitted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompletionReceipt {
    /// [`CompletionReceipt::VERSION`].
    pub version: u32,
    /// The hash of the model; see [`super::ModelIdentity`].
    pub model: Hash,
    pub sampling: Sampling,
    /// What is added to the logits of some tokens.
    #[serde(default, skip_serializing_if = "LogitBias::is_empty")]
    pub logit_bias: LogitBias,
    /// Those of the model's generation settings.
    #[serde(default, skip_serializing_if = "TokenRules::is_empty")]
    pub token_rules: TokenRules,
    /// If the response has log-probabilities, the number of alternatives per token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logprobs: Option<usize>,
    /// The maximum number of tokens per completion.
    pub max_tokens: usize,
    pub stop: Vec<String>,
    /// Whether the text begins with the prompt.
    pub echo: bool,
    /// The schemas and tools of the request.
    #[serde(default, skip_serializing_if = "OutputOptions::is_default")]
    pub output: OutputOptions,
    /// How reasoning and tool calls were taken out of the text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output_format: Option<OutputFormat>,
    /// In the order of the response.
    pub choices: Vec<ChoiceReceipt>,
    /// The server's signature, which makes a false completion evidence of fraud.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<PeerSignature>,
}

/// The tokens of one completion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChoiceReceipt {
    /// The sampling seed: draw i is at (seed, `Sampling`, step 0, index i) of `rng`.
    pub seed: u64,
    pub prompt_tokens: Vec<u32>,
    /// The completion, without its stop token.
    pub output_tokens: Vec<u32>,
    /// Replaces the receipt's `max_tokens`, if the context has less room after this prompt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_tokens: Option<usize>,
}

impl CompletionReceipt {
    /// The version that this program writes and reads.
    pub const VERSION: u32 = 1;

    /// What is decoded for each choice. The server and the verifier both start from this, so no
    /// setting can affect a completion without being in its receipt.
    pub(super) fn requests(&self) -> impl Iterator<Item = DecodingRequest> {
        let logit_bias = Arc::new(self.logit_bias.clone());
        let token_rules = Arc::new(self.token_rules.clone());
        self.choices.iter().map(move |choice| DecodingRequest {
            prompt: choice.prompt_tokens.clone(),
            seed: choice.seed,
            sampling: self.sampling,
            logit_bias: logit_bias.clone(),
            token_rules: token_rules.clone(),
            max_tokens: choice.max_tokens.unwrap_or(self.max_tokens),
            logprobs: self.logprobs,
            prompt_logprobs: self.logprobs.filter(|_| self.echo),
            scope: CacheScope::default(),
            no_guesses: false,
        })
    }

    /// Signs all other fields.
    pub fn sign(&mut self, key: &SigningKey) {
        self.signature = Some(PeerSignature::new(key, Domain::Completion, &self.signed()));
    }

    /// The signer, or `Some(None)` if it is unsigned. `None` if the signature is invalid.
    pub fn signer(&self) -> Option<Option<PeerId>> {
        let Some(signature) = &self.signature else { return Some(None) };
        let is_valid = signature.verify(Domain::Completion, &self.signed());
        is_valid.then_some(Some(signature.signer))
    }

    /// The canonical JSON without the signature.
    fn signed(&self) -> Vec<u8> {
        let order = Vec::from_iter(SIGNED_ORDER.split(' '));
        json_in_order(&Self { signature: None, ..self.clone() }, &order).into_bytes()
    }
}

/// The order of the keys in every object of a signed receipt. A new key comes last, and is omitted
/// while it has the value that earlier receipts imply.
const SIGNED_ORDER: &str = "version model sampling logit_bias logprobs seed prompt_tokens \
    output_tokens max_tokens stop echo output output_format choices \
    temperature top_k top_p min_p repetition_penalty frequency_penalty presence_penalty \
    penalty_window name schema tools requires_call single_call shows_special_tokens \
    reasoning tool_calls open call separator close before_id before_arguments \
    token_rules sequence_bias no_repeat_ngram_size bad_words_ids min_length min_new_tokens \
    forced_bos_token_id forced_eos_token_id suppress_tokens begin_suppress_tokens";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signed_text_never_changes() {
        let text = concat!(
            r#"{"version":1,"model":"HASH","sampling":{"temperature":1e-7,"top_k":2,"top_p":1.0,"#,
            r#""min_p":0.1,"repetition_penalty":1.5,"frequency_penalty":0.5,"#,
            r#""presence_penalty":-1.0,"penalty_window":3},"logit_bias":{"9":1.0,"10":-2.5},"#,
            r#""logprobs":1,"max_tokens":4,"stop":["é\n"],"echo":false,"output":{"schema":"{}","#,
            r#""tools":[{"name":"f","schema":"{}"}],"requires_call":true,"single_call":true,"#,
            r#""shows_special_tokens":true},"output_format":{"reasoning":["<a>","</a>"],"#,
            r#""tool_calls":{"open":["["],"call":{"named":{"before_id":["i"],"#,
            r#""before_arguments":["a"]}},"separator":[","],"close":["]"]}},"#,
            r#""choices":[{"seed":5,"prompt_tokens":[1],"output_tokens":[2],"max_tokens":3}]}"#,
        );
        let text = text.replace("HASH", &"0".repeat(64));
        let receipt: CompletionReceipt = serde_json::from_str(&text).unwrap();
        assert_eq!(String::from_utf8(receipt.signed()).unwrap(), text);
    }
}
