//! Turns a user's text into a prompt, with the model's chat template if it has one.

use std::cell::Cell;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::{Chat, ChatMessage, ChatTemplate, OutputParser, Tokenizer};

use super::{Model, ModelError, TextKind};

/// How a user's text becomes a prompt. By default it is a message in the model's chat template, or
/// the beginning of a text if the model has no template.
#[derive(Clone, Debug, Default)]
pub struct PromptFormat {
    /// The system message, which needs a chat template.
    pub system: Option<String>,
    /// A JSON object of variables for the chat template, such as Qwen 3's `enable_thinking`, or
    /// null.
    pub template_variables: serde_json::Value,
    /// Whether to continue the text although the model has a chat template.
    pub raw: bool,
    /// Whether to spell out the special tokens in a text to continue, instead of parsing them.
    /// Those in chat messages always are.
    pub split_special_tokens: bool,
}

/// A user's message and the model's answer.
pub struct Exchange {
    pub message: String,
    pub answer: String,
}

/// A [`PromptFormat`] with the tokenizer and the template of a model.
pub struct PromptEncoder<'a> {
    model: &'a Model,
    pub tokenizer: &'a Tokenizer,
    template: Option<ChatTemplate>,
    format: PromptFormat,
    has_rendered: Cell<bool>,
}

impl Model {
    #[doc(hidden)]
    pub fn prompt_encoder(&self, format: &PromptFormat) -> Result<PromptEncoder<'_>, ModelError> {
        let tokenizer = self.tokenizer()?;
        let template = if format.raw { None } else { self.chat_template()? };
        let kind = if template.is_some() { TextKind::DocumentsOrChats } else { TextKind::Prompt };
        self.check_text_settings(kind)?;
        Chat::check_variables(&format.template_variables)
            .map_err(|why| Diagnostic::new(why).at(named("template_variables")))?;
        let system = format.system.as_ref().map(|_| named("system"));
        let variables = format.template_variables.is_object().then(|| named("template_variables"));
        if let Some(option) = system.or(variables).filter(|_| template.is_none()) {
            return Err(Diagnostic::new(format!("{option}: the model has no chat template"))
                .with_remedy(format!("omit {option}, or fine-tune the model on chats first"))
                .into());
        }
        let format = format.clone();
        Ok(PromptEncoder {
            model: self,
            tokenizer,
            template,
            format,
            has_rendered: Cell::new(false),
        })
    }
}

impl PromptEncoder<'_> {
    pub fn is_chat(&self) -> bool {
        self.template.is_some()
    }

    /// The prompt for `text`, after the `earlier` turns of a chat. An empty text to continue begins
    /// a new document.
    pub fn encode(&self, earlier: &[Exchange], text: &str) -> Result<Vec<u32>, ModelError> {
        let mut tokens = match &self.template {
            Some(template) => self.encode_chat(template, earlier, text)?,
            None if self.format.split_special_tokens => self.tokenizer.encode_plain_prompt(text)?,
            None => self.tokenizer.encode_prompt(text)?,
        };
        if tokens.is_empty() {
            tokens.push(self.tokenizer.end_of_text());
        }
        self.model.check_tokens(&tokens)?;
        Ok(tokens)
    }

    /// The parser of the answer to `prompt`. A text that is continued needs none.
    pub fn parser(&self, prompt: &[u32]) -> Result<Option<OutputParser>, ModelError> {
        let format = self.template.as_ref().map(ChatTemplate::output_format);
        Ok(format.map(|format| OutputParser::new(format, self.tokenizer, prompt)).transpose()?)
    }

    fn encode_chat(
        &self,
        template: &ChatTemplate,
        earlier: &[Exchange],
        text: &str,
    ) -> Result<Vec<u32>, ModelError> {
        let system = self.format.system.as_deref();
        let mut messages = Vec::from_iter(system.map(|text| ChatMessage::new("system", text)));
        for Exchange { message, answer } in earlier {
            messages.push(ChatMessage::new("user", message));
            messages.push(ChatMessage::new("assistant", answer));
        }
        messages.push(ChatMessage::new("user", text));
        let variables = self.format.template_variables.clone();
        let prompt = template.prompt(self.tokenizer, &Chat { variables, ..messages.into() })?;
        if system.is_some() && prompt.omitted.contains("messages[0]") {
            return Err(Diagnostic::new(format!(
                "{}: the model's chat template drops this message",
                named("system")
            ))
            .with_remedy("put its text into the prompt")
            .into());
        }
        if !self.has_rendered.replace(true) {
            let omitted = prompt.omitted.iter();
            for name in omitted.filter_map(|it| it.strip_prefix("chat_template_kwargs.")) {
                tracing::warn!(
                    "{}: the chat template does not read {name:?}",
                    named("template_variables")
                );
            }
        }
        Ok(prompt.tokens)
    }
}
