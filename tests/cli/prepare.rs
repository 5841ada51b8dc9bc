//! `prepare` on real-world directories and files.

use std::fs;
use std::io::Write;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

use crate::process::{neuroshard, shell};
use crate::transcript::Transcript;

/// Lines of JSON with a text in `body`.
fn records() -> String {
    let words = ["the", "whale", "sails", "round", "cape", "horn", "and", "never", "sleeps"];
    let text =
        |i: u64| (0..20).map(|k| words[((i * i + k * k * 7) % 9) as usize]).collect::<Vec<_>>();
    (0..900).map(|i| format!("{{\"body\": \"{i} {}\", \"x\": NaN}}\n", text(i).join(" "))).collect()
}

fn gz(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

fn prepare(dir: &Path, out: &str, rest: &[&str]) -> crate::process::Ran {
    let out = dir.with_file_name(out);
    let args = ["prepare", dir.to_str().unwrap(), "--out", out.to_str().unwrap()];
    neuroshard(&[&args[..], &["--vocab-size", "300"], rest].concat())
}

#[test]
fn a_dir_of_compressed_json_is_read_and_the_next_command_trains_on_it() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("c4");
    fs::create_dir(&dir).unwrap();
    let packed = gz(&records());
    fs::write(dir.join("c4-train.00000-of-00001.json.gz"), &packed).unwrap();
    fs::write(dir.join("README.txt"), "About the data.").unwrap();
    fs::write(dir.join("._README.txt"), b"\0\x05\x16\x07").unwrap();
    // The README alone is not the data.
    prepare(&dir, "wrong", &[]).refused(1);
    prepare(&dir, "wrong", &["--field", "bdy"]).refused(1);
    let ran = prepare(&dir, "data", &["--field", "body"]).shown();

    let start = ran.stdout.rfind("neuroshard train").unwrap();
    let command = ran.stdout[start..].trim_end().replacen("neuroshard", "\"$PROGRAM\"", 1);
    let sets = "--set train.steps=2 --set model.width=24 --set model.layers=1 --set model.heads=3 \
                --set model.kv_heads=1 --set model.ffn=32 --set train.seq_len=16 \
                --set train.batch_sequences=2 --set train.eval_sequences=2";
    shell(&format!("cd \"$1\" && {command} {sets}"), &[temp.path().to_str().unwrap()]).ok();

    // A truncated download.
    fs::write(dir.join("more.json.gz"), &packed[..packed.len() / 2]).unwrap();
    prepare(&dir, "cut", &["--field", "body"]).refused(1);
    prepare(&dir, "cut", &["--field", "body", "--max-bad-records", "1"]).ok();
}

#[test]
fn a_long_zstd_window_is_read_or_explained() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let text = String::from_iter((0..20_000).map(|i| format!("{i} ")));
    let prepare = |window_log: u8| {
        // A frame of one raw block (RFC 8878, 3.1.1).
        let header = [0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3];
        let block = (text.len() << 3 | 1).to_le_bytes();
        let out = format!("{}/{window_log}", temp.path().display());
        let input = format!("{out}.txt.zst");
        fs::write(&input, [&header, &block[..3], text.as_bytes()].concat().repeat(2)).unwrap();
        neuroshard(&["prepare", &input, "--out", &out, "--vocab-size", "300"])
    };
    prepare(31).warned();
    let error = prepare(32).refused(1).stderr;
    assert!(error.contains("4096 MiB"), "{error}");
}
