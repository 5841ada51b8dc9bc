//! The starting points of the fuzzer for foreign files, and what it has found.

mod formats;

use formats::{FORMATS, write_examples};

/// A fuzzer that starts from an invalid file tests little more than the first check.
#[test]
fn every_example_is_valid() {
    let root = tempfile::tempdir().unwrap();
    write_examples(root.path());
    for format in FORMATS {
        (format.read)(&root.path().join(format.path)).expect(format.path);
    }
}
