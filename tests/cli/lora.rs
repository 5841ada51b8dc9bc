//! LoRA runs, and their way in and out. `tests/clients/peft_check.py` compares them with PEFT.

use std::fs;
use std::path::Path;

use neuroshard::job::{Model, ModelOptions, Profile};
use neuroshard_formats::checkpoint::TensorGroup;
use neuroshard_page::SampleLog;
use serde_json::{Value, json};

use crate::fine_tuning::pretrained;
use crate::process::{Ran, state_hash};
use crate::starts::run_in;
use crate::transcript::Transcript;

pub const TUNE: &str = "--from r --set model.lora_rank=4 --set data.dir=chats --set train.steps=6";
const PRIVATE: &str = "--set data.dir=secret --set privacy.noise=1 --set train.batch_sequences=4";

pub fn run(dir: &Path, command: &str) -> Ran {
    run_in(dir, &Vec::from_iter(command.split(' ')))
}

fn logits(run: &Path) -> Vec<f32> {
    Model::open(run).unwrap().logits(&[5, 6, 7]).unwrap()
}

#[test]
fn a_lora_run_resumes_and_is_audited_without_its_parent() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, &format!("train --out whole {TUNE}")).ok();
    run(dir, &format!("train --out half {TUNE} --set train.stop_after=4")).ok();
    fs::remove_dir_all(dir.join("r")).unwrap();
    run(dir, "train --out branch --from half").ok();
    run(dir, "train --resume half --set train.stop_after=0 --ranks 2").ok();
    for other in ["half", "branch"] {
        assert_eq!(state_hash(&dir.join(other)), state_hash(&dir.join("whole")), "{other}");
    }
    let [whole, half] = ["whole", "half"].map(|name| SampleLog::read(&dir.join(name)));
    assert_eq!([&whole[0].label, &whole[1].label], ["At the start", "After step 6"]);
    assert_eq!(whole, half);
    run(dir, "audit half").ok();
    let manifest = fs::read_to_string(dir.join("half/checkpoints/00000006/manifest.json")).unwrap();
    assert!(manifest.contains("blocks.0.q.lora_b") && !manifest.contains("blocks.0.qkv\""));
}

#[test]
fn exports_preserve_the_model() {
    let _transcript = Transcript::start();
    let temp = pretrained(&["numerics.profile=f32"]);
    let dir = temp.path();
    run(dir, &format!("train --out tuned {TUNE}")).ok();
    for export in ["r base", "tuned merged", "tuned peft --format adapter", "tuned g.gguf"] {
        run(dir, &format!("export {export}")).ok();
    }
    let want = logits(&dir.join("tuned"));
    let distance =
        |found: &[f32]| found.iter().zip(&want).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
    let rounding = 16.0 * f32::EPSILON * distance(&vec![0.0; want.len()]);
    assert!(distance(&logits(&dir.join("r"))) > 100.0 * rounding);
    let options = ModelOptions { profile: Some(Profile::F32), ..ModelOptions::default() };
    let check = |model: &Path| {
        let found = Model::open_with(model, &options).unwrap().logits(&[5, 6, 7]).unwrap();
        // Merging changes the order of the sums.
        println!("{model:?}: {:e} against {rounding:e}", distance(&found));
        assert!(found.iter().all(|it| it.is_finite()) && distance(&found) < rounding);
    };
    check(&dir.join("merged"));
    check(format!("{0}/base+{0}/peft", dir.display()).as_ref());
    // Only the adapter has the chat template.
    assert!(run(dir, "export base+peft both").ok().stderr.is_empty());
    assert!(fs::read_to_string(dir.join("both/tokenizer_config.json")).unwrap().contains("chat_t"));
    run(dir, "chat base+peft a --tokens 1").ok();
    run(dir, "eval merged+peft --logits 1").refused(1);
    // Its base model is a run, which PEFT cannot name.
    run(dir, "chat peft a").refused(1);
    for file in ["adapter_config.json", "adapter_model.safetensors"] {
        fs::copy(dir.join("peft").join(file), dir.join("base").join(file)).unwrap();
    }
    check(format!("{0}/base+{0}/base", dir.display()).as_ref());
    run(dir, "export base+base again").ok();
    assert!(!dir.join("again/adapter_config.json").exists());

    let path = dir.join("base/adapter_config.json");
    let config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let mut harmless = config.clone();
    harmless["fan_in_fan_out"] = true.into();
    harmless["trained_by"] = "me".into();
    harmless["init_lora_weights"] = "eva".into();
    harmless["eva_config"] = json!({"rho": 1.0});
    fs::write(&path, harmless.to_string()).unwrap();
    run(dir, "eval base+base --logits 1").warned();
    for (key, value) in [
        ("peft_type", json!("IA3")),
        ("use_dora", json!(true)),
        ("future_config", json!({"rank": 1})),
        ("use_rslora", json!(1)),
        ("alpha_pattern", json!({"q_proj": 1})),
        ("init_lora_weights", json!("pissa")),
        ("target_modules", json!(["q_proj"])),
        ("target_modules", json!(r".*\.[^u]\w*_proj")),
        ("target_modules", json!([1])),
        ("exclude_modules", json!(["v_proj"])),
        ("layers_to_transform", json!(1)),
        ("trainable_token_indices", json!([1, 1])),
        ("trainable_token_indices", json!([u32::MAX])),
        ("trainable_token_indices", json!({"norm": [1]})),
        ("modules_to_save", json!(["norm"])),
        ("r", json!(3)),
        ("r", json!(u64::MAX)),
    ] {
        let mut config = config.clone();
        config[key] = value;
        fs::write(&path, config.to_string()).unwrap();
        run(dir, "eval base+base --logits 1").refused(1);
    }
}

#[test]
fn a_merged_export_says_what_rounding_loses() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    for (run_name, lr) in [("gentle", 1e-6), ("strong", 1e-2)] {
        run(dir, &format!("train --out {run_name} {TUNE} --lr {lr}")).ok();
        run(dir, &format!("export {run_name} {run_name}-hf --dtype bf16")).warned();
    }
}

#[test]
fn an_adapter_trains_the_chat_tokens_that_its_base_model_never_saw() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let tokens = |name: &str, more: &str| {
        run(dir, &format!("train --out {name} {TUNE} {more}")).ok();
        Model::open(dir.join(name)).unwrap().dims().lora_tokens()
    };
    let chosen = tokens("usual", "--ranks 2").unwrap();
    let data = neuroshard_data::Config { dir: Some(dir.join("chats")), ..Default::default() };
    let end_of_turn = neuroshard_data::Dataset::open(&data).unwrap().stop_tokens()[0];
    assert!(chosen.len() < 6 && chosen.tokens().any(|token| token == end_of_turn as usize));
    // The template alone names them.
    crate::privacy::prepare_private_chats(dir);
    assert_eq!(tokens("private", PRIVATE), Some(chosen));
    assert_eq!(tokens("none", "--set model.lora_tokens=[]"), None);
    run(dir, "train --out further --from none --steps 2").warned();
}

#[test]
fn an_adapter_names_its_base_model_and_trains_further() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r base").ok();
    run(dir, "train chats --out first --from base --lora 4 --steps 2").ok();
    run(dir, "export first peft --format adapter").ok();
    assert_eq!(logits(&dir.join("peft")), logits(&dir.join("first")));
    run(dir, "train chats --out second --from peft --steps 2").ok();
    assert_eq!(logits(&dir.join("second/checkpoints/00000000")), logits(&dir.join("first")));
    run(dir, "export second again --format adapter").ok();
    assert_eq!(logits(&dir.join("again")), logits(&dir.join("second")));
    fs::remove_dir_all(dir.join("base")).unwrap();
    run(dir, "chat peft a").refused(1);
    run(dir, "audit second").ok();
}

#[test]
fn an_adapter_is_refused_on_another_base_model() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "train --out tuned --from r --lora 2 --steps 1").ok();
    run(dir, "export tuned peft --format adapter").ok();
    run(dir, "export r base").ok();
    run(dir, "export tuned other").ok();
    // Its weights are only rounded.
    run(dir, "eval base+peft --logits 1").ok();
    for command in [
        "chat other+peft a",
        "serve other+peft --address=127.0.0.1:0",
        "export other+peft never",
        "train text --from other+peft --out never",
        "federation create text --from other+peft --out g.toml --dir never",
    ] {
        run(dir, command).refused(1);
    }
    // A manifest does not vouch for weights that have replaced its own.
    fs::copy(dir.join("other/model.safetensors"), dir.join("base/model.safetensors")).unwrap();
    run(dir, "eval base+peft --logits 1").refused(1);
    fs::remove_file(dir.join("peft/base_model_hash.txt")).unwrap();
    run(dir, "eval base+peft --logits 1").ok();
    // Without a hash, only the tokenizer can tell.
    let path = dir.join("peft/tokenizer.json");
    let mut tokenizer: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let vocab = &mut tokenizer["model"]["vocab"];
    let [a, b] = ["a", "b"].map(|text| vocab[text].take());
    vocab["a"] = b;
    vocab["b"] = a;
    fs::write(&path, tokenizer.to_string()).unwrap();
    run(dir, "eval base+peft --logits 1").refused(1);
}

#[test]
fn fine_tuning_a_hugging_face_model_uses_grid_unless_a_profile_was_set() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r base").ok();
    assert_eq!(Model::open(dir.join("base")).unwrap().profile(), "grid");
    for (set, profile) in [("", "grid"), (" --set numerics.profile=f32", "f32")] {
        run(dir, &format!("train chats --out {profile} --from base --lora 4 --steps 2{set}")).ok();
        assert_eq!(Model::open(dir.join(profile)).unwrap().profile(), profile);
    }
}

#[test]
fn a_model_with_heads_too_wide_for_grid_computes_in_f32() {
    let _transcript = Transcript::start();
    let temp = pretrained(&["numerics.profile=f32", "model.head_dim=288"]);
    let dir = temp.path();
    run(dir, "export r wide").ok();
    assert_eq!(logits(&dir.join("wide")), logits(&dir.join("r")));
    run(dir, "eval wide --logits 1 --set numerics.profile=grid").refused(1);
    run(dir, "train chats --out tuned --from wide --lora 4 --steps 2").ok();
}

#[test]
fn lora_mistakes_name_their_remedy() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, &format!("train --out tuned {TUNE}")).ok();
    for command in [
        "train --out x --set model.lora_rank=4",
        "train --out x --from r --set model.lora_alpha=4",
        &format!("train --out x {TUNE} --set optim.kind=muon"),
        &format!("train --out x {TUNE} --set model.layers=3"),
        "train --out x --from tuned --set model.lora_rank=0 --set train.steps=9",
        "export r x --format adapter",
    ] {
        run(dir, command).refused(1);
    }
    run(dir, "train --out other --from r --set train.steps=4").ok();
    let base = dir.join("tuned/lora-base");
    fs::remove_dir_all(&base).unwrap();
    run(dir, "eval tuned").refused(1);
    fs::rename(dir.join("other/checkpoints/00000004"), &base).unwrap();
    run(dir, "eval tuned").refused(1);
    fs::remove_dir_all(&base).unwrap();
    fs::rename(dir.join("r/checkpoints/00000002"), &base).unwrap();
    run(dir, "eval tuned").ok();
    let weights = base.join(TensorGroup::Weights.file());
    let mut bytes = fs::read(&weights).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(weights, bytes).unwrap();
    run(dir, "verify tuned").refused(1);
}

#[test]
fn a_private_adapter_keeps_its_privacy_statement() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    crate::privacy::prepare_private_chats(dir);
    run(dir, &format!("train --out tuned {TUNE} {PRIVATE}")).ok();
    run(dir, "export r base --dtype master").ok();
    run(dir, "export tuned peft --format adapter").ok();
    let check = |out: &str| {
        run(dir, &format!("export base+peft {out}")).ok();
        assert!(
            fs::read_to_string(dir.join(out).join("provenance.json")).unwrap().contains("epsilon")
        );
        run(dir, "train chats --out never --from base+peft").refused(1);
    };
    check("again");
    for model in ["base", "peft"] {
        fs::remove_file(dir.join(model).join("tokenizer.json")).unwrap();
    }
    check("bare");
    run(dir, "export tuned private").ok();
    run(dir, "export private+peft never").refused(1);
}

#[test]
fn a_tiny_fine_tuning_says_what_it_does_and_warns() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r base").ok();
    crate::chat_data::write_records(&dir.join("few.jsonl"), 18, crate::chat_data::messages);
    run(dir, "train few.jsonl --out tiny --from base --lora 4 --seq-len 256").shown();
    run(dir, "train chats --out given --from base --lora 4 --steps 2").warned();
}
