//! Formats the `logprobs` of a choice as OpenAI does.

use neuroshard_data::Tokenizer;
use neuroshard_model::TokenLogprobs;
use serde_json::{Map, Value, json};

use super::ServedModel;
use super::request::ApiEndpoint;

/// Formats the scores of one choice, all at once or in consecutive chunks.
pub struct LogprobsWriter {
    endpoint: ApiEndpoint,
    /// The first token of an echoed prompt, until it is written. It has no score.
    first: Option<u32>,
    /// How many of the next tokens are not part of the text.
    hidden: usize,
    /// The characters of the text so far. An incomplete one counts.
    offset: usize,
    /// The bytes of that incomplete character.
    incomplete: Vec<u8>,
}

impl LogprobsWriter {
    /// Starts at the beginning of `prompt` if it is echoed, or else after it.
    pub fn new(model: &ServedModel, endpoint: ApiEndpoint, prompt: &[u32], echo: bool) -> Self {
        let hidden = model.hidden_tokens(prompt);
        Self {
            endpoint,
            first: prompt.first().copied().filter(|_| echo),
            hidden: if echo { hidden } else { 0 },
            offset: 0,
            incomplete: Vec::new(),
        }
    }

    /// The `logprobs` object for the next tokens.
    pub fn write(&mut self, tokenizer: &Tokenizer, scores: &[TokenLogprobs]) -> Value {
        let mut tokens = vec![];
        let mut logprobs = vec![];
        let mut tops = vec![];
        let mut offsets = vec![];
        let first = self.first.take().map(|token| (token, None));
        let scored = scores.iter().map(|score| (score.token, Some(score)));
        for (token, score) in first.into_iter().chain(scored) {
            let bytes = tokenizer.token_bytes(token);
            let mut top = Vec::new();
            for &(token, logprob) in score.iter().flat_map(|score| &score.top) {
                top.push((tokenizer.token_bytes(token), logprob));
            }
            let logprob = score.map(|score| score.logprob);
            offsets.push(self.offset);
            self.advance(&bytes);
            if self.endpoint == ApiEndpoint::ChatCompletions {
                let top = top.iter().map(|(bytes, logprob)| chat_entry(bytes, Some(*logprob)));
                let mut entry = chat_entry(&bytes, logprob);
                entry["top_logprobs"] = top.collect();
                tokens.push(entry);
                continue;
            }
            tokens.push(token_name(&bytes).into());
            logprobs.push(logprob);
            tops.push(logprob.map(|logprob| {
                // The token itself is always listed. Of tokens with the same text, the best wins.
                let mut ranked = Map::new();
                for (bytes, logprob) in top.into_iter().chain([(bytes, logprob)]) {
                    ranked.entry(token_name(&bytes)).or_insert(logprob.into());
                }
                ranked
            }));
        }
        match self.endpoint {
            ApiEndpoint::ChatCompletions => json!({ "content": tokens, "refusal": null }),
            ApiEndpoint::Completions => json!({
                "tokens": tokens, "token_logprobs": logprobs, "top_logprobs": tops,
                "text_offset": offsets,
            }),
        }
    }

    /// Moves the offset past a token.
    fn advance(&mut self, bytes: &[u8]) {
        if self.hidden > 0 {
            self.hidden -= 1;
            return;
        }
        let text = [&self.incomplete, bytes].concat();
        self.offset += String::from_utf8_lossy(&text).chars().count();
        self.offset -= usize::from(!self.incomplete.is_empty());
        self.incomplete = text.utf8_chunks().last().map_or(Vec::new(), |end| end.invalid().into());
    }
}

fn chat_entry(bytes: &[u8], logprob: Option<f64>) -> Value {
    json!({ "token": token_name(bytes), "logprob": logprob, "bytes": bytes })
}

/// The text of a token, or as in `bytes:\xe2\x80` if it has part of a character.
fn token_name(bytes: &[u8]) -> String {
    let escaped =
        || bytes.iter().fold("bytes:".into(), |name, byte| format!("{name}\\x{byte:02x}"));
    str::from_utf8(bytes).map_or_else(|_| escaped(), str::to_owned)
}
