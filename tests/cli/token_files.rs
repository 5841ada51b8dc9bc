//! Token files of Megatron, llm.c and nanoGPT as inputs of `prepare`.

use std::fs;

use neuroshard_data::{Manifest, Options, ShardEntry, Tokenizer, prepare};
use tempfile::TempDir;

use crate::lora::run;
use crate::starts::run_in;
use crate::transcript::{self, Transcript};

/// A dataset `text` whose tokens fit every integer type.
struct Base {
    dir: TempDir,
    shards: Vec<ShardEntry>,
    /// Without end-of-text tokens.
    documents: Vec<Vec<i64>>,
}

impl Base {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let texts = ["first,document", "second!", "and-the-third-one"];
        let lines = texts.map(|text| format!("{{\"text\": \"{text}\"}}\n")).concat();
        fs::write(dir.path().join("a.jsonl"), lines).unwrap();
        let options =
            Options { vocab_size: 257, seq_len: 3, heldout_one_in: 0, ..Options::default() };
        let out = dir.path().join("text");
        let shards =
            prepare(&[dir.path().join("a.jsonl")], &out, &options, &|_| {}).unwrap().shards;
        let tokenizer = Tokenizer::load(&out.join("tokenizer.json")).unwrap();
        let encode = |text| tokenizer.encode(text).unwrap().into_iter().map(i64::from).collect();
        Self { dir, shards, documents: texts.map(encode).to_vec() }
    }

    fn stream(&self) -> Vec<i64> {
        self.documents.iter().flat_map(|it| it.iter().copied().chain([0])).collect()
    }

    /// Writes `files` into a directory, and prepares the one `named`, or all for "".
    fn prepare(&self, files: &[(&str, &[u8])], named: &str) -> Result<Manifest, String> {
        let dir = TempDir::new().unwrap();
        let out = TempDir::new().unwrap();
        for (name, bytes) in files.iter() {
            fs::write(dir.path().join(name), bytes).unwrap();
        }
        let tokenizer = Some(self.dir.path().join("text/tokenizer.json"));
        let options = Options { tokenizer, seq_len: 3, heldout_one_in: 0, ..Options::default() };
        let prepared =
            prepare(&[dir.path().join(named)], &out.path().join("out"), &options, &|_| {});
        prepared.map_err(|error| error.to_string())
    }

    fn assert_refused(&self, files: &[(&str, &[u8])]) {
        transcript::record(self.prepare(files, "").unwrap_err());
    }
}

fn bytes(numbers: &[i64], width: usize) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes().into_iter().take(width)).collect()
}

fn megatron_index(code: u8, width: usize, lengths: &[i64], boundaries: &[i64]) -> Vec<u8> {
    let offset = |i| lengths[..i].iter().sum::<i64>() * width as i64;
    let offsets: Vec<_> = (0..lengths.len()).map(offset).collect();
    let counts = bytes(&[lengths.len() as i64, boundaries.len() as i64], 8);
    let arrays = [bytes(lengths, 4), bytes(&offsets, 8), bytes(boundaries, 8)].concat();
    [b"MMIDIDX\0\0", &bytes(&[1], 8)[..], &[code], &counts, &arrays].concat()
}

#[test]
fn an_audit_reads_an_index_only_if_it_is_named() {
    let base = Base::new();
    let dir = base.dir.path();
    fs::write(dir.join("a.bin"), bytes(&base.stream(), 2)).unwrap();
    fs::write(dir.join("a.idx"), megatron_index(8, 2, &[15, 8, 18], &[0, 1, 2, 3])).unwrap();
    run(dir, "prepare a.bin --out tokens --tokenizer text --seq-len 4").ok();
    run(dir, "train tokens --out r --size 1m --steps 1 --batch 1 --seq-len 4").ok();
    run(dir, "export r hf").ok();
    let audit = "audit hf --tokenizer text --data a.bin";
    let error = run(dir, audit).exited(2).stderr;
    assert!(error.contains("name your own .idx file"), "{error}");
    let output = run(dir, &format!("{audit} a.idx")).ok().stdout;
    assert!(!output.contains("not read"), "{output}");
}

#[test]
fn every_format_yields_the_same_shards_as_its_text() {
    let base = Base::new();
    let check = |files: &[(&str, &[u8])], named: &str| {
        let manifest = base.prepare(files, named).unwrap();
        assert_eq!((&manifest.shards, manifest.documents), (&base.shards, 3), "{named}");
        assert_eq!((manifest.recipe.inputs.files, manifest.filters.len()), (1, 2));
    };
    let plain = base.documents.concat();
    let stream = base.stream();
    for (code, width) in [(1, 1), (2, 1), (3, 2), (4, 4), (5, 8), (8, 2)] {
        // Sentences without end-of-text tokens, and an empty document.
        let index = megatron_index(code, width, &[6, 8, 7, 17], &[0, 2, 2, 3, 4]);
        for named in ["", "a.b.bin", "a.b.idx"] {
            check(&[("a.b.bin", &bytes(&plain, width)), ("a.b.idx", &index)], named);
        }
    }
    let index = megatron_index(8, 2, &[15, 8, 18], &[0, 1, 2, 3]);
    check(&[("a.bin", &bytes(&stream, 2)), ("a.idx", &index)], "");
    check(
        &[("a.bin", &bytes(&plain, 2)), ("a.idx", &megatron_index(8, 2, &[14, 7, 17], &[0]))],
        "",
    );
    let header = [bytes(&[20_240_801, 7, 41], 4), vec![0; 1012]].concat();
    check(&[("a.bin", &[header, bytes(&stream, 4)].concat())], "");
    check(&[("train.bin", &bytes(&stream, 2))], "");

    let nano = [("train.bin", &bytes(&stream, 2)[..]), ("val.bin", &bytes(&plain[..9], 2))];
    let manifest = base.prepare(&nano, "").unwrap();
    assert_eq!(manifest.documents - manifest.training_documents, 1);
    assert_eq!((manifest.tokens, manifest.split.validation_tokens), (51, 10));
}

#[test]
fn a_malformed_index_is_reported() {
    let _transcript = Transcript::start();
    let base = Base::new();
    let data = bytes(&base.stream(), 2);
    let index = megatron_index(8, 2, &[15, 8, 18], &[0, 1, 2, 3]);
    let check =
        |data: &[u8], index: &[u8]| base.assert_refused(&[("a.bin", data), ("a.idx", index)]);
    let patched = |at: usize, new: &[u8]| [&index[..at], new, &index[at + new.len()..]].concat();
    let check_index = |index: &[u8]| check(&data, index);
    check_index(&patched(0, b"TNT"));
    check_index(&patched(9, &[2]));
    check_index(&patched(17, &[7]));
    check_index(&patched(18, &[0xff; 8]));
    check_index(&index[..index.len() - 1]);
    check_index(&patched(38, &[0xff; 4]));
    check_index(&patched(54, &[31]));
    check_index(&patched(86, &[0]));
    check_index(&patched(94, &[2]));
    check_index(&megatron_index(8, 2, &[15, 8, 19], &[0, 3]));
    check_index(&megatron_index(8, 2, &[15, 8], &[0, 2]));
    check(&bytes(&[5, 257], 2), &megatron_index(8, 2, &[2], &[0, 1]));
    check(&bytes(&[5, -1], 1), &megatron_index(2, 1, &[2], &[0, 1]));
    check(&bytes(&[1 << 32], 8), &megatron_index(5, 8, &[1], &[0, 1]));
    base.assert_refused(&[("a.idx", &index)]);
}

#[test]
fn a_headerless_file_without_these_tokens_is_refused() {
    let _transcript = Transcript::start();
    let base = Base::new();
    let long = bytes(&base.stream().repeat(1000), 2);
    for file in [
        &b"Plain text.\n"[..],
        &long[..81],
        &long[..long.len() - 1],
        &[0; 2000],
        &bytes(&base.stream(), 4),
        &0.1234f32.to_le_bytes(),
        &[&long[..], &[1, 1]].concat(),
    ] {
        base.assert_refused(&[("train.bin", file)]);
    }
    // Within the vocabulary, but not a sequence that this tokenizer produces for any text.
    let noise: Vec<_> = (0..2000).map(|i| i * i / 3 % 256 + 1).collect();
    for (name, file) in [("noise", bytes(&noise, 2)), ("good", long)] {
        let dir = base.dir.path();
        let input = format!("{name}.bin");
        fs::write(dir.join(&input), file).unwrap();
        let prepare = ["prepare", &input, "--out", name, "--seq-len=3"];
        run_in(dir, &prepare).refused(1);
        let ran = run_in(dir, &[&prepare[..], &["--tokenizer=text/tokenizer.json"]].concat());
        if name == "good" {
            ran.ok()
        } else {
            ran.refused(1)
        };
    }
}
