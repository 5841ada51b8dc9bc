//! LoRA runs, and their way in and out. `tests/clients/peft_check.py` compares them with PEFT.

use std::fs;
use std::path::Path;

use neuroshard::job::Model;
use serde_json::{Value, json};

use crate::fine_tuning::pretrained;
use crate::process::{Ran, state_hash};
use crate::starts::run_in;

pub const TUNE: &str = "--from r --set model.lora_rank=4 --set data.dir=chats --set train.steps=6";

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
    run(
        dir,
        &format!("train --out half {TUNE} --set train.stop_after=4 --set train.receipt_every=10"),
    )
    .ok();
    fs::remove_dir_all(dir.join("r")).unwrap();
    run(dir, "train --out branch --from half").ok();
    run(dir, "train --resume half --set train.stop_after=0 --ranks 2").ok();
    for other in ["half", "branch"] {
        assert_eq!(state_hash(&dir.join(other)), state_hash(&dir.join("whole")), "{other}");
    }
    run(dir, "audit half").ok();
    let manifest = fs::read_to_string(dir.join("half/checkpoints/00000006/manifest.json")).unwrap();
    assert!(manifest.contains("blocks.0.q.lora_a") && !manifest.contains("blocks.0.qkv"));
}

#[test]
fn exports_and_imports_preserve_the_model() {
    let temp = pretrained(&["numerics.profile=f32"]);
    let dir = temp.path();
    run(dir, &format!("train --out tuned {TUNE}")).ok();
    for export in ["r --hf base", "tuned --hf merged", "tuned --adapter peft", "tuned --gguf g"] {
        run(dir, &format!("export {export}")).ok();
    }
    let want = logits(&dir.join("tuned"));
    assert_ne!(want, logits(&dir.join("r")));
    let check = |out: &str, source: &str| {
        run(dir, &format!("import --hf {source} --out {out} --set numerics.profile=f32")).ok();
        assert_eq!(logits(&dir.join(out)), want, "{out}");
    };
    check("whole", "merged");
    check("apart", "base --adapter peft");
    // Only the adapter has the chat template.
    run(dir, "chat apart a --system b --tokens 1").ok();
    assert!(
        run(dir, "import --hf merged --adapter peft --out twice")
            .ok()
            .stderr
            .contains("trained on other weights")
    );
    for file in ["adapter_config.json", "adapter_model.safetensors"] {
        fs::copy(dir.join("peft").join(file), dir.join("base").join(file)).unwrap();
    }
    check("beside", "base");
    run(dir, "export beside --hf again").ok();
    assert!(!dir.join("again/adapter_config.json").exists());

    let path = dir.join("base/adapter_config.json");
    let config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for (key, value, words) in [
        ("use_dora", json!(true), "use_dora"),
        ("use_rslora", json!(1), "use_rslora"),
        ("alpha_pattern", json!({"q_proj": 1}), "alpha_pattern"),
        ("init_lora_weights", json!("pissa"), "pissa"),
        ("target_modules", json!(["q_proj"]), "down_proj"),
        ("target_modules", json!(r".*\.[^u]\w*_proj"), "up_proj"),
        ("target_modules", json!([1]), "target_modules"),
        ("exclude_modules", json!(["v_proj"]), "v_proj"),
        ("layers_to_transform", json!(1), "layers.0"),
        ("r", json!(3), "q_proj.lora_A"),
        ("r", json!(u64::MAX), "lora_rank"),
    ] {
        let mut config = config.clone();
        config[key] = value;
        fs::write(&path, config.to_string()).unwrap();
        run(dir, "import --hf base --out never").refused(1, &[words]);
    }
}

#[test]
fn fine_tuning_an_import_uses_grid_unless_a_profile_was_set() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r --hf base").ok();
    let f32 = " --set numerics.profile=f32";
    let cases = [("", "", "grid"), (f32, "", "f32"), ("", f32, "f32")];
    for (case, (at_import, at_training, expected)) in cases.into_iter().enumerate() {
        run(dir, &format!("import --hf base --out i{case}{at_import}")).ok();
        let tune = TUNE.replace("--from r", &format!("--from i{case}"));
        run(dir, &format!("train --out t{case} {tune}{at_training}")).ok();
        let imported = if at_import.is_empty() { "grid" } else { "f32" };
        for (run, profile) in [("i", imported), ("t", expected)] {
            let config = fs::read_to_string(dir.join(format!("{run}{case}/config.toml"))).unwrap();
            assert!(config.contains(&format!("profile = \"{profile}\"")), "{run}{case}: {config}");
        }
    }
}

#[test]
fn an_import_with_heads_too_wide_for_grid_needs_f32() {
    let temp = pretrained(&["numerics.profile=f32", "model.head_dim=288"]);
    let dir = temp.path();
    run(dir, "export r --hf base").ok();
    run(dir, "import --hf base --out wide").refused(1, &["head_dim", "numerics.profile=f32"]);
    run(dir, "import --hf base --out wide --set numerics.profile=f32").ok();
    run(dir, &format!("train --out tuned {}", TUNE.replace("--from r", "--from wide"))).ok();
}

#[test]
fn lora_mistakes_name_their_remedy() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, &format!("train --out tuned {TUNE}")).ok();
    for (command, words) in [
        ("train --out x --set model.lora_rank=4", "--from MODEL"),
        ("train --out x --from r --set model.lora_alpha=4", "model.lora_rank"),
        (&format!("train --out x {TUNE} --set optim.kind=muon"), "adamw"),
        (&format!("train --out x {TUNE} --set model.layers=3"), "frozen"),
        ("train --out x --from tuned --set model.lora_rank=0 --set train.steps=9", "export --hf"),
        ("export r --adapter x", "no LoRA adapter"),
    ] {
        run(dir, command).refused(1, &[words]);
    }
    run(dir, "train --out other --from r --set train.steps=4").ok();
    let base = dir.join("tuned/lora-base");
    fs::remove_dir_all(&base).unwrap();
    run(dir, "eval tuned").refused(1, &["lora-base", "copy its checkpoint"]);
    fs::rename(dir.join("other/checkpoints/00000004"), &base).unwrap();
    run(dir, "eval tuned").refused(1, &["model.lora_base"]);
    fs::remove_dir_all(&base).unwrap();
    fs::rename(dir.join("r/checkpoints/00000002"), &base).unwrap();
    run(dir, "eval tuned").ok();
    let weights = base.join(neuroshard_train::checkpoint::TensorGroup::Weights.file());
    let mut bytes = fs::read(&weights).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(weights, bytes).unwrap();
    run(dir, "verify tuned").refused(1, &["is damaged", "copy its checkpoint"]);
}

#[test]
fn a_private_adapter_keeps_its_privacy_statement() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(
        dir,
        &format!("train --out tuned {TUNE} --set privacy.noise=1 --set train.batch_sequences=4"),
    )
    .ok();
    for command in [
        "export r --hf base",
        "export tuned --adapter peft",
        "import --hf base --adapter peft --out again",
    ] {
        run(dir, command).ok();
    }
    assert!(run(dir, "status again").ok().stdout.contains("epsilon"));
    run(dir, "import --hf base --adapter peft --out bare --no-tokenizer --set data.dir=chats").ok();
    assert!(run(dir, "status bare").ok().stdout.contains("epsilon"));
    run(dir, "export tuned --hf private").ok();
    run(dir, "import --hf private --adapter peft --out never").refused(1, &["privacy budget"]);
}
