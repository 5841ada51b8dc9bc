//! The prefix cache of `serve`: who shares it, and that responses do not depend on it.

use std::path::Path;

use serde_json::{Value, json};

use crate::serve::{Server, TEXT};

const RUN: &str = "tests/golden/text-run";

/// Sends a request with these headers and fields. Returns the cached tokens, and the result.
fn ask(server: &Server, headers: &str, mut body: Value) -> (u64, [Value; 2]) {
    body["prompt"] = json!([5, 6, 7, 8, 9]);
    body["seed"] = 1.into();
    body["logprobs"] = 2.into();
    let request = server.request(&format!("POST {TEXT}"), headers, body.to_string().as_bytes());
    let reply: Value = serde_json::from_str(&server.send(&request).1).unwrap();
    let cached = reply["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap();
    (cached, ["choices", "neuroshard"].map(|key| reply[key].clone()))
}

/// Each client misses once, and then hits.
fn check_isolation(server: &Server) {
    for headers in [
        "",
        "Authorization: Bearer a\r\nX-NeuroShard-Client: 1\r\n",
        "Authorization: Bearer b\r\nX-NeuroShard-Client: 1\r\n",
        "X-Api-Key: a\r\n",
        "X-Forwarded-For: 10.0.0.1\r\n",
    ] {
        for body in [json!({}), json!({"cache_salt": "tenant"})] {
            for expected in [0, 4] {
                assert_eq!(ask(server, headers, body.clone()).0, expected, "{headers} {body}");
            }
        }
    }
}

#[test]
fn hits_are_private_and_leave_tokens_and_receipts_unchanged() {
    let server = Server::start(Path::new(RUN), &["--context=64"]);
    let uncached = Server::start(Path::new(RUN), &["--context=64", "--prefix-cache=0"]);
    check_isolation(&server);
    for (body, hits) in [(json!({}), 4), (json!({"n": 3}), 4), (json!({"echo": true}), 0)] {
        let (cached, expected) = ask(&uncached, "", body.clone());
        assert_eq!(cached, 0);
        assert_eq!(ask(&server, "", body), (hits, expected));
    }
    let scored = json!({"echo": true});
    assert_eq!(ask(&server, "", scored.clone()), (4, ask(&uncached, "", scored).1));
    // A completion that ends at a stop string is kept too.
    let stopped = json!({"cache_salt": "new", "stop": Vec::from_iter(' '..='~')});
    assert_eq!(ask(&server, "", stopped.clone()).1[0][0]["finish_reason"], "stop");
    assert_eq!(ask(&server, "", stopped).0, 4);
}

#[test]
fn clients_of_proxies_share_nothing() {
    let server = Server::start(Path::new(RUN), &["--encrypted", "127.0.0.1:0"]);
    for _ in 0..2 {
        check_isolation(&Server::start_command(&["proxy", server.encrypted.as_ref().unwrap()]));
    }
}
