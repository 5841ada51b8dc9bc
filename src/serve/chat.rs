//! Chat templates: turns messages into a prompt.

use serde_json::Value;

use super::ApiError;
use crate::data::TextCodec;

/// How messages become a prompt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChatTemplate {
    /// One line per message; the model continues the last one. For base models.
    Lines,
    /// ChatML: each message, prefixed with its role, is enclosed in two special tokens.
    ChatMl {
        /// `<|im_start|>`
        start: u32,
        /// `<|im_end|>`
        end: u32,
        /// The default system message.
        system: Option<String>,
    },
    /// An unsupported template.
    Unknown,
}

/// A message of a chat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChatMessage {
    /// `system`, `user` or `assistant`.
    pub role: String,
    /// Its text.
    pub text: String,
}

impl ChatTemplate {
    /// The template of an imported model, from `tokenizer_config.json` or its own file. Templates
    /// are Jinja programs; they are recognized, never executed.
    pub fn from_files(codec: &TextCodec, config: Option<&[u8]>, jinja: Option<&[u8]>) -> Self {
        let config: Value = config.and_then(|c| serde_json::from_slice(c).ok()).unwrap_or_default();
        let config = match &config["chat_template"] {
            Value::Array(named) => named
                .iter()
                .find(|template| template["name"] == "default")
                .map_or(&Value::Null, |template| &template["template"]),
            one => one,
        };
        let jinja = jinja.and_then(|text| std::str::from_utf8(text).ok());
        let Some(template) = jinja.or(config.as_str()) else { return Self::Lines };
        let (start, end) = (codec.special_token(START), codec.special_token(END));
        match (start, end) {
            (Some(start), Some(end)) if template.contains(START) => {
                Self::ChatMl { start, end, system: default_system(template) }
            }
            _ => Self::Unknown,
        }
    }

    /// The prompt for the assistant's next message. Special tokens in messages are treated as plain
    /// text.
    pub(super) fn encode(
        &self,
        codec: &TextCodec,
        mut messages: Vec<ChatMessage>,
    ) -> Result<Vec<u32>, ApiError> {
        let encode = |text: &str| {
            codec.encode(text).map_err(|error| ApiError::wrong_field("messages", error))
        };
        let (start, end, system) = match self {
            Self::Lines => {
                let texts = messages.into_iter().map(|message| message.text).collect::<Vec<_>>();
                return encode(&texts.join("\n"));
            }
            Self::ChatMl { start, end, system } => (*start, *end, system),
            Self::Unknown => return Err(ApiError::wrong_field("messages", UNKNOWN)),
        };
        if let Some(text) = system.clone().filter(|_| messages[0].role != "system") {
            messages.insert(0, ChatMessage { role: "system".into(), text });
        }
        let (mut tokens, line_end) = (Vec::new(), encode("\n")?);
        for ChatMessage { role, text } in messages {
            tokens.push(start);
            tokens.extend(encode(&format!("{role}\n{text}"))?);
            tokens.push(end);
            tokens.extend(&line_end);
        }
        tokens.push(start);
        tokens.extend(encode("assistant\n")?);
        Ok(tokens)
    }
}

/// The default system message of a ChatML template: the first that contains no Jinja.
fn default_system(template: &str) -> Option<String> {
    let (template, begin) = (template.replace("\\n", "\n"), format!("{START}system\n"));
    let mut texts = template.split(&begin).skip(1);
    texts.find_map(|rest| {
        let (text, _) = rest.split_once(END)?;
        let is_text = !text.is_empty() && !text.contains(['\'', '"', '{', '}']);
        is_text.then(|| text.to_owned())
    })
}

const START: &str = "<|im_start|>";
const END: &str = "<|im_end|>";
const UNKNOWN: &str = "this model's chat template is not supported (only ChatML is); send the \
                       whole prompt to /v1/completions, as tokens";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_message_is_that_of_the_template() {
        // As SmolLM2 and Qwen2.5 have it.
        let plain = "{{ '<|im_start|>system\nYou are S<|im_end|>\n' }}{{'<|im_start|>' + role}}";
        assert_eq!(default_system(plain).as_deref(), Some("You are S"));
        let tools = r"{{- '<|im_start|>system\n' }} {{- m.content }} {{- '<|im_end|>\n' }}
            {{- '<|im_start|>system\n' + m.content + '<|im_end|>\n' }}
            {{- '<|im_start|>system\nYou are Q.<|im_end|>\n' }}";
        assert_eq!(default_system(tools).as_deref(), Some("You are Q."));
        assert_eq!(default_system("{{'<|im_start|>' + role + '\n'}}"), None);
    }

    #[test]
    fn a_model_without_a_template_continues_the_last_message() {
        let language = crate::data::SyntheticLanguage::new(4096, 1).unwrap();
        let codec = TextCodec::Synthetic(Box::new(language));
        let template = ChatTemplate::from_files(&codec, Some(b"{}"), None);
        assert_eq!(template, ChatTemplate::Lines);
        let message = |text: &str| ChatMessage { role: "user".into(), text: text.into() };
        let tokens = template.encode(&codec, vec![message("She said"), message("Tom")]).unwrap();
        assert_eq!(codec.decode(&tokens).unwrap(), "She said\nTom");
        let other = ChatTemplate::from_files(&codec, None, Some(b"[INST] {{ text }} [/INST]"));
        assert!(other.encode(&codec, vec![message("Tom")]).is_err());
    }
}
