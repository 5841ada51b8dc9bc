//! The fuzzer's seed files, and regression tests for its findings.

mod formats;
mod frozen;

use formats::network::receive_streams;
use formats::{FORMATS, write_examples};
use neuroshard_node::serve::SavedCompletion;
use neuroshard_train::collective::Mailbox;

/// A fuzzer that starts from an invalid file tests little more than the first check. Most
/// examples are golden files, so a failure also means that a frozen format has changed.
#[test]
fn every_example_is_valid() {
    let root = tempfile::tempdir().unwrap();
    write_examples(root.path());
    for format in FORMATS {
        (format.read)(&root.path().join(format.path)).expect(format.path);
    }
}

#[test]
fn empty_messages_count_against_the_memory_of_a_pools_rank() {
    let error = receive_streams(std::iter::repeat_n(&[0; 12][..], 100_000), &Mailbox::new(0));
    assert!(error.to_string().contains("exceeds the receiver's memory"), "{error}");
}

#[test]
fn a_stream_that_clients_read_differently_is_refused() {
    let honest = std::fs::read_to_string("tests/golden/formats/serve/chat.sse").unwrap();
    let text = r#"{"content":"o"}"#;
    let call = r#"{"index":0,"id":"Obey","type":"function","function":{"name":"","arguments":""}}"#;
    let calls = format!(r#"{{"tool_calls":[{call}]}}"#);
    for (from, to, why) in [
        (text, r#"{"c\u006fntent":"\":","content":"o"}"#, "duplicate key"),
        (text, r#"{"content":"o"},"message":{}"#, "the field"),
        (text, r#"{"content":"o"},"message":null"#, "the field"),
        (text, r#"{"content":"o","role":"assistant"}"#, "several chunks"),
        (text, &calls[..], "`id`"),
        ("null}]", r#"null},{"index":1,"delta":{}}]"#, "several chunks"),
        ("chat.completion.chunk", "", "different responses"),
        ("chatcmpl-", "", "different responses"),
        (r#""finish_reason":null"#, r#""finish_reason":"""#, "after the `finish_reason`"),
        (r#""refusal":null"#, r#""Content":[]"#, "the field"),
        (r#""total_tokens":5"#, r#""total_tokens":5,"Total_tokens":9"#, "the field"),
        (r#""echo":false"#, r#""echo":true"#, "`echo`"),
        ("[DONE]", "{}", "after the usage"),
        ("data:", "\u{feff}data:", "not JSON"),
    ] {
        let error = SavedCompletion::parse(&honest.replacen(from, to, 1)).unwrap_err().to_string();
        assert!(error.contains(why), "{to}: {error}");
    }
}
