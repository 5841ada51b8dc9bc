//! The commands that export and import Hugging Face directories.

use std::fs;
use std::path::Path;

use crate::process::{neuroshard, train};
use crate::starts::run_in;

/// The hashes of a checkpoint's weights, by name.
fn weights(run: &Path) -> Vec<(String, String)> {
    let ran = neuroshard(&["status", &crate::process::latest_checkpoint(run), "--json"]).ok();
    let manifest: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap();
    let tensors = manifest["tensors"].as_array().unwrap().iter();
    let text = |v: &serde_json::Value| v.as_str().unwrap().to_owned();
    let weights = tensors.filter(|t| t["group"] == "weights");
    weights.map(|t| (text(&t["name"]), text(&t["hash"]))).collect()
}

/// The output of a run's model.
fn says(run: &Path, prompt: &str) -> (String, String) {
    let run = run.to_str().unwrap();
    let logits = neuroshard(&["eval", run, "--logits", "5,1,9,2,0"]).ok().stdout;
    let text = ["chat", run, "--tokens", "9", "--seed", "3"];
    (logits, neuroshard(&[&text[..], &["--raw", prompt]].concat()).ok().stdout)
}

#[test]
fn export_and_import_round_trip_bitwise() {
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
        let ran = neuroshard(&["export", &text(&run), "--hf", &text(&hf), "--master-weights"]).ok();
        assert!(
            ran.stdout.contains("in 1 file") && ran.stdout.contains("step 5"),
            "{}",
            ran.stdout
        );
        let profile = if name == "tied" { "numerics.profile=grid" } else { sets[1] };
        let import = ["import", "--hf", &text(&hf), "--out", &text(&back), "--set", profile];
        let ran = neuroshard(&import).ok();
        assert!(ran.stdout.contains("the synthetic language's"), "{}", ran.stdout);
        assert_eq!(weights(&run), weights(&back), "{name}");
        // The learning rate suits fine-tuning this small model, whose embedding has its size.
        let config: toml::Table =
            fs::read_to_string(back.join("config.toml")).unwrap().parse().unwrap();
        assert!(config["optim"]["lr"].as_float().unwrap() > 0.001, "{config}");
        assert_eq!(config["optim"]["embedding_scale"].as_float(), Some(1.0), "{config}");
        assert_eq!(says(&run, ""), says(&back, ""), "{name}");
        neuroshard(&["verify", &text(&back)]).ok();
        // Export again: the same bytes, also with many files.
        let again = at(&format!("{name}-again"));
        let many = at(&format!("{name}-many"));
        neuroshard(&["export", &text(&back), "--hf", &text(&again), "--master-weights"]).ok();
        let bytes = |dir: &Path| fs::read(dir.join("model.safetensors")).unwrap();
        assert!(bytes(&hf) == bytes(&again), "{name}");
        let export = ["export", &text(&back), "--hf", &text(&many), "--max-file-bytes", "4000"];
        neuroshard(&[&export[..], &["--master-weights"]].concat()).ok();
        assert!(fs::read_dir(&many).unwrap().count() > 8);
        let back = at(&format!("{name}-second"));
        neuroshard(&["import", "--hf", &text(&many), "--out", &text(&back)]).ok();
        let config = fs::read_to_string(back.join("config.toml")).unwrap();
        assert!(config.contains("profile = \"grid\""), "{config}");
        assert_eq!(weights(&run), weights(&back), "{name}");
    }
}

#[test]
fn an_export_has_the_weights_that_inference_uses() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let sets = ["model.tied=false", "model.qkv_bias=true", "train.steps=3"];
    train(&dir.join("run"), &sets).ok();
    assert!(run_in(dir, &["export", "run", "--hf=hf"]).ok().stdout.contains("rounded to bf16"));
    run_in(dir, &["import", "--hf=hf", "--out=back"]).ok();
    // Nothing was rounded that inference reads in f32.
    assert_eq!(says(&dir.join("run"), ""), says(&dir.join("back"), ""));
    // The matrices have no further bits, so the import stores them in bf16, without moments.
    let shown = run_in(dir, &["status", "back/checkpoints/00000000", "--json"]).ok().stdout;
    let manifest: serde_json::Value = serde_json::from_str(&shown).unwrap();
    for tensor in manifest["tensors"].as_array().unwrap() {
        if tensor["group"] != "weights" {
            assert!(tensor["offset"].is_null(), "{tensor}");
        } else if tensor["shape"][1].is_number() && tensor["name"] != "embedding" {
            assert_eq!(tensor["dtype"], "bf16", "{tensor}");
        }
    }
}

#[test]
fn training_continues_from_an_imported_model() {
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
    fs::write(format!("{texts}/pages.txt"), pages.collect::<String>()).unwrap();
    neuroshard(&["prepare", &texts, "--out", &data, "--vocab-size", "300"]).ok();
    let of_data = format!("data.dir={data}");
    let sets = [&of_data, "model.vocab=310", "train.steps=30", "optim.lr=0.003"];
    train(Path::new(&run), &sets).ok();
    neuroshard(&["export", &run, "--hf", &hf]).ok();
    // The tokenizer is the dataset's, and its end-of-text token has the right name and ID.
    let read = |name: &str| fs::read_to_string(format!("{hf}/{name}")).unwrap();
    assert_eq!(
        read("tokenizer.json"),
        fs::read_to_string(format!("{data}/tokenizer.json")).unwrap()
    );
    assert!(read("tokenizer_config.json").contains(r#""eos_token": "<|endoftext|>""#));
    assert!(read("generation_config.json").contains(r#""eos_token_id": 0"#));

    let settings = [&of_data[..], "train.seq_len=16", "train.batch_sequences=4", "train.steps=8"];
    let mut sets: Vec<_> = settings.iter().flat_map(|s| ["--set", s]).collect();
    sets.push("--set=numerics.profile=grid");
    neuroshard(&[&["import", "--hf", &hf, "--out", &back][..], &sets].concat()).ok();
    assert_eq!(says(Path::new(&run), "page 7"), says(Path::new(&back), "page 7"));
    let eval = |run: &str| {
        let args = ["eval", run, "--json", "--sequences", "4"];
        let said: serde_json::Value = serde_json::from_str(&neuroshard(&args).ok().stdout).unwrap();
        said["loss"].as_f64().unwrap()
    };
    let before = eval(&run);
    assert_eq!(before, eval(&back));
    let resumed = format!("run.dir={back}");
    let ran = neuroshard(&["train", "--resume", "--set", &resumed]).ok();
    assert!(ran.stdout.contains("state hash"), "{}", ran.stdout);
    let steps = crate::process::losses(Path::new(&back));
    assert_eq!(steps.iter().map(|s| s.0).collect::<Vec<_>>(), (1..=8).collect::<Vec<_>>());
    // Training started with the imported weights. A new model would have a loss of ln 310 = 5.7.
    assert!(steps[0].1 < before + 0.5 && before < 5.4, "{steps:?}, {before}");

    // Data from another tokenizer is rejected, as are dimensions that differ from the model's.
    let other = at("other");
    let out = at("o");
    neuroshard(&["prepare", &texts, "--out", &other, "--vocab-size", "290"]).ok();
    let import = |set: &str| neuroshard(&["import", "--hf", &hf, "--out", &out, "--set", set]);
    import(&format!("data.dir={other}")).refused(1, &["another tokenizer", "--tokenizer", &hf]);
    import("model.width=3").refused(1, &["model.width=3", &hf]);
    assert!(!Path::new(&out).exists());
}

#[test]
fn a_bad_dir_leaves_nothing_behind() {
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().join(name).to_str().unwrap().to_owned();
    let run = at("run");
    let hf = at("hf");
    let out = at("out");
    train(Path::new(&run), &["train.steps=1"]).ok();
    neuroshard(&["export", &run, "--hf", &hf]).ok();
    let import = || neuroshard(&["import", "--hf", &hf, "--out", &out]);
    let x = at("x");
    // Damage that only reading the values can find: the last value is NaN.
    let path = format!("{hf}/model.safetensors");
    let good = fs::read(&path).unwrap();
    let mut bytes = good.clone();
    let end = bytes.len();
    bytes[end - 4..].copy_from_slice(&f32::NAN.to_le_bytes());
    fs::write(&path, &bytes).unwrap();
    import().refused(1, &["model.norm.weight: element 23 is NaN", &path]);
    fs::write(&path, &good[..end - 1]).unwrap();
    import().refused(1, &[&path, "get the file again"]);
    fs::write(&path, &good).unwrap();
    let tokenizer = format!("{hf}/tokenizer.json");
    fs::write(&tokenizer, "{}").unwrap();
    import().refused(1, &[&tokenizer, "--no-tokenizer"]);
    let mut left: Vec<_> =
        fs::read_dir(temp.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    left.sort();
    assert_eq!(left, ["hf", "run"]);
    neuroshard(&["import", "--hf", &hf, "--out", &out, "--no-tokenizer"]).ok();
    // Existing output is not changed. If a directory is not a run, the error names it.
    import().refused(1, &[&out, "exists"]);
    neuroshard(&["export", &run, "--hf", &hf]).refused(1, &[&hf, "exists"]);
    neuroshard(&["import", "--hf", &run, "--out", &x]).refused(1, &[&run, "no config.json"]);
    neuroshard(&["export", &hf, "--hf", &x]).refused(1, &[&hf]);
}

#[test]
fn symlinked_secret_is_not_exported_as_the_tokenizer() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    train(&dir.join("run"), &["train.steps=1"]).ok();
    run_in(dir, &["export", "run", "--hf", "hf"]).ok();
    fs::write(dir.join("secret"), "password").unwrap();
    fs::remove_file(dir.join("hf/tokenizer.json")).unwrap();
    std::os::unix::fs::symlink("../secret", dir.join("hf/tokenizer.json")).unwrap();
    run_in(dir, &["import", "--hf", "hf", "--out", "imported", "--no-tokenizer"]).ok();
    run_in(dir, &["export", "imported", "--hf", "exported"]).ok();
    assert!(!dir.join("exported/tokenizer.json").exists());
}
