//! Exports to Hugging Face directories, and the commands that take such a directory as a model.

use std::fs;
use std::path::Path;

use neuroshard_formats::export::{Contents, HfDir};

use crate::chat_data::in_letters;
use crate::process::{neuroshard, train};
use crate::starts::run_in;
use crate::transcript::Transcript;

fn manifest(checkpoint: &Path) -> serde_json::Value {
    serde_json::from_slice(&fs::read(checkpoint.join("manifest.json")).unwrap()).unwrap()
}

/// The hashes of a checkpoint's weights, by name.
fn weights(checkpoint: &Path) -> Vec<(String, String)> {
    let manifest = manifest(checkpoint);
    let tensors = manifest["tensors"].as_array().unwrap().iter();
    let text = |v: &serde_json::Value| v.as_str().unwrap().to_owned();
    let weights = tensors.filter(|t| t["group"] == "weights");
    weights.map(|t| (text(&t["name"]), text(&t["hash"]))).collect()
}

/// The output of a model in the numerics profile that `profile` sets.
fn says(model: &Path, prompt: &str, profile: &str) -> (String, String) {
    let model = model.to_str().unwrap();
    let logits = neuroshard(&["eval", model, "--logits", "5,1,9,2,0", "--set", profile]);
    let chat = ["chat", model, prompt, "--raw", "--tokens", "9", "--seed", "3", "--set", profile];
    (logits.ok().stdout, neuroshard(&chat).ok().stdout)
}

/// Trains an adapter for the model `hf` in the run `out`, whose `lora-base` is the converted model.
fn adapt(hf: &Path, out: &Path) {
    let [hf, out] = [hf, out].map(|path| path.to_str().unwrap());
    neuroshard(&["train", "--out", out, "--from", hf, "--lora=2", "--steps=1", "--batch=1"]).ok();
}

const GRID: &str = "numerics.profile=grid";

#[test]
fn exports_round_trip_bitwise() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().join(name);
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    for (name, sets) in [
        ("tied", &["model.tied=true", "model.heads=6", "model.kv_heads=3"][..]),
        ("untied", &["model.head_dim=6", "numerics.profile=f32"]),
        ("qwen2", &["model.qkv_bias=true", "numerics.profile=grid", "model.rope_factor=2.5"]),
        (
            "qwen3",
            &[
                "model.qk_norm=true",
                "numerics.profile=f32",
                "model.rope_factor=8",
                "model.rope_original_positions=8",
            ],
        ),
    ] {
        let run = at(name);
        let hf = at(&format!("{name}-hf"));
        let back = at(&format!("{name}-back"));
        train(&run, &[sets, &["train.steps=5", "model.norm_eps=1e-6"]].concat()).ok();
        neuroshard(&["export", &text(&run), &text(&hf), "--dtype=master"]).shown();
        let want = weights(&run.join("checkpoints/00000005"));
        adapt(&hf, &back);
        assert_eq!(want, weights(&back.join("lora-base")), "{name}");
        // The learning rate suits fine-tuning this small model, whose embedding has its size.
        let config = manifest(&back.join("lora-base"))["config"].take();
        let config: toml::Table = config.as_str().unwrap().parse().unwrap();
        assert!(config["optim"]["lr"].as_float().unwrap() > 0.001, "{config}");
        assert_eq!(config["optim"]["embedding_scale"].as_float(), Some(1.0), "{config}");
        let profile = if name == "tied" { GRID } else { sets[1] };
        assert_eq!(says(&run, "", profile), says(&hf, "", profile), "{name}");
        neuroshard(&["verify", &text(&back)]).ok();
        // Export again: the same bytes, also with many files.
        let again = at(&format!("{name}-again"));
        let many = at(&format!("{name}-many"));
        neuroshard(&["export", &text(&hf), &text(&again), "--dtype=master"]).ok();
        let bytes = |dir: &Path| fs::read(dir.join("model.safetensors")).unwrap();
        assert!(bytes(&hf) == bytes(&again), "{name}");
        neuroshard(&["export", &text(&hf), &text(&many), "--format=hf:4000", "--dtype=master"])
            .ok();
        assert!(fs::read_dir(&many).unwrap().count() > 8);
        let back = at(&format!("{name}-second"));
        adapt(&many, &back);
        let config = fs::read_to_string(back.join("config.toml")).unwrap();
        assert!(config.contains("profile = \"grid\""), "{config}");
        assert_eq!(want, weights(&back.join("lora-base")), "{name}");
    }
}

#[test]
fn an_export_has_the_weights_that_inference_uses() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let sets = ["model.tied=false", "model.qkv_bias=true", "train.steps=3"];
    train(&dir.join("run"), &sets).ok();
    run_in(dir, &["export", "run", "hf"]).shown();
    // Nothing was rounded that inference reads in f32.
    assert_eq!(says(&dir.join("run"), "", GRID), says(&dir.join("hf"), "", GRID));
    // The matrices have no further bits, so a conversion stores them in bf16, without moments.
    adapt(&dir.join("hf"), &dir.join("back"));
    for tensor in manifest(&dir.join("back/lora-base"))["tensors"].as_array().unwrap() {
        if tensor["group"] != "weights" {
            assert!(tensor["offset"].is_null(), "{tensor}");
        } else if tensor["shape"][1].is_number() && tensor["name"] != "embedding" {
            assert_eq!(tensor["dtype"], "bf16", "{tensor}");
        }
    }
}

#[test]
fn training_continues_from_a_hugging_face_model() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().join(name).to_str().unwrap().to_owned();
    let texts = at("t");
    let data = at("d");
    let run = at("r");
    let hf = at("hf");
    let back = at("b");
    fs::create_dir(&texts).unwrap();
    let pages =
        (0..400).map(|i| format!("page {i}: the sum of {i} and {} is {}\n", i + 7, 2 * i + 7));
    fs::write(format!("{texts}/pages.txt"), in_letters(&pages.collect::<String>())).unwrap();
    neuroshard(&["prepare", &texts, "--out", &data, "--vocab-size", "300"]).ok();
    let of_data = format!("data.dir={data}");
    let sets = [&of_data, "model.vocab=310", "train.steps=30", "optim.lr=0.003"];
    train(Path::new(&run), &sets).ok();
    neuroshard(&["export", &run, &hf]).ok();
    // The tokenizer is the dataset's, and its end-of-text token has the right name and ID.
    let read = |name: &str| fs::read_to_string(format!("{hf}/{name}")).unwrap();
    assert_eq!(
        read("tokenizer.json"),
        fs::read_to_string(format!("{data}/tokenizer.json")).unwrap()
    );
    assert!(read("tokenizer_config.json").contains(r#""eos_token": "<|endoftext|>""#));
    assert!(read("generation_config.json").contains(r#""eos_token_id": 0"#));

    assert_eq!(says(Path::new(&run), "page 7", GRID), says(Path::new(&hf), "page 7", GRID));
    let eval = |model: &str| {
        let args = ["eval", model, &data, "--split=validation", "--json", "--sequences", "4"];
        let said: serde_json::Value = serde_json::from_str(&neuroshard(&args).ok().stdout).unwrap();
        said["loss"].as_f64().unwrap()
    };
    let before = eval(&run);
    assert_eq!(before, eval(&hf));
    neuroshard(&["train", &data, "--from", &hf, "--out", &back, "--steps=8", "--batch=4"]).ok();
    let steps = crate::process::losses(Path::new(&back));
    assert_eq!(steps.iter().map(|s| s.0).collect::<Vec<_>>(), (1..=8).collect::<Vec<_>>());
    // Training started with the model's weights. A new model would have a loss of ln 310 = 5.7.
    assert!(steps[0].1 < before + 0.5 && before < 5.4, "{steps:?}, {before}");

    // Data from another tokenizer is rejected, as is a model that is smaller than this one.
    let other = at("other");
    let out = at("o");
    neuroshard(&["prepare", &texts, "--out", &other, "--vocab-size", "258"]).ok();
    let start =
        |more: &[&str]| neuroshard(&[&["train", "--from", &hf, "--out", &out], more].concat());
    start(&[&other]).refused(1);
    start(&[&data, "--set=model.width=12"]).refused(1);
    assert!(!Path::new(&out).exists());
}

#[test]
fn a_bad_dir_leaves_nothing_behind() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().join(name).to_str().unwrap().to_owned();
    let run = at("run");
    let hf = at("hf");
    let out = at("out");
    train(Path::new(&run), &["train.steps=1"]).ok();
    neuroshard(&["export", &run, &hf]).ok();
    let start = || neuroshard(&["train", "--from", &hf, "--out", &out]);
    let x = at("x");
    // Damage that only reading the values can find: the last value is NaN.
    let path = format!("{hf}/model.safetensors");
    let good = fs::read(&path).unwrap();
    let mut bytes = good.clone();
    let end = bytes.len();
    bytes[end - 4..].copy_from_slice(&f32::NAN.to_le_bytes());
    fs::write(&path, &bytes).unwrap();
    start().refused(1);
    fs::write(&path, &good[..end - 1]).unwrap();
    start().refused(1);
    fs::write(&path, &good).unwrap();
    let tokenizer = format!("{hf}/tokenizer.json");
    fs::write(&tokenizer, "{}").unwrap();
    neuroshard(&["chat", &hf, "a"]).refused(1);
    let mut left: Vec<_> =
        fs::read_dir(temp.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    left.sort();
    assert_eq!(left, [".datasets", "hf", "run"]);
    neuroshard(&["eval", &hf, "--logits=1,2"]).ok();
    // Existing output is not changed. The base of an adapter must be a Hugging Face model.
    neuroshard(&["export", &run, &hf]).refused(1);
    neuroshard(&["export", &format!("{run}+{hf}"), &x]).refused(1);
}

#[test]
fn symlinked_secret_is_not_exported_as_the_tokenizer() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    train(&dir.join("run"), &["train.steps=1"]).ok();
    run_in(dir, &["export", "run", "hf"]).ok();
    fs::write(dir.join("secret"), "password").unwrap();
    fs::remove_file(dir.join("hf/tokenizer.json")).unwrap();
    std::os::unix::fs::symlink("../secret", dir.join("hf/tokenizer.json")).unwrap();
    run_in(dir, &["export", "hf", "exported"]).ok();
    assert!(!dir.join("exported/tokenizer.json").exists());
}

#[test]
fn a_vocabulary_too_small_for_the_stories_computes_logits() {
    let model = "tests/golden/hf-architectures/llama3";
    let temp = tempfile::tempdir().unwrap();
    let small = temp.path().join("small");
    let mut config = HfDir::open(model.as_ref()).unwrap().model().to_owned();
    config.dims.vocab = 4;
    let contents = Contents {
        model: &config,
        tokenizer: b"{}",
        eos_text: None,
        bos: None,
        kept: &[],
        dtype: neuroshard::job::ExportDtype::F32,
        max_file_bytes: u64::MAX,
    };
    let mut fill = |_: &_, values: &mut [f32]| {
        values.fill(0.25);
        Ok(())
    };
    neuroshard_formats::export::write(&small, &contents, &mut fill).unwrap();
    let logits = neuroshard::job::Model::open(&small).unwrap().logits(&[1, 3]).unwrap();
    assert_eq!(logits.len(), 2 * 4);
}
