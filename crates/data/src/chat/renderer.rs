//! A chat that is ready for one template, and what the template omits of it.

use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::capabilities::Capabilities;
use super::context::{Context, serialize};
use super::jinja::RenderError;
use super::json::JsonExt;
use super::marks::{self, Rendered};
use super::message::REASONING_FIELDS;
use super::{Chat, ChatMessage, ChatTemplate};
use crate::{DataError, Tokenizer};

/// Renders a chat, its prefixes, and variants of them.
pub(super) struct Renderer<'a> {
    pub template: &'a ChatTemplate,
    pub tokenizer: &'a Tokenizer,
    pub capabilities: &'a Capabilities,
    pub chat: &'a Chat,
    /// The chat's messages, converted and escaped.
    pub messages: Vec<Json>,
    /// Its tools and variables, escaped.
    variables: Json,
    context: Context<'a>,
    /// The JSON text of each of `messages`.
    serialized: Vec<String>,
    /// What [`Self::render_ahead`] has rendered.
    ahead: Vec<(Variant, Result<String, RenderError>)>,
}

/// A rendering of the chat's first messages, with their number.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Variant {
    /// The text of a chat that ends with them.
    Finished(usize),
    /// The text that asks for the answer to them.
    Prompt(usize),
    /// That with a mark at the end of each message.
    MarkedPrompt(usize),
}

impl<'a> Renderer<'a> {
    pub fn new(template: &'a ChatTemplate, tokenizer: &'a Tokenizer, chat: &'a Chat) -> Self {
        let capabilities = template.probed.capabilities[usize::from(!chat.tools.is_empty())]
            .get_or_init(|| Capabilities::probe(template, tokenizer, &chat.tools));
        let sources = template.tool_use.iter().chain([&template.default]).map(|it| it.source());
        let find_tags = || sources.flat_map(marks::tags_in).map(str::to_owned).collect();
        let tags = template.probed.tags.get_or_init(find_tags);
        let escape = |text: &str| marks::escape(template, tokenizer, Some(tags), text);
        let convert = |message| marks::escape_json(&escape, &capabilities.convert(message));
        let messages: Vec<_> = chat.messages.iter().map(convert).collect();
        let mut variables = marks::escape_json(&escape, &chat.variables);
        // Templates print tools in many ways, of which some would spell out the marks.
        let escape = |text: &str| marks::escape(template, tokenizer, None, text);
        let tools = marks::escape_json(&escape, &Json::Array(chat.tools.clone()));
        variables.set("tools", if tools.is_empty() { Json::Null } else { tools });
        Self {
            template,
            tokenizer,
            capabilities,
            chat,
            context: Context::new(template, &variables),
            serialized: messages.iter().map(serialize).collect(),
            messages,
            variables,
            ahead: Vec::new(),
        }
    }

    /// Renders the first of `variants` for [`Self::render`], all in one call of a worker.
    pub fn render_ahead(&mut self, variants: &[Variant]) -> Result<(), DataError> {
        let mut contexts = Vec::new();
        let mut bytes = 0;
        for &variant in variants {
            let context = self.context_of(variant);
            bytes += context.len();
            contexts.push(context);
            if bytes > MAX_AHEAD_BYTES {
                break;
            }
        }
        let outputs = self.context.sandbox.render_all(&contexts);
        let outputs = outputs.map_err(|lost| self.template.error(lost.line, lost.reason))?;
        self.ahead = variants.iter().copied().zip(outputs).collect();
        Ok(())
    }

    pub fn render(&self, variant: Variant) -> Result<Rendered, DataError> {
        match self.ahead.iter().find(|(known, _)| *known == variant) {
            Some((_, output)) => self.template.parse(output),
            None => self.run(self.context_of(variant)),
        }
    }

    fn context_of(&self, variant: Variant) -> String {
        let Self { context, serialized, .. } = self;
        match variant {
            Variant::Finished(count) => context.with_serialized(&serialized[..count], false),
            Variant::Prompt(count) => context.with_serialized(&serialized[..count], true),
            Variant::MarkedPrompt(count) => {
                let mut marked = self.messages[..count].to_vec();
                for index in self.messages_with_text(count) {
                    edit_content(&mut marked[index], |text| marks::message_end(index, text));
                }
                context.with(&marked, true)
            }
        }
    }

    fn run(&self, context: String) -> Result<Rendered, DataError> {
        self.template.parse(&self.context.sandbox.render(context))
    }

    /// The indices of those among the first `count` messages that have more than white space.
    fn messages_with_text(&self, count: usize) -> impl Iterator<Item = usize> {
        let is_blank = |part: &String| part.trim().is_empty();
        (0..count).filter(move |&index| !self.chat.messages[index].parts.iter().all(is_blank))
    }

    /// The text of a chat that ends with `messages`.
    pub fn finished(&self, messages: &[Json]) -> Result<Rendered, DataError> {
        self.run(self.context.with(messages, false))
    }

    /// The text that asks for the answer to `messages`.
    pub fn prompt(&self, messages: &[Json]) -> Result<Rendered, DataError> {
        self.run(self.context.with(messages, true))
    }

    /// Whether the prompt after the first `count` messages depends on a variable.
    pub fn uses_variable(&self, name: &str, count: usize) -> Result<bool, DataError> {
        let messages = &self.messages[..count];
        let with = self.render(Variant::Prompt(count))?;
        let mut others = self.variables.clone();
        others.remove(name);
        let without = self.template.render(messages, &others, true);
        Ok(!without.is_ok_and(|without| without.text == with.text))
    }

    /// The indices of the messages among the first `count` whose end is not in their prompt.
    /// Searching for the text would not do: a tool's result may be a single digit.
    pub fn dropped_messages(&self, count: usize) -> Vec<usize> {
        // A template that fails on the marks does look at the text.
        let Ok(prompt) = self.render(Variant::MarkedPrompt(count)) else { return Vec::new() };
        let printed: BTreeSet<_> = prompt.message_ends.iter().map(|&(index, _)| index).collect();
        self.messages_with_text(count).filter(|index| !printed.contains(index)).collect()
    }

    /// The fields of messages without which `render` still returns `text`, as `messages[].NAME`.
    /// Reasoning has several names, so callers look for its text instead.
    pub fn unused_fields(
        &self,
        text: &str,
        render: impl Fn(&[Json]) -> Result<Rendered, DataError>,
    ) -> BTreeSet<String> {
        let names = self.chat.messages.iter().flat_map(ChatMessage::other_fields);
        let mut names: BTreeSet<_> = names.filter(|it| !REASONING_FIELDS.contains(it)).collect();
        let has_effect = |name: &&str| {
            let mut messages = self.messages.clone();
            for message in &mut messages {
                message.remove(name);
            }
            !render(&messages).is_ok_and(|without| without.text == text)
        };
        let used: Vec<_> = names.iter().copied().take(MAX_TESTED).filter(has_effect).collect();
        names.retain(|name| !used.contains(name));
        names.extend(self.chat.messages.iter().flat_map(|it| &it.ignored).map(String::as_str));
        names.into_iter().map(|name| format!("messages[].{name}")).collect()
    }
}

/// Replaces the text of a converted message, or that of each of its parts.
pub(super) fn edit_content(message: &mut Json, edit: impl Fn(&str) -> String) {
    let mut content = message["content"].clone();
    match &mut content {
        Json::String(text) => *text = edit(text),
        Json::Array(parts) => {
            for part in parts {
                part.set("text", Json::String(edit(&part["text"].to_text())));
            }
        }
        _ => {}
    }
    message.set("content", content);
}

/// Whether `output` has `text`, verbatim or as a JSON string, but for white space.
pub(super) fn shows(output: &str, text: &str) -> bool {
    let text = text.trim();
    if output.contains(text) {
        return true;
    }
    let compact = |text: &str| text.split_whitespace().collect::<String>();
    let quoted = Json::from(text).to_string();
    let quoted = &quoted[1..quoted.len() - 1];
    let output = compact(output);
    [text, quoted, &super::jinja::to_ascii(quoted)].iter().any(|it| output.contains(&compact(it)))
}

/// Larger contexts take much longer to render than to send.
const MAX_AHEAD_BYTES: usize = 1 << 20;
/// Each field costs a rendering, and a client chooses how many there are.
const MAX_TESTED: usize = 8;
