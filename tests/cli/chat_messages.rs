//! Messages with parts, reasoning, calls and weights: what reaches the loss and the prompt.

use std::fs;

use neuroshard_data::{Chat, ChatMessage, ChatTemplate, DataError, MASKED};
use serde_json::{Value, json};

use crate::chat_data::{prepare_chats, write_records};
use crate::chat_templates::{template, tokenizer};
use crate::starts::{run_in, train_args};
use crate::transcript::{self, Transcript};

/// A template that prints `turn` for each message `m`, and ends its prompt with `opening`.
fn turns(turn: &str, opening: &str) -> ChatTemplate {
    template(&format!(
        "{{% for m in messages %}}<|start|>{turn}<|end|>{{% endfor %}}\
         {{% if add_generation_prompt %}}<|start|>{opening}{{% endif %}}"
    ))
}

fn chat(messages: Value) -> Chat {
    ChatMessage::parse_list("messages", messages.as_array().unwrap()).unwrap().into()
}

fn user(text: &str) -> Value {
    json!({"role": "user", "content": text})
}

fn assistant(text: &str) -> Value {
    json!({"role": "assistant", "content": text})
}

fn with(mut message: Value, name: &str, value: impl Into<Value>) -> Value {
    message[name] = value.into();
    message
}

fn call() -> Value {
    let function = json!({"name": "f", "arguments": r#"{"z": "<|end|>", "a": 1}"#});
    json!({"role": "assistant", "content": null, "tool_calls": [{"function": function}]})
}

/// The text, with `^` and `$` for the special tokens that delimit turns.
fn decode(tokens: &[u32]) -> String {
    let tokenizer = tokenizer();
    let text = |token: &u32| match token & !MASKED {
        2 => "^".into(),
        3 => "$".into(),
        token => tokenizer.decode(&[token]).unwrap(),
    };
    tokens.iter().map(text).collect()
}

/// The examples of a chat, with the targets in brackets.
fn examples(template: &ChatTemplate, messages: Value) -> Result<Vec<String>, DataError> {
    let found = template.examples(&tokenizer(), &chat(messages), usize::MAX)?;
    let run = |it: &[u32]| if it[0] < MASKED { format!("[{}]", decode(it)) } else { decode(it) };
    let text = |it: &Vec<u32>| it.chunk_by(|a, b| a & MASKED == b & MASKED).map(run).collect();
    Ok(found.sequences.iter().map(text).collect())
}

const TEXT: &str = "{{ m.content }}";

#[test]
fn turns_and_their_parts_can_be_switched_off() {
    let marked = "{% if m.role == 'user' %}{{ m.content }}{% else %}\
                  {% generation %}{{ m.content }}{% endgeneration %}{% endif %}";
    let span = |from, to, on| json!({"begin_offset": from, "end_offset": to, "train": on});
    for (name, value) in [
        ("weight", json!(0)),
        ("loss_weight", json!(0.0)),
        ("training", json!(false)),
        ("loss", json!("False")),
        ("masked", json!(true)),
        ("train_detail", json!([span(0, 1, false)])),
    ] {
        let list =
            json!([user("Q"), with(assistant("NO"), name, value), user("Q"), assistant("A")]);
        assert_eq!(examples(&turns(TEXT, ""), list.clone()).unwrap(), ["^Q$^NO$^Q$^[A$]"]);
        assert_eq!(examples(&turns(marked, ""), list).unwrap(), ["^Q$^NO$^Q$^[A]$"]);
    }
    for (name, value, want) in [
        ("train_detail", json!([span(0, 1, false), span(2, 3, true)]), "^Q$^A[BC]D[$]"),
        ("content", json!([{"text": "A", "train": false}, {"text": "B"}]), "^Q$^A\n[B$]"),
    ] {
        let list = json!([user("Q"), with(assistant("\u{a0}ABCD"), name, value)]);
        assert_eq!(examples(&turns("{{ m.content | trim }}", ""), list).unwrap(), [want]);
    }
}

#[test]
fn reasoning_is_trained_on_wherever_the_template_wants_it() {
    let cutting = "{{ m.content.split('</think>')[-1] }}";
    for name in ["reasoning_content", "reasoning", "thinking"] {
        for (turn, opening, want) in [
            ("{{ m.thinking }}{{ m.content }}", "", "^Q$^[RA$]"),
            (cutting, "", "^Q$^[<think>\nR\n</think>\n\nA$]"),
            (cutting, "<think>\n", "^Q$^<think>\n[R\n</think>\n\nA$]"),
        ] {
            let list = json!([user("Q"), with(assistant("A"), name, "R")]);
            assert_eq!(examples(&turns(turn, opening), list).unwrap(), [want]);
        }
    }
    let list =
        json!([user("Q"), assistant("<think>R</think>A"), user("P"), assistant("S</think>B")]);
    let want = ["^Q$^<think>\n[R</think>A$]", "^Q$^A$^P$^<think>\n[S</think>B$]"];
    assert_eq!(examples(&turns(cutting, "<think>\n"), list).unwrap(), want);

    let own_block = "{{ '<think>' ~ m.reasoning ~ '</think>' if loop.index == 2 }}{{ m.content }}";
    let list = json!([user("Q"), assistant("<think>R</think>A")]);
    assert_eq!(examples(&turns(own_block, ""), list).unwrap(), ["^Q$^[<think>R</think>A$]"]);

    // As in Qwen 3. Without reasoning nothing is lost, so the chat stays whole.
    let last_only = "{% if loop.last and m.role == 'assistant' %}\
                     <think>{{ m.reasoning }}</think>{% endif %}{{ m.content }}";
    let list =
        |it| json!([user("Q"), with(assistant("A"), "thinking", it), user("P"), assistant("B")]);
    let found = |reasoning| examples(&turns(last_only, ""), list(reasoning)).unwrap();
    assert_eq!(found("R"), ["^Q$^[<think>R</think>A$]", "^Q$^A$^P$^[<think></think>B$]"]);
    assert_eq!(found(""), ["^Q$^[A$]^P$^[<think></think>B$]"]);
}

#[test]
fn what_a_template_drops_is_restored_refused_or_reported() {
    let _transcript = Transcript::start();
    let system = json!({"role": "system", "content": "S"});
    let only_in_prompt = "{{ messages[0].content if loop.last and m.role == 'user' }}\
                          {{ m.content if m.role != 'system' }}";
    let list = json!([system, user("Q"), assistant("A"), user("P"), assistant("B")]);
    let want = ["^$^SQ$^[A$]", "^$^Q$^A$^SP$^[B$]"];
    assert_eq!(examples(&turns(only_in_prompt, ""), list).unwrap(), want);

    let strict = turns("{{ m.content[:9] if m.role in ['user', 'assistant'] }}", "");
    let result = json!({"role": "tool", "content": "Q"});
    for list in [
        json!([system, user("S"), assistant("A")]),
        json!([user("Q"), result, assistant("A")]),
        json!([user("Q"), with(assistant("A"), "thinking", "R")]),
        json!([user("Q"), assistant("A long answer")]),
        json!([user("Q"), call()]),
    ] {
        transcript::record(examples(&strict, list).unwrap_err());
    }
    let list = json!([system, with(user("Q"), "name", "N"), with(assistant("A"), "thinking", "R")]);
    let omitted = Vec::from_iter(strict.prompt(&tokenizer(), &chat(list)).unwrap().omitted);
    assert_eq!(omitted, ["messages[0]", "messages[].name", "messages[].thinking"]);

    let chat = chat(json!([user("Q"), assistant("A")]));
    let unmarked = turns("{% generation %}:{% endgeneration %}{{ m.content }}", "");
    for template in
        [turns(TEXT, "<think>"), unmarked, turns("{{ m.content.replace('Q', 'P') }}", "")]
    {
        let found = template.examples(&tokenizer(), &chat, usize::MAX).unwrap();
        assert_eq!(found.warnings.len(), 1, "{found:?}");
    }
}

#[test]
fn calls_and_parts_take_the_form_that_the_template_needs() {
    let list = json!([with(user(""), "content", json!([{"text": "P"}, {"text": "Q"}])), call()]);
    for (content, arguments) in [
        ("'' + m.content", "c.function.arguments | tojson"),
        ("m.content", "'' + c.function.arguments"),
        ("m.content or ''", "c.function.arguments"),
        ("m.content | map(attribute='text') | join('\\n')", "c.function.arguments | tojson"),
    ] {
        let turn = format!(
            "{{{{ {content} }}}}{{% for c in m.tool_calls %}}\
             {{{{ c.function.name }}}}{{{{ {arguments} }}}}{{% endfor %}}"
        );
        let want = "^P\nQ$^[f{\"z\": \"<|end|>\", \"a\": 1}$]";
        assert_eq!(examples(&turns(&turn, ""), list.clone()).unwrap(), [want], "{turn}");
    }
}

#[test]
fn prepare_shows_the_mask_and_names_what_it_does_not_use() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    let prepare = |args: &[&str]| {
        _ = fs::remove_dir_all(dir.join("out"));
        let fixed = ["prepare", "--out=out", "--seq-len=64"];
        run_in(dir, &[&fixed, args, &["--tokenizer=model/tokenizer.json"]].concat())
    };
    let prepare_records = |record: &dyn Fn(&str) -> Value| {
        write_records(&dir.join("in.jsonl"), 40, |question, _| record(question));
        prepare(&["in.jsonl"])
    };
    let prompt = |question: &str| json!([user(question), assistant("POOR"), user("again")]);
    let ran =
        prepare_records(&|q| json!({"id": 1, "prompt": prompt(q), "completion": "A"})).shown();
    assert!(ran.stdout.contains("    POOR<|im_end|>\n") && ran.stdout.contains("[[A<|im_end|>]]"));
    let answer = with(assistant("A"), "skip", true);
    prepare_records(&|q| json!({"messages": [user(q), answer], "cot": "R"})).warned();
    let ran =
        prepare_records(&|q| json!({"instruction": q, "output": "A", "history": [["P", "B"]]}));
    assert!(ran.ok().stdout.contains("[[B<|im_end|>]]"));
    prepare_records(&|q| json!({"prompt": q, "chosen": "A", "rejected": "B"})).refused(1);
    prepare_records(&|q| json!({"prompt": q, "completion": "A", "tools": [{"name": "f"}]}))
        .refused(1);
    prepare_records(&|q| json!({"messages": [user(q), with(assistant("A"), "weight", 0.5)]}))
        .refused(1);
    prepare_records(&|q| json!({"instruction": q, "output": "A", "history": [["P", ""]]}))
        .refused(1);
    prepare_records(&|q| json!({"prompt": [user(q), assistant(""), user(q)], "completion": "A"}))
        .ok();
    let parts = json!([{"type": "thinking", "thinking": "R", "train": false}, {"text": "A"}]);
    let answer = with(assistant(""), "content", parts);
    prepare_records(&|q| json!({"messages": [user(q), answer]})).refused(1);

    let rows: String = (0..40).map(|i| format!("Q{i},A,Q{i:080} A\n")).collect();
    fs::write(dir.join("in.csv"), format!("instruction,output,text\n{rows}")).unwrap();
    assert!(prepare(&["in.csv"]).ok().stdout.contains("[[A<|im_end|>]]"));
    prepare(&["in.csv", "--field=text"]).shown();

    // A chat in several examples would count as several units of privacy.
    let rewriting = "{% for m in messages %}{{ m.content }}<|im_end|>{% endfor %}\
                    {{ '>' if add_generation_prompt }}";
    fs::write(dir.join("model/chat_template.jinja"), rewriting).unwrap();
    prepare_records(&|q| json!({"instruction": q, "output": "A", "history": [[q, "B"]]})).shown();
    let private = ["data.dir=out", "train.seq_len=64", "privacy.noise=1"];
    run_in(dir, &train_args(&["private"], &private)).refused(1);
}

#[test]
fn template_variables_that_rendering_overwrites_are_reported() {
    let mut chat = chat(json!([user("Q"), assistant("A")]));
    chat.variables = serde_json::from_str(r#"{"messages": 1, "mood": "calm"}"#).unwrap();
    let template = turns("{{ m.content }}{{ mood }}", "");
    let found = template.examples(&tokenizer(), &chat, usize::MAX).unwrap();
    assert_eq!(Vec::from_iter(found.unused_fields), ["chat_template_kwargs.messages"]);
}

#[test]
fn unused_fields_of_parts_and_calls_are_reported() {
    let answer = with(assistant(""), "content", json!([{"text": "A", "learn": false}]));
    let mut call = call();
    call["tool_calls"][0]["weight"] = json!(0);
    call["tool_calls"][0]["arguments"] = json!("outside");
    call["tool_calls"][0]["function"]["input"] = json!("second");
    let turn = "{{ m.content or '' }}{% for c in m.tool_calls %}\
                {{ c.function.name }}{{ c.function.arguments | tojson }}{% endfor %}";
    let chat = chat(json!([user("Q"), answer, user("Q"), call]));
    let found = turns(turn, "").examples(&tokenizer(), &chat, usize::MAX).unwrap();
    assert_eq!(
        Vec::from_iter(found.unused_fields),
        ["content[].learn", "tool_calls[].arguments", "tool_calls[].input", "tool_calls[].weight"]
            .map(|field| format!("messages[].{field}"))
    );
}
