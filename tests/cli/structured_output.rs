//! Schemas in requests: their audit, their errors, and their limits.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::process::neuroshard;
use crate::serve::{CHAT, Server};
use crate::transcript::{self, Transcript};

/// A base model, which has never seen JSON.
const MODEL: &str = "tests/golden/text-run";

fn chat(mut fields: Value) -> Value {
    fields["messages"] = json!([{ "role": "user", "content": "a" }]);
    fields["seed"] = 1.into();
    fields
}

fn with_schema(schema: Value) -> Value {
    let wrapper = json!({ "name": "a", "strict": true, "schema": schema });
    chat(json!({ "response_format": { "type": "json_schema", "json_schema": wrapper } }))
}

fn with_forced_tool(parameters: Value) -> Value {
    let tool = json!({ "type": "function", "function": { "name": "f", "parameters": parameters } });
    chat(json!({ "tools": [tool], "tool_choice": "required" }))
}

#[test]
fn the_receipt_binds_the_schema() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let [key, file] = ["key", "response"].map(|name| temp.path().join(name).display().to_string());
    neuroshard(&["key", &key]).ok();
    let server = Server::start(Path::new(MODEL), &["--context=600", "--key", &key]);
    let audit = |response: &str| {
        fs::write(&file, response).unwrap();
        neuroshard(&["audit", &file, "--model", MODEL, "--set=device.threads=1"])
    };
    // The answer is longer than one chunk of the replay.
    let long = json!({ "type": "string", "pattern": "^[a-k]{300}$" });
    let schema = json!({
        "type": "object", "properties": { "z": long, "a": { "const": "kept" } },
        "required": ["z", "a"], "additionalProperties": false,
    });
    for (request, place) in [
        (with_schema(schema.clone()), "/content"),
        (with_forced_tool(schema), "/tool_calls/0/function/arguments"),
    ] {
        let mut reply = server.ask(CHAT, &request);
        let text = reply["choices"][0]["message"].pointer(place).unwrap().as_str().unwrap();
        let answer: Value = serde_json::from_str(text).unwrap();
        assert_eq!(Vec::from_iter(answer.as_object().unwrap().keys()), ["z", "a"]);
        assert_eq!(answer["z"].as_str().unwrap().len(), 300);
        // Clients may sort the keys when they save it.
        reply.sort_all_objects();
        assert!(audit(&reply.to_string()).ok().stdout.contains("[a-k]"));
        audit(&reply.to_string().replacen("kept", "lost", 1)).exited(1);
        audit(&reply.to_string().replace("a-k", "a-z")).refused(2);
        reply["neuroshard"].as_object_mut().unwrap().remove("signature");
        for other in ["a-z", "l-z"] {
            audit(&reply.to_string().replace("a-k", other)).exited(1);
        }
    }
}

#[test]
fn a_string_can_escape_any_character() {
    let server = Server::start(Path::new(MODEL), &["--context=600"]);
    let mut request = with_schema(json!({ "type": "string", "minLength": 80, "maxLength": 80 }));
    // The backslash, `e` and `u`.
    request["logit_bias"] = json!({ "60": 100, "69": 100, "85": 100 });
    request["temperature"] = 5.into();
    let reply = server.ask(CHAT, &request);
    let text = reply["choices"][0]["message"]["content"].as_str().unwrap();
    assert!(serde_json::from_str::<String>(text).unwrap().contains('\u{eeee}'), "{text}");
}

#[test]
fn schemas_that_cannot_be_enforced_are_refused_and_harm_nobody() {
    let _transcript = Transcript::start();
    let server = Server::start(Path::new(MODEL), &["--context=200"]);
    let link = |i: usize| (i.to_string(), json!({ "$ref": format!("#/$defs/{}", i + 1) }));
    let chain = json!({ "$ref": "#/$defs/0", "$defs": Value::from_iter((0..7000).map(link)) });
    let either = |i| json!({ "anyOf": [{ "required": [format!("a{i}")] }, { "required": ["b"] }] });
    let product = json!({ "type": "object", "allOf": Vec::from_iter((0..60).map(either)) });
    let list = json!({ "type": "array", "items": { "$ref": "#" }, "minItems": 1 });
    let ambiguous = [json!({ "$ref": "#" }), list].into_iter().cycle().take(900);
    let refusal = |request: &Value| {
        let (code, reply) = server.post(CHAT, request);
        assert_eq!(code, "400", "{reply}");
        let reply: Value = serde_json::from_str(&reply).unwrap();
        reply["error"]["message"].as_str().unwrap().to_owned()
    };
    // Which limit these reach first depends on the machine's speed.
    for schema in [json!({ "anyOf": Vec::from_iter(ambiguous) }), product] {
        assert!(refusal(&with_schema(schema)).contains("cannot be enforced"));
    }
    for request in [
        with_schema(chain),
        with_schema(json!({ "const": "a".repeat(300_000) })),
        with_schema(json!({ "$ref": "#" })),
        with_schema(json!({ "$ref": "http://127.0.0.1/a" })),
        with_schema(json!({ "type": "array", "uniqueItems": true })),
        with_schema(json!({ "type": "integer", "minimum": 2, "maximum": 1 })),
        with_schema(json!({ "x-guidance": { "lenient": true } })),
        with_schema(json!({ "items": { "enum": [1, i64::MAX] } })),
        with_schema(Value::Null),
        with_forced_tool(json!({ "not": {} })),
        with_forced_tool(json!({ "type": "array" })),
        chat(json!({ "tool_choice": { "function": { "name": "g" } } })),
    ] {
        transcript::record(refusal(&request));
    }
    let mut request = with_schema(json!({ "const": 7 }));
    request["response_format"]["json_schema"]["description"] = "a".into();
    request["stream_options"] = json!({ "x": 1 });
    let reply = server.ask(CHAT, &request);
    assert_eq!(reply["choices"][0]["message"]["content"].as_str().unwrap().trim(), "7");
    let ignored = ["response_format.json_schema.description", "stream_options.x"];
    assert_eq!(reply["ignored_fields"], json!(ignored));
}
