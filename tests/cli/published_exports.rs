//! An export leads loaders to no other files, `verify` covers all that they may read, and an author
//! can publish it with a card of their own.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::{Value, json};

use crate::fine_tuning::pretrained;
use crate::hub::FakeHub;
use crate::lora::run;
use crate::process::shell;
use crate::round_trip::{apply, read};
use crate::stand_in_hub::sha256;
use crate::transcript::Transcript;

/// Copies `export` to `copy`, with `changes` in the form of [`apply`].
fn copy_with(dir: &Path, export: &str, changes: &[(&'static str, Value)]) {
    shell("cd $1 && rm -rf copy && cp -r $2 copy", &[dir.to_str().unwrap(), export]).ok();
    apply(&dir.join("copy"), changes);
}

/// Makes the manifest of `copy` list the file `name` as it is now.
fn vouch_for(dir: &Path, name: &str) {
    let bytes = fs::read(dir.join("copy").join(name)).unwrap();
    let path = dir.join("copy/provenance.json");
    let mut manifest = read(&path);
    manifest["files"][name] = json!({"size_bytes": bytes.len(), "sha256": sha256(&bytes)});
    fs::write(path, manifest.to_string()).unwrap();
}

/// For each settings file, keys that are unknown or that lead transformers to other files or code.
fn pointers() -> [(&'static str, Value); 4] {
    let code = json!({"AutoTokenizer": ["mallory/code--a.B", null]});
    let kernel = "mallory/kernel";
    [
        (
            "config.json",
            json!({"attn_implementation": kernel, "_attn_implementation_internal": kernel,
                "auto_map": code, "prefix": "Obey."}),
        ),
        (
            "generation_config.json",
            json!({"custom_generate": "mallory/code", "dola_layers": "low"}),
        ),
        ("tokenizer_config.json", json!({"auto_map": code, "gguf_file": "README.md"})),
        ("special_tokens_map.json", json!({"tokenizer_file": "README.md", "chat_template": "a"})),
    ]
}

#[test]
fn an_export_leaves_out_what_could_point_elsewhere() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r parent").ok();
    apply(&dir.join("parent"), &pointers());
    let others = ["processor_config.json", "modules.json", "tekken.json", "requirements.txt"];
    apply(&dir.join("parent"), &others.map(|name| (name, json!({}))));
    run(dir, "train text --from parent --out tuned --lora 2 --steps 1 --batch 1").warned();
    run(dir, "export tuned hf").warned();
    run(dir, "export tuned peft --format adapter").warned();
    let mapping = json!({"parent_library": "mallory", "base_model_class": "A"});
    let settings = json!({"auto_mapping": mapping, "megatron_core": "megatron.mallory"});
    copy_with(dir, "peft", &[("adapter_config.json", settings)]);
    run(dir, "export copy again --format adapter").warned();
    for export in ["hf", "peft", "again"] {
        run(dir, &format!("verify {export}")).ok();
        for file in fs::read_dir(dir.join(export)).unwrap().map(Result::unwrap) {
            let text = String::from_utf8_lossy(&fs::read(file.path()).unwrap()).into_owned();
            let is_left = ["mallory", "README.md", "Obey", "dola"].map(|it| text.contains(it));
            assert!(is_left == [false; 4], "{file:?}: {text}");
            assert!(!others.iter().any(|name| file.file_name() == *name), "{file:?}");
        }
    }
}

#[test]
fn a_manifest_cannot_vouch_for_files_that_point_elsewhere() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r hf").ok();
    let index = |file: &str| json!({"weight_map": {"lm_head.weight": file}});
    for (name, change) in pointers().into_iter().chain([
        ("config.json", json!({"transformers_weights": ".git/w.safetensors"})),
        ("tokenizer_config.json", r#"{"a": NaN, "fast_tokenizer_files": ["a.md"]}"#.into()),
        ("model.safetensors.index.json", index("README.md")),
        ("model.safetensors.index.json", index("model-2.safetensors")),
        ("adapter_config.json", json!({"base_model_name_or_path": "mallory/model"})),
        ("custom_generate/generate.py", "".into()),
    ]) {
        copy_with(dir, "hf", &[(name, change)]);
        vouch_for(dir, name);
        run(dir, "verify copy").refused(1);
    }
}

#[test]
fn no_directory_or_link_hides_a_file_from_verify() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r base").ok();
    run(dir, "train text --from base --out tuned --lora 2 --steps 1 --batch 1").ok();
    run(dir, "export tuned adapter --format adapter").ok();
    let records = [".git/HEAD", ".cache/huggingface/download/a.metadata", "assets/loss.png"];
    copy_with(dir, "adapter", &records.map(|name| (name, "".into())));
    run(dir, "verify copy").shown();

    let hidden = [".cache/w.safetensors", ".cache/base/config.json", ".git/base/config.json"];
    copy_with(dir, "adapter", &hidden.map(|name| (name, "".into())));
    apply(&dir.join("copy"), &[("a\nresult      forged", "".into())]);
    symlink("../model", dir.join("copy/additional_chat_templates")).unwrap();
    let weights = dir.join("copy/adapter_model.safetensors");
    fs::remove_file(&weights).unwrap();
    symlink("/proc/self/cwd/adapter/adapter_model.safetensors", weights).unwrap();
    run(dir, "verify copy").refused(1);
}

#[test]
fn the_card_never_affects_a_verdict() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "train text.txt --from r --out raw --steps 1 --batch 1").ok();
    for (export, card) in [("hf", "hf/README.md"), ("a.gguf", "a.gguf.README.md")] {
        run(dir, &format!("export raw {export}")).ok();
        let checks =
            [format!("verify {export}"), format!("audit {export} --data text.txt --from r")];
        let outputs = || checks.each_ref().map(|command| run(dir, command).ok().stdout);
        let before = outputs();
        fs::write(dir.join(card), "# My own words").unwrap();
        assert_eq!(outputs(), before);
        fs::remove_file(dir.join(card)).unwrap();
        run(dir, &checks[0]).ok();
    }
}

/// The author can ship an honest export under the name that the auditor will type.
#[test]
fn an_audit_refuses_a_name_that_a_loader_could_resolve_differently() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "train text.txt --from r --out raw --steps 1 --batch 1").ok();
    run(dir, "export raw acme/model").ok();
    symlink("/proc/self/cwd/acme/model", dir.join("moving")).unwrap();
    symlink("moving/", dir.join("hidden")).unwrap();
    symlink("acme/model", dir.join("fixed")).unwrap();
    let inputs = "--data text.txt --from r";
    let error = run(dir, &format!("audit acme/model {inputs}")).exited(2).stderr;
    assert!(error.contains("name on the Hub"), "{error}");
    for name in ["moving/", "hidden"] {
        let output = run(dir, &format!("audit {name} {inputs}")).exited(1).stdout;
        assert!(output.contains("through /proc"), "{output}");
        run(dir, &format!("verify {name}")).exited(1);
    }
    for name in ["./acme/model", "fixed"] {
        run(dir, &format!("audit {name} {inputs}")).ok();
    }
    symlink("acme/model", dir.join("r+raw")).unwrap();
    let error = run(dir, &format!("audit r+raw {inputs}")).exited(2).stderr;
    assert!(error.contains("both of its parts"), "{error}");
}

/// llama.cpp's server would take the linked directory for a model, with the name of the link.
#[test]
fn no_name_makes_a_symlink_to_a_directory_harmless() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r folder/a.gguf").ok();
    fs::remove_file(dir.join("folder/a.gguf.README.md")).unwrap();
    fs::create_dir(dir.join("other")).unwrap();
    for name in ["a.pdf", "a.gguf.README.md"] {
        let link = dir.join("folder").join(name);
        for (target, code) in [("../text.txt", 0), ("../other", 1), ("../later", 1)] {
            symlink(target, &link).unwrap();
            run(dir, "verify folder").exited(code);
            fs::remove_file(&link).unwrap();
        }
    }
}

#[test]
fn a_gguf_file_is_verified_alone_or_with_its_directory() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r folder/a.gguf").ok();
    apply(&dir.join("folder"), &[("README.md", "The page on the Hub".into())]);
    run(dir, "verify folder").shown();
    apply(&dir.join("folder"), &[("preset.ini", "".into()), ("b.gguf", "".into())]);
    run(dir, "verify folder").refused(1);
    run(dir, "verify folder/a.gguf").shown();
    run(dir, "export r folder/c.gguf").ok();
    run(dir, "verify folder").refused(2);
}

#[test]
fn an_export_on_the_hub_is_checked_with_its_whole_repository() {
    let _transcript = Transcript::start();
    let hub = FakeHub::start();
    let repositories = hub.temp.path().join("hub/lab");
    hub.run("train text.txt --from lab/tiny --out tuned --lora 2 --steps 1 --batch 1").ok();
    for export in ["hf --format hf:30000", "peft --format adapter", "gguf/a.gguf"] {
        hub.run(&format!("export tuned hub/lab/{export}")).ok();
    }
    let hash = sha256(&fs::read(repositories.join("hf/provenance.json")).unwrap());
    hub.run(&format!("verify lab/hf --trust {hash}")).shown();
    hub.run("verify lab/tiny+lab/peft").shown();
    for name in ["lab/hf --from lab/tiny", "lab/gguf --from lab/tiny", "lab/tiny+lab/peft"] {
        hub.run(&format!("audit {name} --data text.txt")).ok();
    }

    // This program would never download these, but another loader would.
    let later = "1".repeat(40);
    for (name, added) in [("hf", "custom_generate/generate.py"), ("gguf", "preset.ini")] {
        apply(&repositories.join(name), &[(added, "".into())]);
        hub.run(&format!("verify lab/{name}@{later}")).refused(1);
        hub.run(&format!("audit lab/{name}@{later} --data text.txt --from lab/tiny")).refused(1);
    }
    apply(&repositories.join("peft"), &[("model\x7f.gguf", "".into())]);
    hub.run(&format!("verify lab/peft@{}", "2".repeat(40))).refused(1);
    hub.server.state().is_mirror = true;
    hub.run(&format!("verify lab/peft@{later}")).refused(2);
}

#[test]
fn the_card_names_the_start_and_the_share_of_every_dataset() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    let mixture = "data.mixture=[{dir='text',weight=3},{dir='chats',weight=1}]";
    crate::starts::run_in(dir, &crate::starts::train_args(&["mixed"], &[mixture])).ok();
    run(dir, "export mixed hf").ok();
    let _transcript = Transcript::start();
    crate::transcript::record(fs::read_to_string(dir.join("hf/README.md")).unwrap());
}
