//! A tokenizer with a chat template, and chats for it.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::program::ok;

/// ChatML that rejects a system message that is not the first message.
const TEMPLATE: &str = "{% for m in messages %}{% if m.role == 'system' and not loop.first %}\
{{ raise_exception('the system speaks first') }}{% endif %}\
{{ '<|im_start|>' + m.role + '\\n' + m.content + '<|im_end|>\\n' }}{% endfor %}\
{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}";

/// The question and the answer of chat `i`. Their lengths vary.
pub fn turns(i: usize) -> [String; 2] {
    [format!("say {i}{}", " now".repeat(i % 4)), format!("it is {i}{}", "!".repeat(i % 3))]
}

/// The text with a letter for each digit. A learned tokenizer never merges digits, so only in this
/// form do numbers fill a vocabulary.
pub fn in_letters(text: &str) -> String {
    text.chars().map(|c| c.to_digit(10).map_or(c, |it| char::from(b'a' + it as u8))).collect()
}

/// Writes `count` lines of `record(question, answer)` to `path`.
pub fn write_records(path: &Path, count: usize, record: impl Fn(&str, &str) -> Value) {
    let lines = (0..count).map(turns).map(|[q, a]| format!("{}\n", record(&q, &a)));
    fs::write(path, lines.collect::<String>()).unwrap();
}

/// A record in OpenAI's layout.
pub fn messages(question: &str, answer: &str) -> Value {
    let message = |role, content| json!({"role": role, "content": content});
    json!({"messages": [message("user", question), message("assistant", answer)]})
}

/// Writes into `dir`: `text.txt`; `model/`, a tokenizer of 292 tokens with a template;
/// `chats.jsonl` with 60 chats; and `chats/`, their dataset for sequences of 64 tokens.
pub fn prepare_chats(dir: &Path) {
    let path = |name: &str| dir.join(name).display().to_string();
    let text: String =
        (0..700).map(|i| format!("user {} assistant\n", turns(i).join(" "))).collect();
    fs::write(path("text.txt"), in_letters(&text)).unwrap();
    ok(&["prepare", &path("text.txt"), "--out", &path("plain"), "--vocab-size=290"]);
    let mut tokenizer: Value =
        serde_json::from_slice(&fs::read(path("plain/tokenizer.json")).unwrap()).unwrap();
    let added = tokenizer["added_tokens"].as_array_mut().unwrap();
    for (id, content) in [(290, "<|im_start|>"), (291, "<|im_end|>")] {
        let mut token = added[0].clone();
        token["id"] = id.into();
        token["content"] = content.into();
        added.push(token);
    }
    fs::create_dir(path("model")).unwrap();
    let file = path("model/tokenizer.json");
    fs::write(&file, tokenizer.to_string()).unwrap();
    fs::write(path("model/chat_template.jinja"), TEMPLATE).unwrap();
    write_records(&dir.join("chats.jsonl"), 60, messages);
    let input = path("chats.jsonl");
    let out = path("chats");
    ok(&["prepare", &input, "--out", &out, "--tokenizer", &file, "--seq-len=64"]);
}
