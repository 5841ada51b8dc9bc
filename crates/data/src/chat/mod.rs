//! Chat templates: Jinja programs that turn messages into text, as in transformers'
//! `apply_chat_template`.
//!
//! * `jinja` sets up the template engine; `sandbox` runs it in a process with resource limits, on
//!   the input that `context` writes.
//! * `marks` tells the template's special tokens from those written in messages.
//! * `message` is the type of training and serving alike; `switches` reads its weight in the loss.
//! * `capabilities` converts a message for a template; `renderer` does so for a chat.
//! * `reply` puts an answer after its prompt; `examples` joins those, and masks the rest.
//! * `output` parses what a model writes; `tool_calls` is the syntax of its calls.
//! * `attach` attaches a template to a model that has none.

mod attach;
mod capabilities;
mod context;
mod examples;
mod jinja;
pub(crate) mod json;
mod marks;
mod markup;
pub(crate) mod message;
mod output;
mod renderer;
mod reply;
mod sandbox;
pub(crate) mod switches;
mod tool_calls;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

pub use self::markup::AnswerMarkup;
use capabilities::Capabilities;
use context::Context;
pub use examples::ChatExamples;
use jinja::RenderError;
use json::JsonExt;
use marks::Rendered;
use message::ToolCall;
pub use message::{Chat, ChatMessage, InvalidChat};
pub use output::{OutputFormat, OutputParser, ParsedOutput, ReasoningMode};
use renderer::Renderer;
use sandbox::Sandbox;
pub use sandbox::TEMPLATE_WORKER;
use serde_json::Value;
pub use tool_calls::{CallSyntax, ParsedCall, ToolCallFormat};

use super::tokenization::end_token::read_side_file;
use super::{DataError, TOKENIZER_CONFIG, Tokenizer};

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
    probed: Arc<Probed>,
}

/// What a template does with samples, found on first use.
#[derive(Debug, Default)]
struct Probed {
    /// What it renders for chats with every role.
    sample_text: OnceLock<String>,
    /// For chats without tools, and with them.
    capabilities: [OnceLock<Capabilities>; 2],
    tool_call_format: OnceLock<Option<ToolCallFormat>>,
    /// The [`marks::tags_in`] its sources.
    tags: OnceLock<BTreeSet<String>>,
}

/// The prompt for the assistant's next message.
#[derive(Debug)]
pub struct ChatPrompt {
    pub tokens: Vec<u32>,
    /// What the template omitted: a message as `messages[2]`, a field as `messages[].name`, a
    /// variable as `chat_template_kwargs.name`.
    pub omitted: BTreeSet<String>,
}

impl ChatTemplate {
    /// The template in the directory of a `tokenizer.json`, if it has one.
    pub fn next_to(tokenizer_json: &Path) -> Result<Option<Self>, DataError> {
        Self::from_files(tokenizer_json, Self::reader(tokenizer_json))
    }

    fn reader(tokenizer_json: &Path) -> impl Fn(&str) -> Result<Option<Vec<u8>>, DataError> {
        |name| read_side_file(tokenizer_json, name)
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
        let read_text = |name: &str| -> Result<_, E> {
            let text = read(name)?.map(String::from_utf8).transpose();
            Ok(text.map_err(|e| invalid(sibling, name, e))?)
        };
        let own_file = read_text(CHAT_TEMPLATE)?;
        let for_tools = read_text(TOOL_TEMPLATES[0])?.or(read_text(TOOL_TEMPLATES[1])?);
        let in_config = config["chat_template"].as_str().or_else(|| named("default"));
        let (file, source, tool_use) = match (&own_file, in_config) {
            (Some(source), _) => (CHAT_TEMPLATE, &source[..], for_tools.as_deref()),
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
        Self {
            path,
            default: Sandbox::new(source),
            tool_use: None,
            variables,
            probed: Arc::default(),
        }
    }

    /// The text of the special token with a name such as `bos_token`.
    pub fn token(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// Whether `error` reports that a template exceeded its time or memory limit.
    pub fn is_over_limits(error: &DataError) -> bool {
        matches!(error, DataError::Template { reason, .. } if reason == jinja::TOO_EXPENSIVE)
    }

    /// Whether a rendering has failed for a reason that may depend on the machine. Later results
    /// may then differ too, because probes treat a failure as a missing capability.
    pub(crate) fn has_lost_worker(&self) -> bool {
        self.default.has_lost_worker() || self.tool_use.iter().any(|it| it.has_lost_worker())
    }

    /// The Jinja source.
    pub fn source(&self) -> &str {
        self.default.source()
    }

    /// Whether the template can show tools to the model.
    pub fn uses_tools(&self) -> bool {
        self.tool_use.is_some() || self.source().contains("tools")
    }

    /// The prompt for the assistant's next message. Special tokens in `chat` stay plain text.
    pub fn prompt(&self, tokenizer: &Tokenizer, chat: &Chat) -> Result<ChatPrompt, DataError> {
        let renderer = Renderer::new(self, tokenizer, chat);
        let prompt = renderer.prompt(&renderer.messages)?;
        let mut omitted = renderer.unused_fields(&prompt.text, |it| renderer.prompt(it));
        let dropped = renderer.dropped_messages(chat.messages.len());
        omitted.extend(dropped.iter().map(|index| format!("messages[{index}]")));
        omitted.extend(chat.unused_variables(|name| self.reads_variable(chat, name)));
        // Templates that drop reasoning begin with the oldest.
        if let Some(oldest) = chat.messages.iter().find(|it| !it.reasoning.is_empty())
            && !renderer::shows(&prompt.text, &oldest.reasoning)
        {
            let field = oldest.written.find(&message::REASONING_FIELDS);
            omitted.insert(format!("messages[].{}", field.map_or("reasoning", |(name, _)| name)));
        }
        let fixed = prompt.fixed_tokens(self, tokenizer)?;
        Ok(ChatPrompt { tokens: tokenizer.encode_around(&prompt.text, &fixed)?, omitted })
    }

    /// Whether the template delimits turns with this added token. Some tokenizers, such as
    /// DeepSeek's, do not mark those as special. Reasoning tags belong to the messages.
    pub(crate) fn is_role_marker(&self, text: &str) -> bool {
        let render =
            |roles| self.render(&sample_chat(roles), &Value::Null, false).map(|it| it.text);
        // Not every template accepts every role.
        let chats = ["user assistant user", "system user assistant", "user assistant tool"];
        let sample = || chats.into_iter().flat_map(render).collect();
        let is_tag = text.len() > 1 && text.starts_with(|c: char| c.is_ascii_punctuation());
        is_tag
            && !text.contains("think")
            && self.probed.sample_text.get_or_init(sample).contains(text)
    }

    /// Whether the variable `name` of `chat` can have an effect. One with its default value changes
    /// nothing either, so this looks for its name, unless rendering overwrites it.
    fn reads_variable(&self, chat: &Chat, name: &str) -> bool {
        let is_reserved = ["messages", "tools", "add_generation_prompt"].contains(&name)
            || self.variables.contains_key(name);
        let source = self.sandbox(!chat.tools.is_empty()).source();
        let mut words = source.split(|c: char| !c.is_alphanumeric() && c != '_');
        !is_reserved && words.any(|word| word == name)
    }

    fn sandbox(&self, has_tools: bool) -> &Arc<Sandbox> {
        self.tool_use.as_ref().filter(|_| has_tools).unwrap_or(&self.default)
    }

    /// Runs the template on escaped messages and variables, of which one may be `tools`.
    fn render(
        &self,
        messages: &[Value],
        variables: &Value,
        add_generation_prompt: bool,
    ) -> Result<Rendered, DataError> {
        let context = Context::new(self, variables);
        self.parse(&context.sandbox.render(context.with(messages, add_generation_prompt)))
    }

    /// Resolves the marks in what a sandbox has returned.
    fn parse(&self, output: &Result<String, RenderError>) -> Result<Rendered, DataError> {
        match output {
            Ok(text) => Ok(Rendered::parse(text)),
            Err(failure) => Err(self.error(failure.line, failure.reason.clone())),
        }
    }

    pub(crate) fn error(&self, line: Option<usize>, reason: String) -> DataError {
        DataError::Template { path: self.path.clone(), line, reason }
    }
}

/// A chat with one message for each word of `roles`.
fn sample_chat(roles: &str) -> Vec<Value> {
    let message = |role: &str| Value::object([("role", role.into()), ("content", "a".into())]);
    roles.split(' ').map(message).collect()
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
/// The directory with a file `NAME.jinja` for each further template.
pub const NAMED_TEMPLATES: &str = "additional_chat_templates";
/// The template for chats with tools: in a model's directory, and in a checkpoint.
pub(crate) const TOOL_TEMPLATES: [&str; 2] =
    ["additional_chat_templates/tool_use.jinja", "additional_chat_templates+tool_use.jinja"];
/// The largest known `tokenizer_config.json` has 1.2 MB.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// For all named special tokens together, which raise the output that a template is allowed.
const MAX_VARIABLE_BYTES: usize = 1 << 16;
