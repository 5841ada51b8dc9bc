//! The fields that shape an answer: `response_format`, `tools`, `tool_choice` and their kin.

use std::ops::Not;

use neuroshard_data::ChatTemplate;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::fields::Fields;
use super::{ApiError, ServedModel};

/// What a request demands of the answer. Schemas are kept as text, because the order of their keys
/// decides that of the answer, and must survive the client's saving of the receipt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OutputOptions {
    /// The JSON schema of the text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<String>,
    /// The tools that may be called.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tools: Vec<OfferedTool>,
    #[serde(skip_serializing_if = "Not::not")]
    pub requires_call: bool,
    /// Whether there is at most one call.
    #[serde(skip_serializing_if = "Not::not")]
    pub single_call: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub shows_special_tokens: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OfferedTool {
    pub name: String,
    /// The JSON schema of the arguments, if it is enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<String>,
}

impl OutputOptions {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Whether a grammar restricts the tokens.
    pub(super) fn is_constrained(&self) -> bool {
        self.schema.is_some()
            || self.requires_call
            || self.tools.iter().any(|it| it.schema.is_some())
    }

    /// Reads `response_format`, after the tools.
    pub(super) fn read_response_format(
        &mut self,
        fields: &mut Fields,
        model: &ServedModel,
    ) -> Result<(), ApiError> {
        let name = "response_format";
        let wanted = "expected the `type` \"text\", \"json_object\", or \"json_schema\" with an \
                      object in `json_schema.schema`";
        let mut format: Map<String, Value> = fields.json.take(name, wanted)?.unwrap_or_default();
        if format.is_empty() {
            return Ok(());
        }
        let schema = match format.remove("type").unwrap_or_default().as_str() {
            Some("text") => None,
            // llama.cpp's clients put a schema beside either type.
            Some("json_object") => {
                let schema = format.remove("schema").filter(|it| !it.is_null());
                Some(schema.unwrap_or_else(|| json!({ "type": "object" })))
            }
            Some("json_schema") => Some(match format.remove("json_schema") {
                Some(Value::Object(mut wrapper)) => {
                    let read = ["name", "strict", "schema"];
                    fields.ignore_others("response_format.json_schema", &wrapper, &read);
                    wrapper.remove("schema").unwrap_or_default()
                }
                _ => format.remove("schema").unwrap_or_default(),
            }),
            _ => return Err(ApiError::wrong_field(name, wanted)),
        };
        fields.ignore_others(name, &format, &[]);
        match schema {
            Some(schema) if !schema.is_object() => return Err(ApiError::wrong_field(name, wanted)),
            Some(_) if self.requires_call => _ = fields.ignored.insert(name.into()),
            Some(schema)
                if self.tools.iter().any(|tool| tool.schema.is_some())
                    && model.tool_call_format().is_some_and(|calls| calls.overlaps(&schema)) =>
            {
                let why = "this model's calls are bare JSON, so such an answer could pass for a \
                           call and evade `strict`; omit `strict`, or give a schema with \
                           `additionalProperties: false` and no `name` or `function`";
                return Err(ApiError::wrong_field(name, why));
            }
            schema => self.schema = schema.map(|schema| schema.to_string()),
        }
        Ok(())
    }

    /// Reads the fields about tools, and returns the tools for the chat template. Fields that can
    /// have no effect on this model stay unread.
    pub(super) fn read_tools(
        &mut self,
        fields: &mut Fields,
        model: &ServedModel,
    ) -> Result<Vec<Value>, ApiError> {
        let choice = read_choice(fields)?;
        self.requires_call = matches!(choice, ToolChoice::Required | ToolChoice::Named(_));
        let shows_tools = model.chat.as_ref().is_some_and(ChatTemplate::uses_tools);
        if !shows_tools && !self.requires_call {
            return Ok(Vec::new());
        }
        let wanted = format!("expected a list of at most {MAX_TOOLS} functions");
        let tools: Vec<Value> = fields.json.take("tools", &wanted)?.unwrap_or_default();
        if tools.len() > MAX_TOOLS || !tools.iter().all(Value::is_object) {
            return Err(ApiError::wrong_field("tools", wanted));
        }
        if choice == ToolChoice::None || tools.is_empty() && !self.requires_call {
            return Ok(Vec::new());
        }
        for (index, tool) in tools.iter().enumerate() {
            self.add_tool(&format!("tools[{index}]"), tool)?;
        }
        if let ToolChoice::Named(name) = &choice {
            self.tools.retain(|tool| tool.name == *name);
            self.single_call = true;
        }
        if self.tools.is_empty() {
            let why = "it demands a call of a function that is not in `tools`; add the function";
            return Err(ApiError::wrong_field("tool_choice", why));
        }
        if !self.requires_call && model.tool_call_format().is_none() {
            if self.is_constrained() {
                let why = "`strict` needs a chat template that writes calls in JSON; omit it, or \
                           force the call with `tool_choice`";
                return Err(ApiError::wrong_field("tools", why).with_code("unsupported_parameter"));
            }
            // The client must parse the calls, so it needs their markers.
            self.tools.clear();
            self.shows_special_tokens = true;
            return Ok(tools);
        }
        self.single_call |= fields.json.flag("parallel_tool_calls")? == Some(false);
        if !shows_tools && tools.iter().any(|it| it["function"]["description"].is_string()) {
            fields.ignored.insert("tools[].function.description".into());
        }
        Ok(if shows_tools { tools } else { Vec::new() })
    }

    /// Adds the tool in `field`, which may be a bare function.
    fn add_tool(&mut self, field: &str, tool: &Value) -> Result<(), ApiError> {
        let invalid = |why: &str| ApiError::wrong_field(field, why);
        if !tool["type"].is_null() && tool["type"] != "function" {
            return Err(invalid("only the `type` \"function\" is supported"));
        }
        let function = tool.get("function").unwrap_or(tool);
        let name = function["name"].as_str().unwrap_or_default();
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.trim() != name {
            let why = format!("expected a `name` of 1 to {MAX_NAME_BYTES} bytes");
            return Err(invalid(&why));
        }
        if self.tools.iter().any(|known| known.name == name) {
            return Err(invalid("an earlier function has the same `name`; rename one"));
        }
        let strict = [&function["strict"], &tool["strict"]];
        if !strict.iter().all(|it| it.is_null() || it.is_boolean()) {
            return Err(invalid("`strict` must be true or false"));
        }
        let mut schema = None;
        if self.requires_call || strict.contains(&&Value::Bool(true)) {
            let why = "`parameters` must be a JSON schema with the `type` \"object\"";
            schema = Some(arguments_schema(&function["parameters"]).ok_or_else(|| invalid(why))?);
        }
        self.tools.push(OfferedTool { name: name.into(), schema });
        Ok(())
    }
}

#[derive(PartialEq, Eq)]
enum ToolChoice {
    None,
    Auto,
    Required,
    Named(String),
}

fn read_choice(fields: &mut Fields) -> Result<ToolChoice, ApiError> {
    let wanted = "expected \"none\", \"auto\", \"required\", or an object with a `function.name`";
    let choice: Value = fields.json.take("tool_choice", wanted)?.unwrap_or_else(|| "auto".into());
    match (choice.as_str(), choice["function"]["name"].as_str()) {
        (Some("none"), _) => Ok(ToolChoice::None),
        (Some("auto"), _) => Ok(ToolChoice::Auto),
        // The second is Mistral's word.
        (Some("required" | "any"), _) => Ok(ToolChoice::Required),
        (_, Some(name)) => Ok(ToolChoice::Named(name.into())),
        _ => Err(ApiError::wrong_field("tool_choice", wanted)),
    }
}

/// The schema of a function's arguments, or `None` if `parameters` does not describe an object.
fn arguments_schema(parameters: &Value) -> Option<String> {
    let has_none = parameters.is_null() || parameters.as_object()?.is_empty();
    let mut schema = if has_none { json!({ "properties": {} }) } else { parameters.clone() };
    // JSON Schema allows undeclared properties, but a function fails on an unknown argument.
    let others = ["additionalProperties", "$ref", "allOf", "anyOf", "oneOf"];
    if schema["properties"].is_object() && others.iter().all(|&key| schema.get(key).is_none()) {
        schema["additionalProperties"] = false.into();
    }
    let is_object = *schema.as_object_mut()?.entry("type").or_insert("object".into()) == "object";
    is_object.then(|| schema.to_string())
}

/// Four times OpenAI's limits.
const MAX_TOOLS: usize = 512;
const MAX_NAME_BYTES: usize = 256;
