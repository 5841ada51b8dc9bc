//! Writes the input of a rendering: a JSON object on one line.

use serde_json::Value;

use super::ChatTemplate;
use super::json::JsonExt;
use super::sandbox::Sandbox;

/// What all renderings of one chat share.
pub(super) struct Context<'a> {
    /// That of the template for these variables.
    pub sandbox: &'a Sandbox,
    /// The object with the variables, without its closing brace.
    head: String,
}

impl<'a> Context<'a> {
    /// The `variables` are escaped, and one may be `tools`.
    pub fn new(template: &'a ChatTemplate, variables: &Value) -> Self {
        let mut all = variables.clone();
        for (name, text) in &template.variables {
            all.set(name, text[..].into());
        }
        // transformers always defines these.
        for name in ["tools", "documents"] {
            all.set(name, variables[name].clone());
        }
        all.retain(|name, _| !["messages", "add_generation_prompt"].contains(&name));
        let mut head = serde_json::to_string(&all).unwrap_or_default();
        head.pop();
        Self { sandbox: template.sandbox(!variables["tools"].is_null()), head }
    }

    /// The whole object, with these escaped messages.
    pub fn with(&self, messages: &[Value], add_generation_prompt: bool) -> String {
        self.with_serialized(&Vec::from_iter(messages.iter().map(serialize)), add_generation_prompt)
    }

    /// The same for messages that have passed through [`serialize`].
    pub fn with_serialized(&self, messages: &[String], add_generation_prompt: bool) -> String {
        let flag = if add_generation_prompt { "true" } else { "false" };
        let list = messages.join(",");
        [&self.head, r#","messages":["#, &list, r#"],"add_generation_prompt":"#, flag, "}"].concat()
    }
}

pub(super) fn serialize(message: &Value) -> String {
    serde_json::to_string(message).unwrap_or_default()
}
