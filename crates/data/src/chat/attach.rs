//! Attaches a chat template to a tokenizer, so that it is saved with a dataset.

use std::path::Path;

use neuroshard_base::files::read_bounded;
use serde_json::{Value, json};

use super::json::JsonExt;
use super::{ChatTemplate, MAX_FILE_BYTES, read_variables, sample_chat};
use crate::{ChatMessage, DataError, MASKED, Tokenizer};

impl ChatTemplate {
    /// Attaches the template `choice`, which is `chatml` or a Jinja file, to the tokenizer from the
    /// file `path`. Every `<|name|>` of the template becomes a special token.
    pub(crate) fn attach(
        choice: &Path,
        path: &Path,
        tokenizer: Tokenizer,
    ) -> Result<Tokenizer, DataError> {
        let source = match choice.to_str() {
            Some("chatml") if tokenizer.bos().is_empty() => CHATML.into(),
            // llama.cpp adds BOS to every prompt, so training must see it too.
            Some("chatml") => format!("{{{{ bos_token }}}}{CHATML}"),
            _ => String::from_utf8(
                read_bounded(choice, MAX_FILE_BYTES).map_err(DataError::read(choice))?,
            )
            .map_err(|e| {
                let offset = e.utf8_error().valid_up_to() as u64;
                DataError::InvalidUtf8 { path: choice.into(), offset }
            })?,
        };
        let mut variables = read_variables(path, &Self::reader(path))?;
        // As in an export: without a BOS token, the end of the previous document serves as one.
        let eos = tokenizer.end_of_text();
        let text = |token| tokenizer.token_text(token).unwrap_or_default();
        variables
            .entry("bos_token".into())
            .or_insert(text(*tokenizer.bos().first().unwrap_or(&eos)));
        variables.insert("eos_token".into(), text(eos));
        let template = Self::new(choice.into(), &source, variables);
        // A template may assemble tokens from roles. Not every one accepts a system message.
        let mut written =
            source + &template.render(&sample_chat("user assistant"), &Value::Null, true)?.text;
        let with_system =
            template.render(&sample_chat("system user assistant"), &Value::Null, false);
        written += &with_system.unwrap_or_default().text;
        let is_name = |name: &&str| name.chars().all(|c| c.is_alphanumeric() || "_-".contains(c));
        let names = written.split("<|").skip(1).filter_map(|rest| Some(rest.split_once("|>")?.0));
        let mut tokens: Vec<_> = names.filter(is_name).map(|name| format!("<|{name}|>")).collect();
        // A reserved token may already have a job, for example as padding.
        let added = tokenizer.added_tokens().into_iter().filter_map(|it| tokenizer.token_text(it));
        let is_named = |text: &String| template.variables.values().any(|it| it == text);
        tokens.extend(added.filter(|text| written.contains(text) || is_named(text)));
        tokens.sort();
        tokens.dedup();
        tokenizer.with_special_tokens(choice, &tokens)?.with_template(template)
    }

    /// The `tokenizer_config.json` for `tokenizer` with this template. `eot_token` there is the
    /// special token that ends the assistant's turn, if there is one.
    pub(crate) fn settings(&self, tokenizer: &Tokenizer) -> Result<Value, DataError> {
        let mut config = json!(self.variables);
        // `--end-token` may have changed it.
        config["eos_token"] = tokenizer.token_text(tokenizer.end_of_text()).into();
        config["tokenizer_class"] = "PreTrainedTokenizerFast".into();
        config["clean_up_tokenization_spaces"] = false.into();
        config["chat_template"] = match &self.tool_use {
            None => self.source().into(),
            Some(tool_use) => json!([
                { "name": "default", "template": self.source() },
                { "name": "tool_use", "template": tool_use.source() },
            ]),
        };
        let sample = vec![ChatMessage::new("user", "1"), ChatMessage::new("assistant", "2")];
        let tokens = self.examples(tokenizer, &sample.into(), usize::MAX)?.sequences.concat();
        let reply = tokens.into_iter().filter(|token| token & MASKED == 0);
        let mut texts = reply.rev().filter_map(|token| tokenizer.token_text(token));
        let is_marker = &|text: &str| self.is_role_marker(text);
        match texts.find(|text| !tokenizer.special_tokens().find(text, &[], is_marker).is_empty()) {
            Some(text) => config["eot_token"] = text.into(),
            None => _ = config.remove("eot_token"),
        }
        // So the tokenizer that is saved with these settings gets the same ones when it is loaded.
        config.sort_all_objects();
        Ok(config)
    }
}

const CHATML: &str = "{% for message in messages %}\
    {{ '<|im_start|>' + message.role + '\\n' + message.content + '<|im_end|>\\n' }}\
    {% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}";
