//! Chat templates: Jinja programs that turn messages into text, as in transformers'
//! `apply_chat_template`.
//!
//! * `jinja` sets up the template engine; `sandbox` runs it in a process with resource limits.
//! * `marks` tells the template's special tokens from those written in messages.
//! * `mask` finds the assistant's part of a conversation.
//! * `attach` gives a template to a model that has none.

mod attach;
mod jinja;
mod marks;
mod mask;
mod sandbox;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use serde_json::{Map, Value, json};

use super::storage::shard::read_bounded;
use super::{DataError, TOKENIZER_CONFIG, TextCodec, Tokenizer};
use marks::Rendered;
use sandbox::Sandbox;
pub use sandbox::run_template_worker;

/// A message of a chat.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ChatMessage {
    /// Usually `system`, `user` or `assistant`.
    pub role: String,
    /// Its text.
    pub content: String,
}

/// A model's chat template. It is untrusted: errors in it surface when it is applied.
#[derive(Clone, Debug)]
pub struct ChatTemplate {
    /// The file that it came from, for errors.
    path: PathBuf,
    default: Arc<Sandbox>,
    /// The template named `tool_use`, for requests that offer tools.
    tool_use: Option<Arc<Sandbox>>,
    /// `bos_token`, `eos_token` and the like.
    variables: BTreeMap<String, String>,
    /// See [`Self::with_options`].
    options: Map<String, Value>,
    /// What it renders for chats with every role.
    sample_text: Arc<OnceLock<String>>,
}

impl ChatTemplate {
    /// The template in the directory of a `tokenizer.json`, if it has one.
    pub fn next_to(tokenizer_json: &Path) -> Result<Option<Self>, DataError> {
        Self::from_files(tokenizer_json, Self::reader(tokenizer_json))
    }

    fn reader(tokenizer_json: &Path) -> impl Fn(&str) -> Result<Option<Vec<u8>>, DataError> {
        |name| {
            let path = tokenizer_json.with_file_name(name);
            path.is_file().then(|| read_bounded(&path, MAX_FILE_BYTES)).transpose()
        }
    }

    /// The template in the Hugging Face files that `read` returns by name. Errors locate them next
    /// to `sibling`.
    pub fn from_files<E: From<DataError>>(
        sibling: &Path,
        read: impl Fn(&str) -> Result<Option<Vec<u8>>, E>,
    ) -> Result<Option<Self>, E> {
        let config = read_json(sibling, TOKENIZER_CONFIG, &read)?;
        let named = |name: &str| {
            let all = config["chat_template"].as_array()?;
            all.iter().find(|entry| entry["name"] == name)?["template"].as_str()
        };
        let own_file = read(CHAT_TEMPLATE)?.map(String::from_utf8).transpose();
        let own_file = own_file.map_err(|e| invalid(sibling, CHAT_TEMPLATE, e))?;
        let in_config = config["chat_template"].as_str().or_else(|| named("default"));
        let (file, source, tool_use) = match (&own_file, in_config) {
            (Some(source), _) => (CHAT_TEMPLATE, &source[..], None),
            (None, Some(source)) => (TOKENIZER_CONFIG, source, named("tool_use")),
            (None, None) if config["chat_template"].is_null() => return Ok(None),
            (None, None) => {
                let why = "chat_template is neither text nor a list with one named \"default\"";
                return Err(invalid(sibling, TOKENIZER_CONFIG, why).into());
            }
        };
        let template =
            Self::new(sibling.with_file_name(file), source, read_variables(sibling, &read)?);
        Ok(Some(Self { tool_use: tool_use.map(Sandbox::new), ..template }))
    }

    fn new(path: PathBuf, source: &str, variables: BTreeMap<String, String>) -> Self {
        let (options, sample_text) = Default::default();
        Self {
            path,
            default: Sandbox::new(source),
            tool_use: None,
            variables,
            options,
            sample_text,
        }
    }

    /// The text of the special token with a name such as `bos_token`.
    pub fn token(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// Whether `error` says that a template has exceeded its time or memory.
    pub fn is_over_limits(error: &DataError) -> bool {
        matches!(error, DataError::Template { reason, .. } if reason == jinja::TOO_EXPENSIVE)
    }

    /// This template with further variables, such as Qwen 3's `enable_thinking`. They are not
    /// escaped, so they must not contain untrusted text.
    pub fn with_options(&self, options: Map<String, Value>) -> Self {
        Self { options, ..self.clone() }
    }

    /// The Jinja source.
    pub fn source(&self) -> &str {
        self.default.source()
    }

    /// Whether the template can show tools to the model.
    pub fn uses_tools(&self) -> bool {
        self.tool_use.is_some() || self.source().contains("tools")
    }

    /// The prompt for the assistant's next message. Special tokens in `messages` and `tools` stay
    /// plain text.
    pub fn prompt(
        &self,
        codec: &TextCodec,
        messages: &[ChatMessage],
        tools: Option<&Value>,
    ) -> Result<Vec<u32>, DataError> {
        let tokenizer = codec.tokenizer().ok_or_else(|| {
            self.error(None, "the model has no tokenizer.json; import it with one".into())
        })?;
        let is_marker = &|text: &str| self.is_role_marker(text);
        // Templates print tools in many ways, of which some would spell out the marks.
        let escape = |text: &str| marks::escape(tokenizer, is_marker, None, text);
        let tools = tools.map(|tools| marks::escape_json(&escape, tools));
        let rendered = self.render(&self.escape(tokenizer, messages), tools, true)?;
        tokenizer.encode_around(&rendered.text, &rendered.fixed_tokens(tokenizer, is_marker)?)
    }

    /// The tokens of a whole chat, and for each whether it is the assistant's, including the token
    /// that ends its turn. Special tokens in `messages` stay plain text.
    pub fn conversation(
        &self,
        tokenizer: &Tokenizer,
        messages: &[ChatMessage],
    ) -> Result<(Vec<u32>, Vec<bool>), DataError> {
        let is_marker = &|text: &str| self.is_role_marker(text);
        let messages = self.escape(tokenizer, messages);
        let rendered = self.render(&messages, None, false)?;
        let special = rendered.special_tokens(tokenizer, is_marker);
        let turns = mask::assistant_spans(self, &messages, &rendered, &special)?;
        let fixed = rendered.fixed_tokens(tokenizer, is_marker)?;
        let tokens = tokenizer.encode_with_spans(&rendered.text, &fixed)?;
        let is_assistant = |span: &std::ops::Range<usize>| {
            let next = turns.get(turns.partition_point(|turn| turn.end <= span.start));
            next.is_some_and(|turn| turn.start < span.end)
        };
        Ok(tokens.iter().map(|(token, span)| (*token, is_assistant(span))).unzip())
    }

    fn escape(&self, tokenizer: &Tokenizer, messages: &[ChatMessage]) -> Vec<ChatMessage> {
        let mut tags = marks::tags_in(self.source());
        tags.extend(self.tool_use.iter().flat_map(|it| marks::tags_in(it.source())));
        let is_marker = &|text: &str| self.is_role_marker(text);
        let escape = |text| marks::escape(tokenizer, is_marker, Some(&tags), text);
        let escaped = messages.iter().map(|it| (escape(&it.role), escape(&it.content)));
        escaped.map(|(role, content)| ChatMessage { role, content }).collect()
    }

    /// Whether the template delimits turns with this added token. Some tokenizers, such as
    /// DeepSeek's, do not mark those as special. Reasoning tags belong to the messages.
    fn is_role_marker(&self, text: &str) -> bool {
        let render = |roles| {
            self.with_options(Map::new()).render(&sample_chat(roles), None, false).map(|it| it.text)
        };
        // Not every template accepts every role.
        let chats = ["user assistant user", "system user assistant", "user assistant tool"];
        let sample = || chats.into_iter().flat_map(render).collect();
        let is_tag = text.len() > 1 && text.starts_with(|c: char| c.is_ascii_punctuation());
        is_tag && !text.contains("think") && self.sample_text.get_or_init(sample).contains(text)
    }

    /// Runs the template on escaped messages.
    fn render(
        &self,
        messages: &[ChatMessage],
        tools: Option<Value>,
        add_generation_prompt: bool,
    ) -> Result<Rendered, DataError> {
        let sandbox = self.tool_use.as_ref().filter(|_| tools.is_some()).unwrap_or(&self.default);
        let mut context = json!(self.options);
        self.variables.iter().for_each(|(name, text)| context[name] = json!(text));
        context["messages"] =
            messages.iter().map(|m| json!({ "role": m.role, "content": m.content })).collect();
        context["tools"] = tools.unwrap_or_default();
        context["documents"] = Value::Null;
        context["add_generation_prompt"] = add_generation_prompt.into();
        match sandbox.render(&context.to_string()) {
            Ok(text) => Ok(Rendered::parse(&text)),
            Err(failure) => Err(self.error(failure.line, failure.reason)),
        }
    }

    fn error(&self, line: Option<usize>, reason: String) -> DataError {
        DataError::Template { path: self.path.clone(), line, reason }
    }
}

/// A chat with one message for each word of `roles`.
fn sample_chat(roles: &str) -> Vec<ChatMessage> {
    roles.split(' ').map(|role| ChatMessage { role: role.into(), content: "a".into() }).collect()
}

/// The special tokens that the config files name, such as `bos_token`.
fn read_variables<E: From<DataError>>(
    sibling: &Path,
    read: &impl Fn(&str) -> Result<Option<Vec<u8>>, E>,
) -> Result<BTreeMap<String, String>, E> {
    let mut variables = BTreeMap::new();
    for file in ["special_tokens_map.json", TOKENIZER_CONFIG] {
        for (name, value) in read_json(sibling, file, read)?.as_object().into_iter().flatten() {
            let text = value.as_str().or(value["content"].as_str());
            let text = text.filter(|_| name.ends_with("_token"));
            variables.extend(text.map(|text| (name.clone(), text.to_owned())));
        }
        let bytes: usize = variables.iter().map(|(name, text)| name.len() + text.len()).sum();
        if bytes > MAX_VARIABLE_BYTES {
            return Err(
                invalid(sibling, file, format!("its special tokens have {bytes} bytes")).into()
            );
        }
    }
    Ok(variables)
}

/// Null if there is no such file.
fn read_json<E: From<DataError>>(
    sibling: &Path,
    name: &str,
    read: &impl Fn(&str) -> Result<Option<Vec<u8>>, E>,
) -> Result<Value, E> {
    let bytes = read(name)?;
    // Parsed JSON can take seventy times the memory of its text.
    if bytes.as_ref().is_some_and(|bytes| bytes.len() as u64 > MAX_FILE_BYTES) {
        return Err(invalid(sibling, name, format!("it exceeds {MAX_FILE_BYTES} bytes")).into());
    }
    let parsed = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose();
    Ok(parsed.map_err(|error| invalid(sibling, name, error))?.unwrap_or_default())
}

fn invalid(sibling: &Path, name: &str, why: impl std::fmt::Display) -> DataError {
    let reason = format!("{why}; restore the file");
    DataError::Template { path: sibling.with_file_name(name), line: None, reason }
}

/// The file with the chat template. It takes precedence over `tokenizer_config.json`.
pub const CHAT_TEMPLATE: &str = "chat_template.jinja";
/// The largest known `tokenizer_config.json` has 1.2 MB.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// For all named special tokens together, which raise the output that a template is allowed.
const MAX_VARIABLE_BYTES: usize = 1 << 16;
