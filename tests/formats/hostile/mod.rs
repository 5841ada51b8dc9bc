//! The fuzzer's seed files, and regression tests for its findings.

mod completions;
mod encodings;
mod formats;

use formats::network::receive_streams;
use formats::{FORMATS, write_examples};
use neuroshard_collective::Mailbox;

/// A fuzzer that starts from an invalid file tests little more than the first check. Most
/// examples are golden files, so a failure also means that a format has changed.
#[test]
fn every_example_is_valid() {
    let root = tempfile::tempdir().unwrap();
    write_examples(root.path());
    for format in FORMATS {
        (format.read)(&root.path().join(format.path)).expect(format.path);
    }
}

/// A mutation that fails a hash check tests nothing behind it.
#[test]
fn mutated_checkpoint_header_reaches_its_parser() {
    let root = tempfile::tempdir().unwrap();
    write_examples(root.path());
    let path = "checkpoint/weights.safetensors";
    let format = FORMATS.iter().find(|format| format.path == path).unwrap();
    std::fs::write(root.path().join(path), b"\x01\0\0\0\0\0\0\0{").unwrap();
    let error = (format.read)(&root.path().join(path)).unwrap_err().to_string();
    assert!(error.contains("not a safetensors header"), "{error}");
}

#[test]
fn empty_messages_count_against_the_memory_of_a_pools_rank() {
    let error = receive_streams(std::iter::repeat_n(&[0; 12][..], 100_000), &Mailbox::new(0));
    assert!(error.to_string().contains("exceeds the receiver's memory"), "{error}");
}
