//! The parser of a model's output. tests/clients/structured_check.py runs it with real templates.

use neuroshard_base::rng::{Address, Purpose};
use neuroshard_data::{OutputParser, ParsedOutput};

use crate::chat_templates::{template, tokenizer};

/// How templates print the call `c`, whose function is `f`.
const TAGGED: &str = "<call>\n{{ f | tojson }}\n</call>";
const BARE: &str = "{{ f | tojson }}";
const LIST: &str =
    "{{ '[CALLS] [' if loop.first else ', ' }}{{ f | tojson }}{{ ']' if loop.last }}";
const NAMED: &str = "[CALLS]{{ f.name }}[ID]{{ c.id }}[ARGS]{{ f.arguments | tojson }}";

/// Markers in a string are text, and a number keeps all of its digits.
const ARGUMENTS: &str = r#"{"z":"é</call></think>", "a": [18446744073709551617, 1.10]}"#;

fn parser(call: &str, prompt: &str) -> OutputParser {
    let template = template(&format!(
        "{{# tools <think> #}}{{% for m in messages %}}<|start|>{{{{ m.content }}}}\
         {{% for c in m.tool_calls %}}{{% set f = c.function %}}{call}{{% endfor %}}<|end|>\
         {{% endfor %}}{{{{ '<|start|>' if add_generation_prompt }}}}"
    ));
    let tokenizer = tokenizer();
    let mut format = template.output_format();
    format.tool_calls = Some(template.tool_call_format(&tokenizer).unwrap().clone());
    let parser = OutputParser::new(format, &tokenizer, &tokenizer.encode(prompt).unwrap()).unwrap();
    parser.with_tools(vec!["f".into()], false)
}

/// Writes out `@` as a call, and `%` as its arguments.
fn expand(text: &str) -> String {
    text.replace('@', r#"{"name": "f", "arguments": %}"#).replace('%', ARGUMENTS)
}

/// Parses `text` whole, and checks that tokens of other lengths give the same.
fn parse(parser: &OutputParser, text: &str) -> ParsedOutput {
    let chars = Vec::from_iter(text.chars());
    let [whole, others @ ..] = [usize::MAX, 1, 2, 7].map(|length| {
        let mut parser = parser.clone();
        let mut output = ParsedOutput::default();
        for token in chars.chunks(length) {
            output.append(parser.push(&String::from_iter(token)));
        }
        output.append(parser.finish());
        output
    });
    assert!(others.iter().all(|it| *it == whole), "{text:?}: {whole:?}, {others:?}");
    whole
}

#[test]
fn calls_are_found_in_the_format_of_the_template() {
    for (call, text, content, count) in [
        (TAGGED, "a <c\n<call>\n@\n</call>\n<call>@</call>\n", "a <c", 2),
        (TAGGED, "a <call>@</call> b <call>@</call> c", "a b c", 2),
        (TAGGED, "<call>[@, @]</call>", "", 2),
        (TAGGED, "<call>@", "", 1),
        (TAGGED, "<call>@</ca", "", 1),
        (TAGGED, "<call>@</call><call>{\"na", "<call>{\"na", 1),
        (TAGGED, "<call>{,}</call><call>@</call>", "<call>{,}</call>", 1),
        (TAGGED, r#"<call>{"id": 1, "args": % , "name": "f"}</call>"#, "", 1),
        (TAGGED, r#"<call>{"function": @}</call>"#, "", 1),
        (BARE, " @\n@; @", "", 3),
        (BARE, "a\n<|python_tag|>@", "a", 1),
        (LIST, "a[CALLS][@,@]", "a", 2),
        (NAMED, "é[CALLS]f[ID]abc[ARGS]%[CALLS]f[ARGS] %", "é", 2),
    ] {
        let output = parse(&parser(call, ""), &expand(text));
        assert_eq!((&output.content[..], output.tool_calls.len()), (content, count), "{text}");
        assert!(output.tool_calls.iter().all(|it| it.name == "f" && it.arguments == ARGUMENTS));
    }
    for (call, text, arguments) in [
        (TAGGED, r#"<call>{"name": "f"}</call>"#, "{}"),
        (TAGGED, r#"<call>{"name": "f", "arguments": "{\"a\": 1}"}</call>"#, r#"{"a": 1}"#),
        (BARE, r#"<|python_tag|>f.call(query="a)")"#, r#"{"query": "a)"}"#),
    ] {
        assert_eq!(parse(&parser(call, ""), text).tool_calls[0].arguments, arguments);
    }
}

#[test]
fn malformed_calls_and_drafts_stay_text() {
    for (call, text) in [
        (TAGGED, r#"<call>{"name": "f", "arguments": {"a": [1}}</call> "#),
        (TAGGED, r#"<call>{"name": "f", "arguments": [1]}</call>"#),
        (TAGGED, r#"<call>{"name": "f", "path": "/"}</call>"#),
        (TAGGED, r#"<call>{"name": "not offered", "arguments": {}}</call>"#),
        (TAGGED, "a <call>@</call> or not</think> b"),
        (TAGGED, "a <think><call>@</call></think>"),
        (TAGGED, "a <think><call>@</call> or"),
        (TAGGED, "a <think><call>@</call>"),
        (TAGGED, " <thi"),
        (BARE, r#"{"name": "f"}"#),
        (BARE, "For example, @"),
    ] {
        let text = expand(text);
        assert_eq!(parse(&parser(call, ""), &text), ParsedOutput::from_content(text));
    }
    let json = parser(NAMED, "").with_tools(vec!["f".into()], true);
    assert!(parse(&json, r#"{"a": "[CALLS]f[ARGS]{}"}"#).tool_calls.is_empty());
}

#[test]
fn reasoning_begins_in_the_state_in_which_the_prompt_ends() {
    let draft = r#"<call>{"name": "f"}</call>"#;
    for (prompt, text, reasoning, content) in [
        ("", "\n<think>\na b\n</think>\n\nc </think>", "a b", "c </think>"),
        ("", "<think>\n\n</think>\n\nc", "", "c"),
        ("<think>\n", "a</think>c", "a", "c"),
        ("<think>\n", "<think>a</think>c", "a", "c"),
        ("<think>\n", draft, draft, ""),
        ("<think>\n\n</think>\n\n", "c", "", "c"),
        ("What is <think>? Answer:", "c", "", "c"),
    ] {
        let want = ParsedOutput {
            reasoning: reasoning.into(),
            content: content.into(),
            tool_calls: Vec::new(),
        };
        assert_eq!(parse(&parser(TAGGED, prompt), text), want);
        // Nothing of this waits for the end.
        assert_eq!(parser(TAGGED, prompt).push(text), want);
    }
}

#[test]
fn random_output_parses_alike_however_it_is_divided() {
    let pieces =
        "<think>~</think>~<call>~</call>~[CALLS]~f[ARGS]~<|python_tag|>~@~%~[~]~{~<~ ~\n~é~,";
    let pieces = Vec::from_iter(pieces.split('~').map(expand));
    let mut calls = 0;
    for (seed, call) in (0..).zip([TAGGED, BARE, LIST, NAMED]) {
        for parser in [parser(call, ""), parser(call, "<think>")] {
            for step in 0..1000 {
                let piece = |index| {
                    let uniform =
                        Address { seed, purpose: Purpose::Sampling, step, index }.uniform_f64();
                    &pieces[(uniform * pieces.len() as f64) as usize][..]
                };
                calls +=
                    parse(&parser, &String::from_iter((0..step % 12).map(piece))).tool_calls.len();
            }
        }
    }
    assert!(calls > 50, "{calls}");
}
