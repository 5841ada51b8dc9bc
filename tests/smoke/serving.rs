//! The inference server.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::program::TIMEOUT;
use crate::workspace::Workspace;

#[test]
fn the_server_completes_as_chat_does() {
    let dir = Workspace::new();
    dir.run("train --out run --config small.toml");
    let _server = dir.start("log", "serve run --set device.kind=cpu --address 127.0.0.1:0");
    dir.wait_for("log", "/v1\n");
    let log = dir.read("log");
    let address = log.lines().find_map(|line| line.split_once("http://")?.1.strip_suffix("/v1"));

    let request = json!({"model": "run", "prompt": "He", "seed": 7, "max_tokens": 12});
    let response = post(address.unwrap(), "/v1/completions", &request);
    let sampling = "He --seed 7 --tokens 12 --temperature 1 --top-p 1";
    let printed = dir.run(&format!("chat run --set device.kind=cpu {sampling} --json"));
    let generated: Value = serde_json::from_str(&printed).unwrap();
    assert!(generated["continuation"].as_str().is_some_and(|text| !text.is_empty()), "{printed}");
    assert_eq!(response["choices"][0]["text"], generated["continuation"]);
}

/// Sends a request in HTTP/1.0, whose response is never chunked, and returns the response's body.
fn post(address: &str, path: &str, body: &Value) -> Value {
    let body = body.to_string();
    let head = format!("POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}", body.len());
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "{head}\r\n\r\n{body}").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (_, body) = response.split_once("\r\n\r\n").expect(&response);
    serde_json::from_str(body).expect(&response)
}
