//! `serve` and `audit`, over real connections.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::{Value, json};

use crate::process::{PROGRAM, neuroshard, train};
use crate::transcript::{self, Transcript};

/// A running server or proxy, which is killed on drop.
pub struct Server {
    pub process: Child,
    pub address: String,
    /// The address for a proxy.
    pub encrypted: Option<String>,
}

impl Server {
    pub fn start(run: &Path, args: &[&str]) -> Self {
        Self::start_command(
            &[&["serve", run.to_str().unwrap(), "--set=device.threads=1"], args].concat(),
        )
    }

    pub fn start_command(args: &[&str]) -> Self {
        let mut command = Command::new(PROGRAM);
        let command = command.args(args).args(["--address", "127.0.0.1:0", "--with-parent"]);
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut started = Self { process, address: String::new(), encrypted: None };
        for line in lines {
            if let Some(server) = line.strip_prefix("others   neuroshard proxy ") {
                started.encrypted = Some(server.to_owned());
            } else if let Some(address) = line.strip_prefix("serves   http://") {
                started.address = address.strip_suffix("/v1").unwrap().to_owned();
                return started;
            }
        }
        panic!("no address");
    }

    /// Sends exactly these bytes. Returns the status code and the body.
    pub fn send(&self, bytes: &[u8]) -> (String, String) {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        // The server may close the connection before it has read everything.
        _ = stream.write_all(bytes);
        let mut reply = Vec::new();
        _ = stream.read_to_end(&mut reply);
        let reply = String::from_utf8(reply).unwrap();
        let (head, body) = reply.split_once("\r\n\r\n").unwrap_or((&reply, ""));
        let code = head.split(' ').nth(1).unwrap_or("").to_owned();
        match head.to_lowercase().contains("transfer-encoding: chunked") {
            true => (code, without_chunks(body)),
            false => (code, body.to_owned()),
        }
    }

    pub fn request(&self, line: &str, head: &str, body: &[u8]) -> Vec<u8> {
        let host = &self.address;
        let length = body.len();
        let head =
            format!("{line} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}\r\n{head}\r\n");
        [head.as_bytes(), body].concat()
    }

    pub fn post(&self, path: &str, body: &Value) -> (String, String) {
        self.send(&self.request(&format!("POST {path}"), "", body.to_string().as_bytes()))
    }

    #[track_caller]
    pub fn ask(&self, path: &str, body: &Value) -> Value {
        let (code, reply) = self.post(path, body);
        assert_eq!(code, "200", "{body}: {reply}");
        serde_json::from_str(&reply).unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

/// The body of a chunked response, which may be truncated anywhere.
fn without_chunks(mut body: &str) -> String {
    let mut whole = Vec::new();
    while let Some((length, rest)) = body.split_once("\r\n") {
        let length = usize::from_str_radix(length, 16).unwrap();
        whole.extend_from_slice(&rest.as_bytes()[..length]);
        body = rest[length..].strip_prefix("\r\n").unwrap_or("");
    }
    String::from_utf8(whole).unwrap()
}

pub const TEXT: &str = "/v1/completions";
pub const CHAT: &str = "/v1/chat/completions";

#[test]
fn completions_match_generate_and_can_be_verified() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("first run");
    let other = temp.path().join("other");
    train(&run, &["train.steps=5"]).ok();
    train(&other, &["train.steps=6"]).ok();
    let server = Server::start(&run, &["--context", "300"]);

    let generate = ["--tokens", "20", "--temperature", "1", "--top-p", "1", "--json"];
    let generate = |prompt: &str, seed: &str| {
        let run = run.to_str().unwrap();
        let text = [prompt, "--seed", seed];
        let line = neuroshard(&[&["chat", run][..], &text, &generate].concat()).ok().stdout;
        serde_json::from_str::<Value>(&line).unwrap()["continuation"].clone()
    };
    // Concurrent requests of different lengths equal the same requests sent alone.
    let ask = |seed: u64| {
        let body =
            json!({ "model": "first-run", "prompt": "He", "seed": seed, "max_tokens": 10 + seed });
        server.ask(TEXT, &body)["choices"][0].clone()
    };
    let alone = (0..12).map(ask).collect::<Vec<_>>();
    let together = thread::scope(|scope| {
        let threads = (0..12).map(|seed| scope.spawn(move || ask(seed))).collect::<Vec<_>>();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    assert_eq!(alone, together);
    assert_eq!(alone[10]["text"], generate("He", "10"));

    let verify = |text: &str, model: &Path| {
        let file = temp.path().join("answer");
        let model = model.to_str().unwrap();
        fs::write(&file, text).unwrap();
        neuroshard(&["audit", file.to_str().unwrap(), "--model", model, "--set=device.threads=1"])
    };
    let body = json!({
        "prompt": ["He", "", "Tom"], "n": 2, "echo": true, "max_tokens": 30, "stop": ["."],
    });
    let reply = server.ask(TEXT, &body);
    let choices = reply["choices"].as_array().unwrap();
    assert_eq!(choices.len(), 6);
    assert!(choices[0]["text"].as_str().unwrap().starts_with("He"));
    assert!(choices.iter().all(|choice| !choice["text"].as_str().unwrap().contains('.')));
    verify(&reply.to_string(), &run).ok();
    // In a stream, the choices take turns.
    let mut streamed = body.clone();
    streamed["stream"] = json!(true);
    verify(&server.post(TEXT, &streamed).1, &run).ok();
    let tokens = server.ask(TEXT, &json!({ "prompt": [[5, 6], [7]] }));
    assert_eq!(tokens["neuroshard"]["choices"][1]["prompt_tokens"], json!([7]));
    verify(&reply.to_string(), &other).refused(2);

    // A chat, unstreamed and streamed.
    let body = |stream: bool| {
        let messages = json!([{ "role": "user", "content": [{ "type": "text", "text": "She" }] }]);
        json!({
            "messages": messages, "seed": 3, "max_completion_tokens": 25, "temperature": 0.5,
            "stream": stream,
            "stream_options": { "include_usage": true }, "user": "me", "tools": [],
        })
    };
    let whole = server.ask(CHAT, &body(false));
    let (code, stream) = server.post(CHAT, &body(true));
    assert!(code == "200" && stream.contains("data: [DONE]"), "{stream}");
    verify(&whole.to_string(), &run).ok();
    let parts = stream.lines().filter_map(|line| line.strip_prefix("data: {"));
    let parts = parts.map(|part| serde_json::from_str::<Value>(&format!("{{{part}")).unwrap());
    let parts = parts.collect::<Vec<_>>();
    let text = parts.iter().filter_map(|part| part["choices"][0]["delta"]["content"].as_str());
    assert_eq!(whole["choices"][0]["message"]["content"], text.collect::<String>());
    let last = parts.last().unwrap();
    assert_eq!(last["neuroshard"], whole["neuroshard"]);
    for count in ["prompt_tokens", "completion_tokens", "total_tokens"] {
        assert_eq!(last["usage"][count], whole["usage"][count]);
    }

    // Every forged field is detected.
    let forged = |path: &str, value: Value| {
        let mut forged = whole.clone();
        *forged.pointer_mut(path).unwrap() = value;
        verify(&forged.to_string(), &run)
    };
    let tokens = whole["neuroshard"]["choices"][0]["output_tokens"].as_array().unwrap();
    let mut other = tokens.clone();
    let last = tokens.len() - 1;
    other[last] = json!((other[last].as_u64().unwrap() + 1) % 264);
    let place = "/neuroshard/choices/0/output_tokens";
    let found = forged(place, json!(other)).exited(1).stdout;
    assert!(found.contains(&format!("token {} of choices[0]", last + 1)), "{found}");
    forged(place, json!(tokens[..last])).exited(1);
    forged(place, json!([&tokens[..], &[json!(1)]].concat())).exited(1);
    forged(place, json!([999_999])).exited(1);
    forged("/choices/0/message/content", json!("Buy this!")).exited(1);
    forged("/choices/0/finish_reason", json!("content_filter")).exited(1);
    forged("/usage/completion_tokens", json!(1000)).exited(1);
    forged("/neuroshard/choices/0/seed", json!(4)).exited(1);
    forged("/neuroshard/choices/0/prompt_tokens", json!([])).refused(2);
    let (role, rest) = stream.split_once("\n\n").unwrap();
    let rest = rest.replacen("\"content\":\"", "\"content\":\"x", 1);
    let found = verify(&format!("{role}\n\n{rest}"), &run);
    assert!(found.exited(1).stdout.contains("events[1].choices[0].delta.content"));
}

#[test]
fn bad_requests_get_errors_and_do_not_affect_others() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    train(&run, &["train.steps=2"]).ok();
    let server = Server::start(&run, &["--context", "100", "--max-answers", "3"]);
    let expect = |bytes: &[u8], code: &str| {
        let (got, body) = server.send(bytes);
        assert_eq!(
            got,
            code,
            "{}: {body}",
            String::from_utf8_lossy(&bytes[..bytes.len().min(500)])
        );
        let error = serde_json::from_str::<Value>(&body).unwrap()["error"].take();
        transcript::record(format_args!("{code} {}", error["message"].as_str().unwrap()));
    };
    let text = |body: &str| server.request("POST /v1/completions", "", body.as_bytes());
    let chat = |body: &str| server.request("POST /v1/chat/completions", "", body.as_bytes());
    for (body, code) in [
        ("", "400"),
        ("[1]", "400"),
        (&"[".repeat(100_000), "400"),
        (r#"{"prompt": 7}"#, "400"),
        (r#"{"prompt": [264]}"#, "400"),
        (r#"{"max_tokens": 1.5}"#, "400"),
        (r#"{"max_tokens": -2}"#, "400"),
        (r#"{"temperature": 1e999}"#, "400"),
        (r#"{"temperature": -0.1}"#, "400"),
        (r#"{"seed": "1"}"#, "400"),
        (r#"{"n": 4}"#, "400"),
        // More prompts than --max-answers.
        (&json!({ "prompt": vec!["photosynthesis"; 5] }).to_string(), "400"),
        (&json!({ "stop": vec!["a"; 40_000] }).to_string(), "400"),
        (r#"{"n": 1000000000}"#, "400"),
        (r#"{"stop": ["a", 1]}"#, "400"),
        (r#"{"logprobs": -1}"#, "400"),
        (r#"{"frequency_penalty": 2.5}"#, "400"),
        (r#"{"model": "gpt-4"}"#, "404"),
    ] {
        expect(&text(body), code);
    }
    for body in [
        "{}",
        r#"{"messages": [{"role": "robot", "content": "He"}]}"#,
        r#"{"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}"#,
        r#"{"messages": [{"role": "assistant", "tool_calls": [7]}]}"#,
    ] {
        expect(&chat(body), "400");
    }
    let long = format!(r#"{{"prompt": "{}"}}"#, "he ".repeat(200));
    expect(&text(&long), "400");
    expect(&server.request("POST /v1/completions", "", b"{\"prompt\": \"\xff\"}"), "400");
    let long = server.request("POST /v1/completions", "", b"");
    let long = String::from_utf8(long).unwrap().replace("Length: 0", "Length: 5000000");
    expect(long.as_bytes(), "413");
    expect(&server.request("GET /v1/completions", "", b""), "405");
    expect(&server.request("GET /v1/nothing", "", b""), "404");
    expect(&server.request("GET /v1/models/gpt-4", "", b""), "404");
    expect(
        &server.request("POST /v1/completions", "Origin: http://evil.example\r\n", b"{}"),
        "403",
    );
    expect(b"GET /v1/models HTTP/1.1\r\nHost: evil.example\r\n\r\n", "421");

    // A partial request, and a client that disconnects at once.
    for end in [30, 90] {
        let mut stream = TcpStream::connect(&server.address).unwrap();
        stream.write_all(&text(r#"{"prompt": "He", "max_tokens": 9}"#)[..end]).unwrap();
        stream.shutdown(Shutdown::Both).unwrap();
    }
    let (code, models) = server.send(&server.request("GET /v1/models", "", b""));
    assert!(code == "200" && models.contains(r#""id":"run""#), "{models}");
    server.ask(TEXT, &json!({ "prompt": "He", "n": 3 }));
}

#[test]
fn a_completion_ends_when_its_client_disconnects() {
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    train(&run, &["train.steps=2"]).ok();
    let mut server = Server::start(&run, &["--context", "200000", "--max-answers", "1"]);
    let short = json!({ "prompt": "He", "max_tokens": 2 });
    let wait_until_free = |server: &Server| {
        let begun = Instant::now();
        while server.post(TEXT, &short).0 != "200" {
            assert!(begun.elapsed() < Duration::from_secs(10), "the completion was not cancelled");
            thread::sleep(Duration::from_millis(10));
        }
    };
    // Greedy decoding of an untrained model never ends the text.
    let begin_long = |server: &Server, stream: bool| {
        let long =
            json!({ "prompt": "He", "max_tokens": 199_000, "temperature": 0, "stream": stream });
        let long = server.request("POST /v1/completions", "", long.to_string().as_bytes());
        let begun = Instant::now();
        loop {
            let mut client = TcpStream::connect(&server.address).unwrap();
            client.write_all(&long).unwrap();
            thread::sleep(Duration::from_millis(50));
            let (code, refusal) = server.post(TEXT, &short);
            if code == "429" {
                assert!(refusal.contains("try again"), "{refusal}");
                return client;
            }
            // The long request may be rejected if the previous short one still holds its slot.
            assert!(begun.elapsed() < Duration::from_secs(10), "the long completion did not start");
        }
    };
    for stream in [true, false] {
        drop(begin_long(&server, stream));
        wait_until_free(&server);
    }
    // Ctrl-C stops it, even while it is decoding.
    let _client = begin_long(&server, true);
    let pid = rustix::process::Pid::from_child(&server.process);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert_eq!(server.process.wait().unwrap().code(), Some(0));
}

#[test]
fn the_largest_request_does_not_hold_up_another_client() {
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    train(&run, &["train.steps=2"]).ok();
    let server = Server::start(&run, &["--context", "20000"]);
    // It takes every place in the batch and in the queue, for longer than any timeout here.
    let large = json!({
        "prompt": "He", "max_tokens": 19_000, "ignore_eos": true, "n": 128, "stream": true,
    });
    let mut client = TcpStream::connect(&server.address).unwrap();
    let line = "POST /v1/completions";
    let key = "Authorization: Bearer first\r\n";
    client.write_all(&server.request(line, key, large.to_string().as_bytes())).unwrap();
    assert!(BufReader::new(&client).lines().any(|line| line.unwrap().starts_with("data:")));
    let short = json!({ "prompt": "He", "max_tokens": 2, "cache_salt": "new" }).to_string();
    let status = |head| server.send(&server.request(line, head, short.as_bytes())).0;
    assert_eq!(status("Authorization: Bearer another\r\n"), "200");
    assert_eq!((&*status(""), &*status(key)), ("200", "429"));
}
