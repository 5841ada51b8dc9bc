//! What real clients ask of `serve`: log-probabilities, penalties, stop strings, foreign fields,
//! CORS. The expected values are computed here from the logits of the training forward pass.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use neuroshard::job::Model;
use serde_json::{Value, json};

use crate::chat_data::in_letters;
use crate::process::{Ran, neuroshard, train};
use crate::serve::{CHAT, Server, TEXT};
use crate::transcript::Transcript;

/// A model whose tokens are mostly single bytes, so that they split characters.
struct Fixture {
    temp: tempfile::TempDir,
    run: PathBuf,
}

impl Fixture {
    fn new() -> Self {
        let temp = tempfile::tempdir().unwrap();
        let fixture = Self { run: temp.path().join("run"), temp };
        let text = fixture.at("text.txt");
        let data = fixture.at("data");
        let lines = (0..300).map(|i| format!("page {i}: {} and {}\n", i + 7, 2 * i + 7));
        fs::write(&text, in_letters(&lines.collect::<String>())).unwrap();
        neuroshard(&["prepare", &text, "--out", &data, "--vocab-size", "272"]).ok();
        train(&fixture.run, &[&format!("data.dir={data}"), "model.vocab=272", "train.steps=2"])
            .ok();
        fixture
    }

    fn at(&self, name: &str) -> String {
        self.temp.path().join(name).to_str().unwrap().to_owned()
    }

    /// Exports the model to a directory for `name`, with some files replaced or removed.
    fn export(&self, name: &str, files: &[(&str, Option<String>)]) -> String {
        let hf = self.at(&format!("{name}-hf"));
        neuroshard(&["export", &self.at("run"), &hf]).ok();
        for (file, text) in files {
            let path = format!("{hf}/{file}");
            text.as_ref()
                .map_or_else(|| fs::remove_file(&path), |it| fs::write(&path, it))
                .unwrap();
        }
        hf
    }

    fn audit(&self, response: &impl ToString) -> Ran {
        let file = self.at("response");
        fs::write(&file, response.to_string()).unwrap();
        neuroshard(&["audit", &file, "--model", &self.at("run"), "--set=device.threads=1"])
    }
}

/// `base` with the fields of `more`.
fn with(base: &Value, more: Value) -> Value {
    let mut all = base.clone();
    all.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    all
}

fn tokens(response: &Value, choice: usize, name: &str) -> Vec<u32> {
    serde_json::from_value(response["neuroshard"]["choices"][choice][name].clone()).unwrap()
}

/// The log-softmax after each of `tokens`.
fn log_softmax(model: &mut Model, tokens: &[u32]) -> Vec<Vec<f64>> {
    let logits = model.logits(tokens).unwrap();
    let row = |row: &[f32]| {
        let sum = row.iter().map(|&x| f64::from(x).exp()).sum::<f64>();
        row.iter().map(|&x| f64::from(x) - sum.ln()).collect()
    };
    logits.chunks(model.dims().vocab).map(row).collect()
}

/// Concatenates the list `logprobs.NAME` of a stream's first choice.
fn streamed(stream: &str, name: &str) -> Value {
    let parts = stream.lines().filter_map(|line| line.strip_prefix("data: "));
    let parts = parts.filter_map(|part| serde_json::from_str::<Value>(part).ok());
    let lists = parts.filter_map(|part| part["choices"][0]["logprobs"][name].as_array().cloned());
    lists.flatten().collect()
}

#[test]
fn logprobs_match_the_forward_pass_and_are_audited() {
    let fixture = Fixture::new();
    let server = Server::start(&fixture.run, &["--context", "80"]);
    let mut model = Model::open(&fixture.run).unwrap();

    // Longer than one chunk of scores; a single token; and twins, which share their prefill.
    let long = (0..70).map(|i| 1 + i * 37 % 271).collect::<Vec<u32>>();
    let body = json!({
        "prompt": [long, [5], [9, 8, 7], [9, 8, 7]], "echo": true, "logprobs": 3, "max_tokens": 2,
        "seed": 1, "temperature": 0.5, "presence_penalty": 1,
    });
    let reply = server.ask(TEXT, &body);
    for (i, choice) in reply["choices"].as_array().unwrap().iter().enumerate() {
        let all = [tokens(&reply, i, "prompt_tokens"), tokens(&reply, i, "output_tokens")].concat();
        let got = &choice["logprobs"];
        assert_eq!(got["token_logprobs"].as_array().unwrap().len(), all.len());
        assert!(got["token_logprobs"][0].is_null() && got["top_logprobs"][0].is_null());
        for (at, mut want) in (1..all.len()).zip(log_softmax(&mut model, &all)) {
            let logprob = got["token_logprobs"][at].as_f64().unwrap();
            assert!((logprob - want[all[at] as usize]).abs() < 1e-12, "{i}, {at}");
            let top = got["top_logprobs"][at].as_object().unwrap();
            assert_eq!(top[got["tokens"][at].as_str().unwrap()], logprob);
            let mut top = top.values().map(|x| x.as_f64().unwrap()).collect::<Vec<_>>();
            for list in [&mut top, &mut want] {
                list.sort_by(|a, b| b.total_cmp(a));
            }
            assert!((0..3).all(|rank| (top[rank] - want[rank]).abs() < 1e-12), "{i}, {at}");
        }
    }
    // A server could answer another prompt in a later choice, so each one is shown.
    let audited = fixture.audit(&reply).ok().stdout;
    assert_eq!(audited.lines().filter(|line| line.starts_with("prompt ")).count(), 3);
    for (place, value, field) in [
        ("/choices/0/logprobs/token_logprobs/66", json!(-0.5), "token_logprobs[66]"),
        ("/choices/3/logprobs", Value::Null, "choices[3].logprobs"),
    ] {
        let mut forged = reply.clone();
        *forged.pointer_mut(place).unwrap() = value;
        assert!(fixture.audit(&forged).exited(1).stdout.contains(field), "{place}");
    }

    // lm_eval drops the last score, so there must be one even if the model stops at once.
    let body = json!({ "prompt": [5, 6], "echo": true, "logprobs": 1, "max_tokens": 1 });
    let reply = server.ask(TEXT, &with(&body, json!({ "logit_bias": { "0": 100 } })));
    assert_eq!(reply["choices"][0]["finish_reason"], "stop");
    assert_eq!(reply["choices"][0]["logprobs"]["tokens"][2], "<|endoftext|>");
    fixture.audit(&reply).ok();

    // Only scores. Offsets count characters, and a split one is named by its bytes.
    let body = json!({ "prompt": "xé\u{ad}z", "echo": true, "logprobs": 0, "max_tokens": 0 });
    let reply = server.ask(TEXT, &body);
    let choice = &reply["choices"][0];
    let names = [r"\xc3", r"\xa9", r"\xc2", r"\xad"];
    let [a, b, c, d] = names.map(|name| format!("bytes:{name}"));
    assert_eq!((&choice["text"], &choice["finish_reason"]), (&body["prompt"], &json!("length")));
    assert_eq!(choice["logprobs"]["tokens"], json!(["x", a, b, c, d, "z"]));
    assert_eq!(choice["logprobs"]["text_offset"], json!([0, 1, 2, 2, 3, 3]));
    fixture.audit(&reply).ok();

    // Streams have the same scores.
    let text = with(&body, json!({ "max_tokens": 5, "seed": 2, "logprobs": 2 }));
    let chat = json!({
        "messages": [{ "role": "user", "content": "page" }], "max_tokens": 5, "seed": 2,
        "logprobs": true, "top_logprobs": 2, "logit_bias": { "0": -100 },
    });
    let lone = with(&body, json!({ "prompt": [5] }));
    for (path, body, name) in
        [(TEXT, &text, "text_offset"), (TEXT, &lone, "tokens"), (CHAT, &chat, "content")]
    {
        let (_, stream) = server.post(path, &with(body, json!({ "stream": true })));
        assert_eq!(streamed(&stream, name), server.ask(path, body)["choices"][0]["logprobs"][name]);
        fixture.audit(&stream).ok();
    }
    let choice = server.ask(CHAT, &chat)["choices"][0].take();
    let entries = choice["logprobs"]["content"].as_array().unwrap();
    assert!(entries.len() == 5 && entries.iter().all(|it| it["top_logprobs"][1].is_object()));
    let bytes = |it: &Value| serde_json::from_value::<Vec<u8>>(it["bytes"].clone()).unwrap();
    let text =
        String::from_utf8_lossy(&entries.iter().flat_map(bytes).collect::<Vec<_>>()).into_owned();
    assert_eq!(choice["message"]["content"], text.trim_end_matches('\u{fffd}'));
}

#[test]
fn sampling_settings_follow_their_definitions_and_are_audited() {
    let fixture = Fixture::new();
    let server = Server::start(&fixture.run, &["--context", "30"]);
    let mut model = Model::open(&fixture.run).unwrap();
    // A few tokens are favored, so the penalties decide among them. Two are in the prompt.
    let bias = [(5, 3.0), (6, 2.6), (7, 2.3), (8, 1.9)];
    let base =
        json!({ "prompt": [5, 7, 5], "max_tokens": 12, "temperature": 0, "logit_bias": bias });
    let mut seen = Vec::new();
    for (name, value) in [
        ("presence_penalty", 0.0),
        ("presence_penalty", 0.9),
        ("frequency_penalty", 0.9),
        ("repetition_penalty", 1.5),
    ] {
        let reply = server.ask(TEXT, &with(&base, json!({ name: value })));
        let output = tokens(&reply, 0, "output_tokens");
        let all = [&[5, 7, 5], &output[..]].concat();
        let logits = model.logits(&all).unwrap();
        for (i, logits) in logits.chunks(272).skip(2).take(12).enumerate() {
            let score = |token: u32| {
                let bias = bias.iter().find(|(known, _)| *known == token).map_or(0.0, |it| it.1);
                let x = f64::from(logits[token as usize]) + bias;
                let count = output[..i].iter().filter(|&&earlier| earlier == token).count();
                match name {
                    "presence_penalty" => x - value * count.min(1) as f64,
                    "frequency_penalty" => x - value * count as f64,
                    _ if all[..3 + i].contains(&token) => (x / value).min(x * value),
                    _ => x,
                }
            };
            assert!((0..272).all(|token| score(token) <= score(output[i]) + 1e-5), "{name}, {i}");
        }
        assert!(!seen.contains(&output), "{name} has no effect");
        seen.push(output);
    }
    let alias = server.ask(TEXT, &with(&base, json!({ "repeat_penalty": 1.5 })));
    assert_eq!(tokens(&alias, 0, "output_tokens"), seen[3]);

    // A strong penalty keeps a token away for exactly as long as it is in the window.
    let bias = [(5, 90), (6, 70), (7, 50), (8, 30)];
    let strong = json!({ "logit_bias": bias, "repeat_penalty": 100, "max_tokens": 4 });
    for (name, window, want) in [
        ("repeat_last_n", 0, [5, 5, 5, 5]),
        ("repeat_last_n", 1, [6, 5, 6, 5]),
        ("rep_pen_range", 2, [6, 7, 5, 6]),
        ("repeat_last_n", 3, [6, 8, 7, 5]),
    ] {
        let reply = server.ask(TEXT, &with(&with(&base, strong.clone()), json!({ name: window })));
        assert_eq!(tokens(&reply, 0, "output_tokens"), want, "{window}");
        fixture.audit(&reply).ok();
    }
    let endless = json!({ "logit_bias": { "0": 100 }, "ignore_eos": true });
    assert_eq!(server.ask(TEXT, &with(&base, endless))["usage"]["completion_tokens"], 12);

    // Min-p keeps exactly the tokens that are likely enough.
    let logits = model.logits(&[5]).unwrap();
    let bias = [(5, 9.0), (6, 8.9), (7, 8.35), (8, 8.25)];
    let bias = bias.map(|(token, logit)| (token, logit - logits[token]));
    for top_k in [0, 100] {
        let body = json!({
            "prompt": [5], "max_tokens": 1, "n": 64, "seed": 1, "min_p": 0.5, "logit_bias": bias,
            "top_k": top_k,
        });
        let reply = server.ask(TEXT, &body);
        let mut drawn =
            (0..64).flat_map(|i| tokens(&reply, i, "output_tokens")).collect::<Vec<_>>();
        drawn.sort_unstable();
        drawn.dedup();
        assert_eq!(drawn, [5, 6, 7]);
    }

    // A receipt that omits any one setting does not replay.
    let all = json!({
        "temperature": 1, "seed": 1, "n": 3, "max_tokens": 25, "min_p": 0.1,
        "presence_penalty": 0.5, "frequency_penalty": 0.2, "repetition_penalty": 1.2,
    });
    let reply = server.ask(TEXT, &with(&base, all));
    let said = fixture.audit(&reply).ok().stdout;
    assert!(said.contains(r#""min_p":0.1"#) && said.contains(", stop ["), "{said}");
    for name in
        ["min_p", "presence_penalty", "frequency_penalty", "repetition_penalty", "logit_bias"]
    {
        let mut forged = reply.clone();
        let place = if name == "logit_bias" { "/neuroshard" } else { "/neuroshard/sampling" };
        forged.pointer_mut(place).unwrap().as_object_mut().unwrap().remove(name).unwrap();
        fixture.audit(&forged).exited(1);
    }

    // Each prompt gets as many tokens as fit its remaining context.
    let prompts = json!({ "prompt": [vec![5; 27], vec![5; 20]], "max_tokens": u64::MAX });
    let reply = server.ask(TEXT, &with(&base, prompts));
    assert_eq!([0, 1].map(|i| tokens(&reply, i, "output_tokens").len()), [3, 10]);
    assert_eq!(reply["choices"][0]["finish_reason"], "length");
    fixture.audit(&reply).ok();

    // One stop string among very many.
    let body = with(&base, json!({ "frequency_penalty": 0.9 }));
    let text = server.ask(TEXT, &body)["choices"][0]["text"].as_str().unwrap().to_owned();
    let others = (0..20_000).map(|i| format!("{}é{i}", &text[..1 + i % 9]));
    let stop = others.chain([String::new(), text[4..8].into()]).collect::<Vec<_>>();
    let reply = server.ask(TEXT, &with(&body, json!({ "stop": stop })));
    assert_eq!(reply["choices"][0]["text"], text[..text.find(&text[4..8]).unwrap()]);
    fixture.audit(&reply).ok();
}

#[test]
fn fields_of_other_servers_are_accepted_unless_they_change_the_result() {
    let fixture = Fixture::new();
    let server = Server::start(&fixture.run, &["--context", "200"]);
    let user = json!({ "role": "user", "content": "page" });
    let base = json!({ "messages": [user], "max_tokens": 4, "temperature": 0 });
    let want = server.ask(CHAT, &base);
    assert!(want.get("ignored_fields").is_none());
    let tools = json!([{ "type": "function", "function": { "name": "clock" } }]);
    for more in [
        json!({ "top_k": -1, "seed": -1, "n": 1, "best_of": 1, "stop": null, "model": "" }),
        json!({ "top_k": 0.0, "seed": -7, "logprobs": false, "top_logprobs": 0, "logit_bias": {} }),
        json!({ "repetition_penalty": 1, "rep_pen": 1, "repeat_last_n": 64, "stop": [""] }),
        json!({ "typical_p": 1.0, "tfs": 1, "top_a": 0, "mirostat": 0, "mirostat_tau": 5 }),
        json!({ "dry_multiplier": 0, "dry_base": 1.75, "grammar": "", "add_bos_token": true }),
        json!({ "max_tokens": 9, "max_completion_tokens": 4, "n_predict": 4, "echo": false }),
        json!({ "temperature": 3, "do_sample": false, "response_format": { "type": "text" } }),
        json!({ "tools": tools, "tool_choice": "none", "parallel_tool_calls": true }),
        json!({ "messages": [with(&user, json!({ "name": "me", "tool_calls": null }))] }),
    ] {
        assert_eq!(
            server.ask(CHAT, &with(&base, more.clone()))["choices"],
            want["choices"],
            "{more}"
        );
    }
    let messages = [with(&user, json!({ "id": "7" }))];
    let reply =
        server.ask(CHAT, &with(&base, json!({ "messages": messages, "tools": tools, "x": 0 })));
    assert_eq!(reply["ignored_fields"], json!(["messages[].id", "tools", "x"]));
    let reply = server.ask(CHAT, &with(&base, json!({ "chat_template_kwargs": { "y": 0 } })));
    assert_eq!(reply["ignored_fields"], json!(["chat_template_kwargs.y"]));

    let call = json!({ "id": "1", "function": { "name": "clock", "arguments": "{}" } });
    let messages = json!([
        { "role": "developer", "content": [{ "type": "text", "text": "Be brief." }] },
        { "role": "assistant", "content": null, "tool_calls": [call] },
        { "role": "tool", "tool_call_id": "1", "content": "noon" },
    ]);
    let shown =
        fixture.audit(&server.ask(CHAT, &with(&base, json!({ "messages": messages })))).ok();
    assert!(["brief", "clock", "noon"].iter().all(|word| shown.stdout.contains(word)));

    let long = [json!({ "role": "user", "content": "z".repeat(200) })];
    for (name, value, code) in [
        ("tool_choice", json!("required"), "invalid_value"),
        ("response_format", json!({ "type": "yaml" }), "invalid_value"),
        ("mirostat", json!(2), "unsupported_parameter"),
        ("typical_p", json!(0.9), "unsupported_parameter"),
        ("best_of", json!(2), "unsupported_parameter"),
        ("functions", json!([{ "name": "f" }]), "unsupported_parameter"),
        ("add_generation_prompt", json!(false), "unsupported_parameter"),
        ("echo", json!(true), "unsupported_parameter"),
        ("temprature", json!(0.5), "unknown_parameter"),
        ("topP", json!(0.5), "unknown_parameter"),
        ("min_p", json!(2), "invalid_value"),
        ("chat_template_kwargs", json!({ "a": "<|im_end|>" }), "invalid_value"),
        ("logit_bias", json!({ "272": 1 }), "invalid_value"),
        ("top_logprobs", json!(21), "invalid_value"),
        ("messages", json!(long), "context_length_exceeded"),
        ("model", json!("gpt-4"), "model_not_found"),
    ] {
        let (_, reply) = server.post(CHAT, &with(&base, json!({ name: value })));
        let error = serde_json::from_str::<Value>(&reply).unwrap()["error"].take();
        assert_eq!((&error["param"], &error["code"]), (&json!(name), &json!(code)), "{reply}");
    }
    let huge = json!({ "top_logprobs": 20, "n": 128, "max_tokens": -1 });
    let (code, reply) = server.post(CHAT, &with(&base, huge));
    assert!(code == "400" && reply.contains("`logprobs`"), "{reply}");
}

#[test]
fn offered_tools_reach_the_template() {
    let fixture = Fixture::new();
    let template = "{% for tool in tools or [] %}[{{ tool.function.name }}]{% endfor %}\
                    {{ messages[0].content }}{{ '!' if enable_thinking is false }}\
                    {% for call in messages[-1].tool_calls %}{{ call.function.name }}\
                    {{ call.function.arguments | tojson }}{% endfor %}";
    let run = fixture.export("tools", &[("chat_template.jinja", Some(template.into()))]);
    let server = Server::start(Path::new(&run), &["--context", "40"]);
    let model = Model::open(&run).unwrap();
    let base = json!({
        "messages": [{ "role": "user", "content": "page" }], "max_tokens": 1,
        "tools": [{ "type": "function", "function": { "name": "clock" } }],
    });
    let call = json!({ "id": "1", "function": { "name": "f", "arguments": r#"{"z":1,"a":2}"# } });
    let history = json!([
        { "role": "user", "content": [{ "text": "a" }, { "text": "b" }] },
        { "role": "assistant", "content": null, "tool_calls": [call] },
    ]);
    for (more, prompt) in [
        (json!({ "messages": history }), "[clock]a\nbf{\"z\": 1, \"a\": 2}"),
        (json!({}), "[clock]page"),
        (json!({ "tool_choice": "auto" }), "[clock]page"),
        (json!({ "tool_choice": "none", "logit_bias": [[5, false]] }), "page"),
        (json!({ "chat_template_kwargs": { "enable_thinking": false } }), "[clock]page!"),
    ] {
        let reply = server.ask(CHAT, &with(&base, more));
        assert_eq!(tokens(&reply, 0, "prompt_tokens"), model.encode(prompt).unwrap());
        assert!(reply.get("ignored_fields").is_none());
    }
    for name in ["tools", "add_generation_prompt", "enable_thinkin"] {
        let more = json!({ "chat_template_kwargs": { name: false } });
        let reply = server.ask(CHAT, &with(&base, more));
        assert_eq!(reply["ignored_fields"], json!([format!("chat_template_kwargs.{name}")]));
    }
    for (name, value) in [("tool_choice", json!("always")), ("tools", json!([7]))] {
        let (code, reply) = server.post(CHAT, &with(&base, json!({ name: value })));
        assert!(code == "400" && reply.contains(&format!("`{name}`")), "{reply}");
    }
}

#[test]
fn generation_config_sets_the_defaults() {
    let _transcript = Transcript::start();
    let fixture = Fixture::new();
    let export = |name: &str, config: Value| {
        fixture.export(name, &[("generation_config.json", Some(config.to_string()))])
    };
    let generate = |run: &str, flags: &[&str]| {
        neuroshard(&[&["chat", run, "page", "--raw", "--tokens=16", "--json"], flags].concat())
    };
    let text =
        |ran: Ran| serde_json::from_str::<Value>(&ran.ok().stdout).unwrap()["continuation"].take();
    let body = json!({ "prompt": "page", "seed": 1 });

    let settings = json!({
        "temperature": 0.05, "top_k": 20, "top_p": 0.9, "min_p": 0.01, "repetition_penalty": 1.5,
    });
    let run = export("sampled", with(&settings, json!({ "do_sample": true })));
    let server = Server::start(Path::new(&run), &["--context", "40"]);
    let reply = server.ask(TEXT, &body);
    assert_eq!(reply["neuroshard"]["sampling"], settings);
    assert_eq!(reply["choices"][0]["text"], text(generate(&run, &[])));
    let hot = server.ask(TEXT, &with(&body, json!({ "temperature": 1.5 })));
    assert_eq!(hot["neuroshard"]["sampling"], with(&settings, json!({ "temperature": 1.5 })));
    assert_eq!(hot["choices"][0]["text"], text(generate(&run, &["--temperature=1.5"])));
    assert_ne!(hot["choices"], reply["choices"]);

    let run =
        export("greedy", json!({ "do_sample": false, "temperature": 0.7, "eos_token_id": [0, 9] }));
    assert_eq!(text(generate(&run, &[])), text(generate(&run, &["--temperature=0"])));
    // Without the file, config.json names the end tokens.
    let config = fs::read_to_string(fixture.at("greedy-hf/config.json")).unwrap();
    let config = with(&serde_json::from_str(&config).unwrap(), json!({ "eos_token_id": [0, 9] }));
    let files = [("generation_config.json", None), ("config.json", Some(config.to_string()))];
    for run in [run, fixture.export("bare", &files)] {
        let server = Server::start(Path::new(&run), &["--context", "40"]);
        let reply = server.ask(TEXT, &with(&body, json!({ "logit_bias": { "9": 100 } })));
        assert_eq!(reply["usage"]["completion_tokens"], 0, "{run}");
    }

    // A receipt has the model's rules, and one from before they were followed still audits.
    let others = Vec::from_iter((0..272).filter(|token| *token != 9));
    let rules = json!({ "suppress_tokens": others, "max_length": 4, "top_h": 0.5 });
    let run = export("rules", with(&rules, json!({ "do_sample": false })));
    let ruled = Server::start(Path::new(&run), &["--context", "40"]);
    let banned = ruled.ask(TEXT, &json!({ "prompt": [5] }));
    assert_eq!(tokens(&banned, 0, "output_tokens"), [9; 3]);
    let (code, why) = ruled.post(TEXT, &json!({ "prompt": [5], "temperature": 1 }));
    assert!(code == "400" && why.contains("top_h"), "{why}");
    let beams = export("beams", with(&rules, json!({ "num_beams": 2 })));
    for (response, has_rules) in [(&banned, true), (&hot, false)] {
        fs::write(fixture.at("response"), response.to_string()).unwrap();
        let audited = neuroshard(&["audit", &fixture.at("response"), "--model", &beams]).ok();
        assert_eq!(audited.stdout.contains("suppress_tokens"), has_rules);
    }

    let run = export("invalid", json!({ "top_p": 7 }));
    generate(&run, &[]).refused(1);
}

#[test]
fn named_origins_and_signed_settings_pass_through_the_proxy() {
    let _transcript = Transcript::start();
    let fixture = Fixture::new();
    let node = fixture.at("node");
    let page = "http://localhost:5173";
    neuroshard(&["key", &node]).ok();
    let args = ["--encrypted", "127.0.0.1:0", "--key", &node, "--allow-origin", page];
    let server = Server::start(&fixture.run, &args);
    let place = server.encrypted.as_ref().unwrap();
    let proxy =
        Server::start_command(&["proxy", place, "--allow-origin", "HTTP://localhost:5173/"]);
    for server in [&server, &proxy] {
        let send = |line: &str, origin: &str| {
            let head = format!("Origin: {origin}\r\nAccess-Control-Request-Headers: x-sdk\r\n");
            let mut stream = TcpStream::connect(&server.address).unwrap();
            stream.write_all(&server.request(line, &head, b"")).unwrap();
            let mut reply = String::new();
            stream.read_to_string(&mut reply).unwrap();
            reply
        };
        let allowed = format!("access-control-allow-origin: {page}\r\n");
        for (line, code) in [
            ("OPTIONS /v1/chat/completions", "204"),
            ("GET /health", "200"),
            ("POST /v1/completions", "400"),
        ] {
            let reply = send(line, page);
            assert!(&reply[9..12] == code && reply.contains(&allowed), "{reply}");
            assert!(reply.contains("access-control-allow-headers: x-sdk"), "{reply}");
        }
        for line in ["OPTIONS /v1/completions", "POST /v1/completions"] {
            let reply = send(line, "http://localhost:51730");
            assert!(&reply[9..12] == "403" && !reply.contains("access-control"), "{reply}");
        }
    }
    assert_eq!(server.send(b"GET /health HTTP/1.1\r\nHost: service\r\n\r\n").0, "200");
    neuroshard(&["serve", "run", "--allow-origin", "*"]).refused(2);

    // The signature also exposes a change that is too small to affect a token.
    let body = json!({
        "prompt": "page", "min_p": 0.1, "repetition_penalty": 1.1, "frequency_penalty": 0.1,
        "presence_penalty": 0.1, "logit_bias": { "10": 0.1, "9": 1 }, "logprobs": 1, "echo": true,
    });
    let reply = proxy.ask(TEXT, &body);
    assert!(fixture.audit(&reply).ok().stdout.contains("signed by"));
    for place in ["/neuroshard/sampling/min_p", "/neuroshard/logit_bias/10"] {
        let mut forged = reply.clone();
        *forged.pointer_mut(place).unwrap() = json!(0.100_000_001);
        fixture.audit(&forged).refused(2);
    }
}
