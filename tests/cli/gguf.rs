//! GGUF exports, read back by the specification. tests/clients/gguf_check.py runs llama.cpp.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use half::{bf16, f16};
use serde_json::{Value, json};

use crate::starts::{prepare, run_in, train_args};
use crate::transcript::Transcript;

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn bytes(&mut self, count: usize) -> &[u8] {
        self.0.split_off(..count).unwrap()
    }

    fn number(&mut self, bytes: usize) -> usize {
        self.bytes(bytes).iter().rev().fold(0, |sum, &byte| sum << 8 | usize::from(byte))
    }

    fn text(&mut self) -> String {
        let length = self.number(8);
        String::from_utf8(self.bytes(length).to_vec()).unwrap()
    }

    fn value(&mut self, kind: usize) -> Value {
        match kind {
            4 | 5 => self.number(4).into(),
            6 => f32::from_bits(self.number(4) as u32).into(),
            7 => (self.number(1) == 1).into(),
            8 => self.text().into(),
            _ => {
                let kind = self.number(4);
                let count = self.number(8);
                (0..count).map(|_| self.value(kind)).collect()
            }
        }
    }

    /// One weight, or a block of them.
    fn weights(&mut self, kind: usize) -> Vec<f32> {
        match kind {
            0 => vec![f32::from_bits(self.number(4) as u32)],
            1 => vec![f16::from_bits(self.number(2) as u16).into()],
            30 => vec![bf16::from_bits(self.number(2) as u16).into()],
            _ => {
                let scale = self.weights(1)[0];
                self.bytes(32).iter().map(|&byte| f32::from(byte as i8) * scale).collect()
            }
        }
    }
}

/// The metadata, and the type and the values of each tensor.
pub fn read(path: &Path) -> (Value, BTreeMap<String, (usize, Vec<f32>)>) {
    let bytes = fs::read(path).unwrap();
    let mut file = Reader(bytes.strip_prefix(b"GGUF\x03\0\0\0").unwrap());
    let tensors = file.number(8);
    let keys = file.number(8);
    let mut metadata = json!({});
    for _ in 0..keys {
        let key = file.text();
        let kind = file.number(4);
        metadata[key] = file.value(kind);
    }
    let mut infos = Vec::new();
    for _ in 0..tensors {
        let name = file.text();
        let rank = file.number(4);
        let count: usize = (0..rank).map(|_| file.number(8)).product();
        infos.push((name, count, file.number(4), file.number(8)));
    }
    let start = (bytes.len() - file.0.len()).next_multiple_of(32);
    let tensor = |(name, count, kind, offset): (String, usize, usize, usize)| {
        assert_eq!(offset % 32, 0);
        let mut data = Reader(&bytes[start + offset..]);
        let values = std::iter::repeat_with(|| data.weights(kind)).flatten().take(count);
        (name, (kind, values.collect()))
    };
    (metadata, infos.into_iter().map(tensor).collect())
}

fn hf_tensor(file: &Path, name: &str) -> Vec<f32> {
    let bytes = fs::read(file).unwrap();
    let mut file = Reader(&bytes);
    let header: Value = serde_json::from_str(&file.text()).unwrap();
    let [start, end] = [0, 1].map(|i| header[name]["data_offsets"][i].as_u64().unwrap() as usize);
    file.0[start..end].chunks(4).map(|bytes| Reader(bytes).weights(0)[0]).collect()
}

#[test]
fn a_gguf_file_has_the_weights_the_tokenizer_and_the_template() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let run = |args: &str| run_in(dir, &args.split(' ').collect::<Vec<_>>());
    prepare(dir, "text", &["question", "answer", "user", "assistant", "something", "else", "now"]);
    run("prepare text.txt --out d --tokenizer text/tokenizer.json --chat-template chatml").ok();
    run_in(dir, &train_args(&["m"], &["data.dir=d", "model.vocab=296", "train.steps=1"])).ok();
    run("export m hf").ok();
    run("export m f32 --format gguf --dtype f32").ok();
    let (metadata, exact) = read(&dir.join("f32"));
    let hf = |name| hf_tensor(&dir.join("hf/model.safetensors"), name);
    assert_eq!(exact["blk.0.ffn_up.weight"].1, hf("model.layers.0.mlp.up_proj.weight"));
    // llama.cpp rotates adjacent rows.
    let keys = hf("model.layers.0.self_attn.k_proj.weight");
    let rows = [0, 4, 1, 5, 2, 6, 3, 7].map(|row| &keys[row * 24..][..24]);
    assert_eq!(exact["blk.0.attn_k.weight"].1, rows.concat());
    let ggml = |key: &str| &metadata[format!("tokenizer.ggml.{key}")];
    let end = ggml("eot_token_id").as_u64().unwrap() as usize;
    assert_eq!([&ggml("tokens")[end], ggml("pre")], ["<|im_end|>", "qwen35"]);
    assert_eq!([0, 1, end, 295].map(|token| &ggml("token_type")[token]), [3, 1, 3, 5]);
    assert!(metadata["tokenizer.chat_template"].as_str().unwrap().contains("<|im_start|>"));

    // Only the rows of ffn_down are whole blocks of Q8_0.
    for (dtype, kinds, error) in
        [("f16", [1, 1], 5e-4), ("bf16", [30, 30], 4e-3), ("q8_0", [8, 1], 5e-3)]
    {
        run(&format!("export m {dtype} --format gguf --dtype {dtype}")).ok();
        let (_, rounded) = read(&dir.join(dtype));
        assert_eq!(["down", "up"].map(|it| rounded[&format!("blk.0.ffn_{it}.weight")].0), kinds);
        for (name, (_, values)) in &exact {
            let bound = error * values.iter().fold(0.0, |most: f32, x| most.max(x.abs()));
            assert!(
                values.iter().zip(&rounded[name].1).all(|(a, b)| (a - b).abs() <= bound),
                "{name}"
            );
        }
    }
    run("export m f32 --format gguf").refused(1);
    // The same rounding in the other format.
    run("export m half --dtype f16").ok();
    run("export half again --format gguf").ok();
    assert_eq!(
        read(&dir.join("again")).1["blk.0.ffn_up.weight"],
        read(&dir.join("f16")).1["blk.0.ffn_up.weight"]
    );
    run("export m other --dtype q8_0").refused(1);

    // llama.cpp would silently split words differently.
    let path = dir.join("hf/tokenizer.json");
    let other = fs::read_to_string(&path).unwrap().replace("regex\": false", "regex\": true");
    fs::write(path, other).unwrap();
    run("export hf back.gguf").refused(1);
    assert!(!dir.join("back.gguf").exists());
}
