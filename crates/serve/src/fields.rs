//! Parses and validates the fields of a request.

use std::collections::BTreeSet;

use hyper::StatusCode;
use neuroshard_data::{Chat, ChatMessage, Tokenizer};
use neuroshard_formats::generation::{JsonFields, is_unsupported};
use neuroshard_model::{BANNED_LOGIT, LogitBias};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{ApiError, ServedModel};

/// The fields of a request.
pub struct Fields {
    pub json: JsonFields,
    /// Fields that were accepted, but have no effect.
    pub ignored: BTreeSet<String>,
}

impl Fields {
    /// Parses the JSON object in `body`.
    pub fn parse(body: &[u8]) -> Result<Self, ApiError> {
        Ok(Self { json: JsonFields::parse(body)?, ignored: BTreeSet::new() })
    }

    /// OpenAI's map from tokens to biases, or llama.cpp's list of pairs. As in llama.cpp,
    /// `ignore_eos` is a bias against the stop tokens.
    pub fn logit_bias(&mut self, model: &ServedModel) -> Result<LogitBias, ApiError> {
        let vocab = model.packed.vocab();
        let wanted = format!("expected token ids below {vocab}, each with a bias from -100 to 100");
        let bias = match self.json.take("logit_bias", &wanted)? {
            Some(Value::Array(mut pairs)) => {
                // `false` bans a token.
                let biases = pairs.iter_mut().filter_map(|pair| pair.get_mut(1));
                for bias in biases.filter(|bias| **bias == false) {
                    *bias = (-100).into();
                }
                serde_json::from_value::<Vec<_>>(pairs.into()).map(LogitBias::from_iter)
            }
            Some(map) => serde_json::from_value(map),
            None => Ok(LogitBias::new()),
        };
        let is_valid =
            |(&token, bias): (&u32, &f64)| (token as usize) < vocab && bias.abs() <= 100.0;
        let bias = bias.ok().filter(|bias| bias.iter().all(is_valid));
        let mut bias = bias.ok_or_else(|| ApiError::wrong_field("logit_bias", wanted))?;
        if self.json.flag(self.json.choose_alias(&["ignore_eos", "ban_eos_token"]))? == Some(true) {
            bias.extend(model.stop_tokens.iter().map(|&token| (token, BANNED_LOGIT.into())));
        }
        Ok(bias)
    }

    /// The number of alternatives per token, if log-probabilities are requested. Completions have
    /// it in `logprobs`; chats have a boolean there, and the number in `top_logprobs`.
    pub fn logprobs(&mut self) -> Result<Option<usize>, ApiError> {
        let top = self.json.integer("top_logprobs", 0..=MAX_TOP_LOGPROBS)?;
        let top = if self.json.unread.get("logprobs").is_some_and(Value::is_boolean) {
            let is_on = self.json.flag("logprobs")? == Some(true);
            if !is_on && top > Some(0) {
                self.ignored.insert("top_logprobs".into());
            }
            is_on.then_some(top.unwrap_or(0))
        } else {
            self.json.integer("logprobs", 0..=MAX_TOP_LOGPROBS)?.max(top.filter(|&top| top > 0))
        };
        Ok(top.map(|top| top as usize))
    }

    /// The seed, unless the server is to draw one: -1 means any.
    pub fn seed(&mut self) -> Result<Option<u64>, ApiError> {
        if self.json.unread.get("seed").is_some_and(Value::is_u64) {
            return Ok(self.json.take("seed", "expected an integer")?);
        }
        let seed = self.json.take::<i64>("seed", "expected a 64-bit integer")?;
        Ok(seed.filter(|&seed| seed != -1).map(i64::cast_unsigned))
    }

    /// The number of prompts, without tokenizing them.
    pub fn prompt_count(&self) -> usize {
        let list = self.json.unread.get("prompt").and_then(Value::as_array);
        list.filter(|list| !list.iter().all(Value::is_number)).map_or(1, Vec::len)
    }

    /// A string, a list of strings, a list of tokens, or a list of token lists.
    pub fn prompts(&mut self, model: &ServedModel) -> Result<Vec<Vec<u32>>, ApiError> {
        let is_plain = self.json.flag("split_special_tokens")? == Some(true);
        let encode =
            if is_plain { Tokenizer::encode_plain_prompt } else { Tokenizer::encode_prompt };
        let encode = |text: &String| {
            check_length("prompt", text.len(), model)?;
            encode(&model.tokenizer, text).map_err(|error| ApiError::wrong_field("prompt", error))
        };
        Ok(match self.json.take("prompt", "expected a string, or a list of strings or tokens")? {
            None => vec![encode(&String::new())?],
            Some(Prompts::Text(text)) => vec![encode(&text)?],
            Some(Prompts::Tokens(tokens)) => vec![tokens],
            Some(Prompts::Texts(texts)) => texts.iter().map(encode).collect::<Result<_, _>>()?,
            Some(Prompts::TokenLists(lists)) => lists,
        })
    }

    /// The messages, at least one, with the `tools` and the template's variables.
    pub fn chat(&mut self, tools: Vec<Value>, model: &ServedModel) -> Result<Chat, ApiError> {
        let wanted = "expected a list of messages, each with `role` and `content`";
        let messages: Vec<Value> = self.json.take("messages", wanted)?.unwrap_or_default();
        if messages.is_empty() || !messages.iter().all(Value::is_object) {
            return Err(ApiError::wrong_field("messages", wanted));
        }
        for (name, list) in [("messages", &messages), ("tools", &tools)] {
            check_length(name, list.iter().map(|item| item.to_string().len()).sum(), model)?;
        }
        let messages = ChatMessage::parse_list("messages", &messages);
        let messages = messages.map_err(|it| ApiError::wrong_field(&it.field, it.reason))?;
        Ok(Chat { messages, tools, variables: self.template_variables()? })
    }

    /// Variables for the chat template.
    fn template_variables(&mut self) -> Result<Value, ApiError> {
        let name = "chat_template_kwargs";
        let variables = self.json.take(name, "expected JSON")?.unwrap_or_else(|| Map::new().into());
        Chat::check_variables(&variables).map_err(|why| ApiError::wrong_field(name, why))?;
        Ok(variables)
    }

    /// The client's cap on the length of a completion. -1 means as many tokens as fit.
    pub fn max_tokens(&mut self) -> Result<Option<usize>, ApiError> {
        let names =
            ["max_completion_tokens", "max_tokens", "max_new_tokens", "n_predict", "num_predict"];
        self.json.supported.extend(names);
        let count = self.json.integer(self.json.choose_alias(&names), -1..=i64::MAX)?;
        Ok(count.map(|count| usize::try_from(count).unwrap_or(usize::MAX)))
    }

    /// The stop strings. Empty ones are dropped.
    pub fn stop(&mut self) -> Result<Vec<String>, ApiError> {
        let name = self.json.choose_alias(&["stop", "stop_sequences", "stopping_strings"]);
        let wanted =
            format!("expected up to {MAX_LIST_ITEMS} strings of at most {MAX_STOP_BYTES} bytes");
        let mut stop = match self.json.take(name, &wanted)? {
            None => Vec::new(),
            Some(Strings::One(text)) => vec![text],
            Some(Strings::Many(texts)) => texts,
        };
        stop.retain(|text| !text.is_empty());
        stop.shrink_to_fit();
        let is_valid =
            stop.len() <= MAX_LIST_ITEMS && stop.iter().all(|text| text.len() <= MAX_STOP_BYTES);
        if is_valid { Ok(stop) } else { Err(ApiError::wrong_field(name, wanted)) }
    }

    /// The number of completions per prompt.
    pub fn choices_per_prompt(&mut self) -> Result<u64, ApiError> {
        let count = self.json.integer("n", 1..=MAX_CHOICES_PER_PROMPT)?.unwrap_or(1);
        // `best_of` equal to `n` selects every completion.
        self.json.unread.retain(|name, value| name != "best_of" || *value != count);
        Ok(count.cast_unsigned())
    }

    /// Whether the client wants token counts at the end of a stream.
    pub fn stream_options(&mut self) -> Result<bool, ApiError> {
        let wanted = "expected an object such as {\"include_usage\": true}";
        let options = self.json.take("stream_options", wanted)?.unwrap_or_default();
        self.ignore_others("stream_options", &options, &["include_usage"]);
        match options.get("include_usage") {
            None | Some(Value::Null) => Ok(false),
            Some(flag) => {
                flag.as_bool().ok_or_else(|| ApiError::wrong_field("stream_options", wanted))
            }
        }
    }

    /// Reports the fields of the `object` at `path` as ignored, except those that are `read`.
    pub fn ignore_others(&mut self, path: &str, object: &Map<String, Value>, read: &[&str]) {
        let others = object.iter().filter(|(key, it)| !it.is_null() && !read.contains(&&key[..]));
        self.ignored.extend(others.map(|(key, _)| format!("{path}.{key}")));
    }

    /// Refuses the remaining fields that are known to change a completion, and misspellings of
    /// supported ones. Returns the names of the others, which the response reports as ignored.
    pub fn finish(mut self) -> Result<BTreeSet<String>, ApiError> {
        if self.json.unread.len() + self.ignored.len() > MAX_LIST_ITEMS {
            let why = format!("more than {MAX_LIST_ITEMS} fields have no effect; omit them");
            return Err(ApiError::new(StatusCode::BAD_REQUEST, why));
        }
        let letters = |name: &str| name.replace(['_', '-'], "").to_ascii_lowercase();
        let supported =
            self.json.supported.iter().map(|name| (letters(name), name)).collect::<Vec<_>>();
        for (name, value) in self.json.unread {
            if is_unsupported(&name, &value) {
                let why = match &name[..] {
                    "tool_choice" | "functions" | "function_call" => {
                        "use `tools` and `tool_choice` in a chat"
                    }
                    "json_schema" | "guided_json" | "structured_outputs" | "format" => {
                        "unsupported; give the schema in `response_format`"
                    }
                    _ => "unsupported, and ignoring it would change the result; omit it",
                };
                return Err(ApiError::wrong_field(&name, why).with_code("unsupported_parameter"));
            }
            let given = letters(&name);
            // Short names are one edit away from unrelated words.
            let is_near = |known: &String| {
                let edits = usize::from(known.len() > 6);
                known.len().abs_diff(given.len()) <= edits
                    && strsim::osa_distance(known, &given) <= edits
            };
            let near = supported.iter().find(|(known, _)| is_near(known));
            if let Some((_, known)) = near.filter(|(_, known)| **known != name) {
                let why = format!("unknown; did you mean `{known}`?");
                return Err(ApiError::wrong_field(&name, why).with_code("unknown_parameter"));
            }
            self.ignored.insert(name);
        }
        Ok(self.ignored)
    }
}

/// The forms of a prompt.
#[derive(Deserialize)]
#[serde(untagged)]
enum Prompts {
    Text(String),
    Tokens(Vec<u32>),
    Texts(Vec<String>),
    TokenLists(Vec<Vec<u32>>),
}

/// The forms of `stop`.
#[derive(Deserialize)]
#[serde(untagged)]
enum Strings {
    One(String),
    Many(Vec<String>),
}

/// Rejects text that certainly has too many tokens; tokenizing the longest bodies takes seconds.
fn check_length(field: &str, bytes: usize, model: &ServedModel) -> Result<(), ApiError> {
    if bytes <= model.context.saturating_mul(MAX_TOKEN_BYTES) {
        return Ok(());
    }
    Err(ApiError::too_long(field, &format!("{bytes} bytes"), model.context))
}

/// An upper bound on the bytes per token of any tokenizer.
const MAX_TOKEN_BYTES: usize = 256;
/// Bounds the text that is held back, and searched again after each token.
const MAX_STOP_BYTES: usize = 1000;
/// For lists that a running request keeps. Short strings take many times their size in the body.
const MAX_LIST_ITEMS: usize = 1 << 15;
/// OpenAI's bounds.
pub const MAX_TOP_LOGPROBS: i64 = 20;
const MAX_CHOICES_PER_PROMPT: i64 = 128;
