//! minijinja, configured like the Jinja environment of transformers.

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, ValueKind};
use minijinja::{Environment, Error, ErrorKind, State, Value};
use minijinja_contrib::pycompat;
use serde::{Deserialize, Serialize};

use super::marks;

/// Why a template produced no text.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RenderError {
    /// The line of the template, if known.
    pub line: Option<usize>,
    /// What is wrong, and what to do.
    pub reason: String,
}

impl From<Error> for RenderError {
    fn from(error: Error) -> Self {
        // The template chooses this text.
        let detail = error.detail().unwrap_or_default().chars().take(MAX_DETAIL_CHARS);
        let detail: String = detail.map(|c| if c.is_control() { ' ' } else { c }).collect();
        let reason = match error.kind() {
            ErrorKind::OutOfFuel => TOO_EXPENSIVE.into(),
            _ if detail.starts_with(REJECTED) => format!("{detail}; change the messages"),
            kind if detail.is_empty() => format!("{kind}; fix or replace the template"),
            kind => format!("{kind}: {detail}; fix or replace the template"),
        };
        Self { line: error.line(), reason }
    }
}

/// An environment with the one template `source`.
pub(super) fn compile(source: &str) -> Result<Environment<'static>, RenderError> {
    let mut env = Environment::new();
    env.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?);
    env.set_debug(false);
    env.set_fuel(Some(FUEL));
    env.set_unknown_method_callback(pycompat::unknown_method_callback);
    env.add_filter("tojson", to_json);
    env.add_filter("generation", marks::generated);
    // minijinja differs from Python in these.
    env.add_test("iterable", |value: &Value| !value.is_none() && value.try_iter().is_ok());
    env.add_test("sequence", |value: &Value| value.len().is_some() || value.is_undefined());
    env.add_function("strftime_now", strftime_now);
    env.add_function("raise_exception", |message: Value| -> Result<(), Error> {
        Err(Error::new(ErrorKind::InvalidOperation, format!("{REJECTED}{message}")))
    });
    // Jinja normalizes line ends.
    env.add_template_owned(NAME, rewrite_generation_tags(&source.replace("\r\n", "\n")))?;
    Ok(env)
}

/// Renders the template with the variables in the JSON object `context`.
pub(super) fn render(env: &Environment<'_>, context: &str) -> Result<String, RenderError> {
    let variables = serde_json::from_str::<Value>(context);
    let variables =
        variables.map_err(|e| Error::new(ErrorKind::InvalidOperation, e.to_string()))?;
    let text = env.get_template(NAME)?.render(variables)?;
    // Tokenizing takes a hundred times the memory of the text.
    if text.len() > MAX_OWN_BYTES + 4 * context.len() {
        let reason = format!("writes {} bytes; fix or replace the template", text.len());
        return Err(RenderError { line: None, reason });
    }
    Ok(text)
}

/// Turns `{% generation %}` blocks, an extension of transformers, into filter blocks.
fn rewrite_generation_tags(source: &str) -> String {
    let tags = source.split("{%").enumerate().map(|(index, rest)| {
        let tag = rest.split_once("%}").filter(|_| index > 0).map_or("", |(tag, _)| tag);
        match tag.trim_matches(['-', '+']).trim() {
            "generation" => rest.replacen("generation", "filter generation", 1),
            "endgeneration" => rest.replacen("endgeneration", "endfilter", 1),
            _ => rest.to_owned(),
        }
    });
    tags.collect::<Vec<_>>().join("{%")
}

/// Python's `json.dumps`, with the defaults of transformers: unlike Jinja's, it escapes no HTML.
fn to_json(state: &State, value: &Value, options: Kwargs) -> Result<String, Error> {
    let indent: Option<u8> = options.get("indent")?;
    let comma = if indent.is_some() { "," } else { ", " };
    let separators: Option<Vec<String>> = options.get("separators")?;
    let [comma, colon] =
        separators.and_then(|s| s.try_into().ok()).unwrap_or([comma.into(), ": ".into()]);
    let sort_keys = options.get::<Option<bool>>("sort_keys")? == Some(true);
    let ensure_ascii = options.get::<Option<bool>>("ensure_ascii")? == Some(true);
    options.assert_all_used()?;
    let json = JsonStyle { indent, comma, colon, sort_keys }.write(state, value, 0)?;
    Ok(if ensure_ascii { to_ascii(&json) } else { json })
}

/// Escapes all other characters of JSON, except for marks.
pub(super) fn to_ascii(json: &str) -> String {
    let escape = |unit: u16| match char::from_u32(unit.into()) {
        Some(c @ ('\0'..'\x7f' | marks::OPEN | marks::CLOSE)) => c.to_string(),
        _ => format!("\\u{unit:04x}"),
    };
    json.encode_utf16().map(escape).collect()
}

/// Python's `repr`. Rust switches to an exponent at the same sizes, but writes `1e-5` for `1e-05`.
fn python_float(number: f64) -> String {
    let text = format!("{number:?}");
    match text.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>())) {
        Some((digits, Ok(exponent))) => format!("{digits}e{exponent:+03}"),
        _ => text,
    }
}

struct JsonStyle {
    indent: Option<u8>,
    comma: String,
    colon: String,
    sort_keys: bool,
}

impl JsonStyle {
    fn write(&self, state: &State, value: &Value, depth: usize) -> Result<String, Error> {
        let invalid = |why: String| Error::new(ErrorKind::InvalidOperation, why);
        let (open, close) = match value.kind() {
            _ if depth > MAX_JSON_DEPTH => return Err(invalid("nested too deeply".into())),
            ValueKind::Number if !value.is_integer() => {
                return f64::try_from(value.clone()).map(python_float);
            }
            ValueKind::Map => ('{', '}'),
            ValueKind::Seq | ValueKind::Iterable => ('[', ']'),
            _ => return serde_json::to_string(value).map_err(|e| invalid(e.to_string())),
        };
        let mut keys: Vec<_> = value.try_iter()?.collect();
        if self.sort_keys && open == '{' {
            keys.sort();
        }
        let line = |depth: usize| match self.indent.filter(|_| !keys.is_empty()) {
            Some(indent) => format!("\n{}", " ".repeat(usize::from(indent) * depth)),
            None => String::new(),
        };
        let mut items = Vec::new();
        for key in &keys {
            let mut item = line(depth + 1);
            if open == '{' {
                item += &format!("{}{}", serde_json::Value::from(key.to_string()), self.colon);
                item += &self.write(state, &value.get_item(key)?, depth + 1)?;
            } else {
                item += &self.write(state, key, depth + 1)?;
            }
            state.consume_fuel(4 + (item.len() + self.comma.len()) as u64 / 64)?;
            items.push(item);
        }
        Ok(format!("{open}{}{}{close}", items.join(&self.comma), line(depth)))
    }
}

/// Formats a fixed time, so that datasets and prompts are reproducible: Llama 3's default date.
fn strftime_now(format: &str) -> String {
    let fields = "Y=2024 y=24 m=07 -m=7 B=July b=Jul d=26 -d=26 e=26 A=Friday a=Fri H=00 I=12 \
                  M=00 S=00 p=AM F=2024-07-26 T=00:00:00";
    let fields = fields.split(' ').filter_map(|field| field.split_once('='));
    fields.fold(format.to_owned(), |text, (code, value)| text.replace(&format!("%{code}"), value))
}

pub(super) const TOO_EXPENSIVE: &str =
    "exceeds the limits on time and memory; fix or replace the template, or shorten the chat";
const REJECTED: &str = "rejects the chat: ";
const NAME: &str = "chat";
/// One unit pays for an instruction or 64 bytes. Qwen 3's template needs about 100 per message.
const FUEL: u64 = 1_000_000;
/// The most text that a template may add to the messages.
const MAX_OWN_BYTES: usize = 1 << 20;
const MAX_DETAIL_CHARS: usize = 300;
const MAX_JSON_DEPTH: usize = 128;
