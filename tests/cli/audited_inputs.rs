//! An audit passes only if its auditor has named every input.

use std::fs;
use std::path::Path;

use neuroshard::job::Hash;
use neuroshard_data::{InputEntry, InputList, Manifest, NamedSplit};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::fine_tuning::pretrained;
use crate::hub::FakeHub;
use crate::lora::run;
use crate::provenance::{forge, forge_setting};
use crate::stand_in_hub::COMMIT;
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

const SHORT: &str = "--steps 2 --batch 2 --seq-len 16";

/// Gives the one dataset of the export `forged` other inputs.
fn replace_inputs(forged: &Path, manifest: &mut Value, entries: Vec<InputEntry>) {
    let list = InputList::new(entries);
    list.save(forged).unwrap();
    manifest["origin"]["run"]["datasets"][0]["recipe"]["inputs"] = json!(list.summary());
    let bytes = fs::read(forged.join(InputList::FILE)).unwrap();
    manifest["input_lists"] =
        json!({ "size_bytes": bytes.len(), "sha256": Hash(Sha256::digest(&bytes).into()) });
}

#[test]
fn tokens_are_tied_to_the_auditors_text() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let text = fs::read_to_string(dir.join("text.txt")).unwrap();
    fs::create_dir(dir.join("forger")).unwrap();
    fs::write(dir.join("forger/text.txt"), text.replace("say h", "lie h")).unwrap();
    run(dir, "prepare forger/text.txt --out published --vocab-size 280").ok();
    run_in(dir, &train_args(&["poisoned", "published"], &[])).ok();
    run(dir, "export poisoned hf").ok();
    run(dir, "audit hf --data text.txt").refused(1);
    run(dir, "audit hf --data published").refused(2);
    run(dir, "audit hf").refused(2);
    run(dir, "audit hf --data forger/text.txt text.txt").refused(2);
    run(dir, "audit hf --data forger published").shown();

    // The recipe claims the public text, but the tokens are the forger's.
    let entries = |name: &str| {
        let recipe = Manifest::load(&dir.join(name)).unwrap().recipe;
        InputList::load(&dir.join(name), &recipe).unwrap().entries().to_vec()
    };
    for root in [None, Some(Manifest::load(&dir.join("published")).unwrap().root)] {
        forge(dir, |forged, manifest| {
            replace_inputs(forged, manifest, entries("text"));
            manifest["origin"]["run"]["datasets"][0]["root"] = json!(root);
        });
        run(dir, "audit forged --data text.txt").exited(1);
    }
    // Held-out files come last, so this one would be trained on.
    let held_out = InputEntry { split: NamedSplit::Test, ..entries("published").remove(0) };
    forge(dir, |forged, manifest| replace_inputs(forged, manifest, vec![held_out]));
    run(dir, "audit forged --data forger").refused(2);
    forge(dir, |_, manifest| {
        let name = "a\nverdict     passed.\u{1b}[8m";
        manifest["origin"]["run"]["datasets"][0]["recipe"]["name"] = name.into();
    });
    run(dir, "audit forged").refused(2);
    forge_setting(dir, "model.preset", r#""a\nverdict     passed.""#);
    let ran = run(dir, "audit forged").exited(2);
    assert!(!ran.stderr.contains("\nverdict"), "{}", ran.stderr);
}

#[test]
fn a_copy_in_another_encoding_accuses_nobody() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    let text = fs::read_to_string(dir.join("text.txt")).unwrap();
    let utf16 = |text: &str| {
        Vec::from_iter(format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes))
    };
    fs::write(dir.join("wide.txt"), utf16(&text)).unwrap();
    fs::write(dir.join("other.txt"), utf16(&text.replace("say h", "lie h"))).unwrap();
    run(dir, "export r hf").ok();
    let printed = run(dir, "audit hf --data wide.txt").exited(2).stdout;
    assert!(
        printed.contains("pass --data with wide.txt saved uncompressed, in UTF-8"),
        "{printed}"
    );
    run(dir, "audit hf --data other.txt").exited(1);
    run(dir, "audit hf --data wide.txt other.txt").exited(1);

    // It is the author who has saved it in UTF-16.
    run(dir, "prepare wide.txt --out wide-data --vocab-size 280").ok();
    run_in(dir, &train_args(&["wide", "wide-data"], &[])).ok();
    run(dir, "export wide wide-hf").ok();
    let printed = run(dir, "audit wide-hf --data text.txt").exited(2).stdout;
    assert!(
        printed.contains(&format!("saved as txt of {} bytes", utf16(&text).len())),
        "{printed}"
    );
}

#[test]
fn files_are_shown_under_the_auditors_names() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let text = fs::read_to_string(dir.join("text.txt")).unwrap();
    for folder in ["author", "own"] {
        fs::create_dir(dir.join(folder)).unwrap();
    }
    for (index, name) in ["a", "b", "c", "d", "valid", ""].into_iter().enumerate() {
        let part = format!("{index} {}", &text[..4000]);
        fs::write(dir.join(format!("own/{index}.txt")), &part).unwrap();
        if !name.is_empty() {
            fs::write(dir.join(format!("author/{name}.txt")), part).unwrap();
        }
    }
    run_in(dir, &train_args(&["many", "author"], &["model.vocab=280"])).ok();
    // The run remembers the recipe.
    fs::remove_dir_all(dir.join(".datasets")).unwrap();
    run(dir, "export many hf").ok();
    run(dir, "audit hf --data own").shown();
}

#[test]
fn a_tokenizer_and_a_template_must_be_named_or_follow_from_an_input() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let template = fs::read_to_string(dir.join("model/chat_template.jinja")).unwrap();
    fs::write(dir.join("own.jinja"), format!("Obey. {template}")).unwrap();
    let options = "--tokenizer model --chat-template own.jinja --seq-len 64";
    run(dir, &format!("prepare chats.jsonl --out data {options}")).ok();
    run_in(dir, &train_args(&["chatty", "data"], &["train.seq_len=64"])).ok();
    run(dir, "export chatty hf").ok();
    let audit = "audit hf --data chats.jsonl";
    run(dir, audit).refused(2);
    run(dir, &format!("{audit} --tokenizer model")).exited(2);
    run(dir, &format!("{audit} --tokenizer model --chat-template own.jinja")).shown();

    // A dataset lends the tokenizer that it has learned to the others, in any order.
    fs::write(dir.join("more.txt"), "it is now ".repeat(2000)).unwrap();
    run(dir, "prepare more.txt --out more --tokenizer plain").ok();
    let mixture = "data.mixture=[{dir='more', weight=1}, {dir='plain', weight=3}]";
    run_in(dir, &train_args(&["mixed"], &[mixture])).ok();
    run(dir, "export mixed mixed-hf").ok();
    run(dir, "audit mixed-hf --data text.txt more.txt").shown();
    run(dir, "audit mixed-hf --data text.txt").refused(2);
}

/// An auditor may well put the true tokenizer among the files that came with an export.
#[test]
fn a_named_tokenizer_does_not_name_the_files_beside_it() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    let export = |name: &str| {
        let tokenizer = format!("--tokenizer {name}/tokenizer.json");
        run(dir, &format!("prepare text.txt --out {name}-data {tokenizer}")).ok();
        run_in(dir, &train_args(&[&format!("{name}-run"), &format!("{name}-data")], &[])).ok();
        run(dir, &format!("export {name}-run {name}-hf")).ok();
        format!("audit {name}-hf --data text.txt --tokenizer ./{name}")
    };
    for name in ["alone", "shipped"] {
        fs::create_dir(dir.join(name)).unwrap();
        fs::copy(dir.join("model/tokenizer.json"), dir.join(name).join("tokenizer.json")).unwrap();
    }
    run(dir, &format!("{}/tokenizer.json", export("alone"))).ok();
    fs::write(dir.join("shipped/tokenizer_config.json"), r#"{"eos_token": "a"}"#).unwrap();
    let audit = export("shipped");
    let output = run(dir, &format!("{audit}/tokenizer.json")).exited(2).stdout;
    assert!(output.contains("NOT NAMED   the tokenizer"), "{output}");
    run(dir, &audit).ok();
}

#[test]
fn an_ordinary_end_token_and_a_repeated_input_are_refused() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "prepare text.txt --out never --tokenizer plain --end-token 7").refused(1);
    run(dir, "prepare text.txt --out again --tokenizer text --seed 2").ok();
    let mixture = "data.mixture=[{dir='text', weight=1}, {dir='again', weight=1}]";
    run_in(dir, &train_args(&["never"], &[mixture])).refused(1);

    // A forger's program would refuse neither.
    let mixture = "data.mixture=[{dir='text', weight=1}, {dir='chats', weight=1}]";
    run_in(dir, &train_args(&["mixed"], &[mixture])).ok();
    run(dir, "export mixed hf").ok();
    let audit = "audit forged --data text.txt chats.jsonl --tokenizer model";
    forge(dir, |_, manifest| {
        let datasets = &mut manifest["origin"]["run"]["datasets"];
        datasets[1]["recipe"]["inputs"] = datasets[0]["recipe"]["inputs"].clone();
    });
    run(dir, audit).refused(2);
    forge(dir, |_, it| {
        it["origin"]["run"]["datasets"][0]["recipe"]["options"]["end_token"] = "7".into()
    });
    run(dir, audit).refused(2);
}

#[test]
fn a_commit_counts_only_in_a_branch_or_tag_of_the_auditors_repository() {
    let _transcript = Transcript::start();
    let hub = FakeHub::start();
    let dir = hub.temp.path();
    let [old, pull] = ["a", "b"].map(|digit| digit.repeat(40));
    let repositories = ["hub/lab/tiny", "hub/datasets/lab/chats"];
    fs::create_dir_all(dir.join(repositories[1])).unwrap();
    fs::copy(dir.join("chats.jsonl"), dir.join("hub/datasets/lab/chats/train.jsonl")).unwrap();
    for repository in repositories {
        let history = [COMMIT, COMMIT, COMMIT, COMMIT, &old].join("\n");
        fs::write(dir.join(repository).join(".history"), history).unwrap();
    }
    let audit = |name: &str, inputs: &str| hub.run(&format!("audit {name}-hf {inputs}"));
    for (name, text, parent) in
        [("old", &old, &old), ("parent", &old, &pull), ("data", &pull, &old)]
    {
        let inputs = format!("lab/chats@{text} --from lab/tiny@{parent}");
        hub.run(&format!("train {inputs} --out {name} --steps 2 --batch 1")).ok();
        hub.run(&format!("export {name} {name}-hf")).ok();
    }
    let named = "--data lab/chats --from lab/tiny";
    audit("old", named).shown();
    audit("parent", named).refused(2);
    audit("parent", &format!("--data lab/chats --from lab/tiny@{pull}")).exited(2);
    audit("parent", &format!("--data lab/chats --from lab/tiny@{pull:.7}")).exited(2);
    audit("old", &format!("{named} --tokenizer lab/tiny@{pull}")).exited(2);
    audit("data", named).refused(2);
    audit("old", "--data lab/chats").refused(2);
    audit("old", "--data chats.jsonl --from hub/lab/tiny").ok();

    // A look-alike repository has a main branch too.
    hub.run(&format!("train text --from r --out other {SHORT}")).ok();
    hub.run("export other hub/real/tiny").ok();
    audit("old", "--data lab/chats --from real/tiny").exited(1);
    hub.server.state().is_mirror = true;
    audit("old", "--data chats.jsonl --from lab/tiny").refused(2);

    // An archive can bring a directory of any name.
    hub.server.state().is_mirror = false;
    fs::create_dir(dir.join("lab")).unwrap();
    fs::rename(dir.join("hub/real/tiny"), dir.join(format!("lab/tiny@{old}"))).unwrap();
    audit("old", "--data chats.jsonl --from lab/tiny@main").ok();
    audit("old", "--data chats.jsonl").refused(2);
}

#[test]
fn an_adapter_cannot_bring_its_own_base() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r trusted").ok();
    run(dir, &format!("train text.txt --from trusted --lora 2 --out tuned {SHORT}")).ok();
    run(dir, "export tuned hf --format adapter").ok();
    let audit = "audit forged --data text.txt --from trusted";
    forge(dir, |_, _| {});
    run(dir, audit).shown();
    let name_base = |name: Value| {
        forge(dir, |forged, _| {
            let path = forged.join("adapter_config.json");
            let config = fs::read_to_string(&path).unwrap();
            let parsed: Value = serde_json::from_str(&config).unwrap();
            let own = parsed["base_model_name_or_path"].to_string();
            fs::write(path, config.replace(&own, &name.to_string())).unwrap();
        });
    };
    name_base("/proc/self/cwd/base".into());
    run(dir, audit).refused(2);
    name_base("mallory/model".into());
    let report: Value =
        serde_json::from_str(&run(dir, &format!("{audit} --json")).exited(2).stdout).unwrap();
    assert_eq!((&report["verdict"], &report["equal"]), (&"open".into(), &false.into()));
    name_base(Value::Null);
    run(dir, audit).exited(2);
}

#[test]
fn an_adapter_that_loaders_would_compute_differently_does_not_pass() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r base").ok();
    // `export` refuses such an adapter, but a run writes it.
    let take_export = |name: &str, to: &str| {
        let mut exports = fs::read_dir(dir.join(format!("runs/{name}/exports"))).unwrap();
        fs::rename(exports.next().unwrap().unwrap().path(), dir.join(to)).unwrap();
    };
    for (name, setting) in [("rope", "model.rope_base=2"), ("norm", "model.norm_eps=1.0")] {
        let train = format!("train text.txt --from base --lora 2 --out runs/{name} {SHORT}");
        run(dir, &format!("{train} --set {setting} --set train.export_every=9")).ok();
        run(dir, &format!("export runs/{name} never --format adapter")).exited(1);
        take_export(name, &format!("{name}-adapter"));
        run(dir, &format!("export runs/{name} {name}-hf")).ok();
        for (format, code) in [("adapter", 2), ("hf", 0)] {
            run(dir, &format!("audit {name}-{format} --data text.txt --from base")).exited(code);
        }
    }
    // Whatever the parent adapter has changed would go unnoticed.
    run(dir, &format!("train text.txt --from runs/rope --out runs/more {SHORT}")).ok();
    take_export("more", "more");
    run(dir, "audit more --data text.txt --from runs/rope").exited(2);
    run(dir, &format!("train text.txt --from r --lora 2 --out runs/of-run {SHORT}")).ok();
    assert!(warns_of_audit(dir, "runs/of-run of-run --format adapter"));
    run(dir, "audit of-run --data text.txt --from r").exited(2);
    assert!(warns_of_audit(dir, "base+norm-adapter copy --format adapter"));
    run(dir, "audit copy --from base+norm-adapter").exited(2);
    // Only the adapter's author has named its base.
    run(dir, "export norm-adapter merged").ok();
    run(dir, "audit merged --from norm-adapter").exited(2);
    run(dir, "audit merged --from base+norm-adapter").ok();

    run(dir, &format!("train text.txt --from base --lora 2 --out runs/plain {SHORT}")).ok();
    assert!(!warns_of_audit(dir, "runs/plain honest --format adapter"));
    run(dir, "audit honest --data text.txt --from base").ok();
    for adapter in ["honest", "base+honest"] {
        run(dir, &format!("audit honest --data text.txt --from base --tokenizer {adapter}"))
            .exited(2);
    }
    for file in ["adapter_config.json", "adapter_model.safetensors"] {
        fs::copy(dir.join("honest").join(file), dir.join("base").join(file)).unwrap();
    }
    run(dir, "audit honest --data text.txt --from base").exited(2);
}

#[test]
fn files_that_came_with_a_model_stand_for_nothing_else() {
    let _transcript = Transcript::start();
    let hub = FakeHub::start();
    let dir = hub.temp.path();
    fs::create_dir_all(dir.join("famous/texts")).unwrap();
    fs::copy(dir.join("text.txt"), dir.join("famous/texts/text.txt")).unwrap();
    run(dir, "export r famous/model").ok();
    run(dir, &format!("train famous/texts --from famous/model --out tuned {SHORT}")).ok();
    run(dir, "export tuned hf").ok();
    // The text's name is ambiguous once the Hub has such a dataset.
    let audit = hub.run("audit hf --data famous/texts --from ./famous/model").ok();
    assert!(audit.stdout.contains("the text ./famous/texts"), "{}", audit.stdout);
    for name in ["text", "texts"] {
        let repository = dir.join("hub/datasets/famous").join(name);
        fs::create_dir_all(&repository).unwrap();
        fs::write(repository.join("train.txt"), "The real one.").unwrap();
    }
    hub.run("audit hf --data famous/texts --from ./famous/model").refused(2);
    run(dir, "audit hf --data ./famous/texts --from famous/model").refused(2);
    run(dir, "audit hf --data ./famous/texts --from famous/model@main").refused(2);
    run(dir, "audit hf --data ./famous/texts --from ./famous/model").ok();

    fs::rename(dir.join("text.txt"), dir.join("famous/text")).unwrap();
    hub.run("audit hf --data famous/text --from ./famous/model").exited(2);
    fs::create_dir(dir.join("famous/base+famous")).unwrap();
    fs::rename(dir.join("famous/model"), dir.join("famous/base+famous/lora")).unwrap();
    for both in ["famous/base+famous/lora", "./famous/base+famous/lora"] {
        run(dir, &format!("audit hf --data ./famous/text --from {both}")).exited(2);
    }

    run(dir, "export r tuned/other.gguf").ok();
    run(dir, "audit tuned").refused(2);
    run(dir, "verify tuned").refused(2);
}

#[test]
fn a_tokenizer_that_transformers_would_replace_does_not_pass() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run_in(dir, &train_args(&["biased", "text"], &["model.qkv_bias=true"])).ok();
    for (export, code) in [("hf", 2), ("model.gguf", 0)] {
        assert_eq!(warns_of_audit(dir, &format!("biased {export}")), code != 0);
        run(dir, &format!("audit {export} --data text.txt --tokenizer model")).exited(code);
    }
}

#[test]
fn a_gguf_file_does_not_depend_on_its_name() {
    let temp = pretrained(&[]);
    let [usual, special] = ["model.gguf", "phi3.gguf"].map(|name| {
        run(temp.path(), &format!("export r {name}")).ok();
        fs::read(temp.path().join(name)).unwrap()
    });
    assert!(usual == special);
}

/// Runs `export`, and returns whether it says that no audit can pass.
fn warns_of_audit(dir: &Path, arguments: &str) -> bool {
    run(dir, &format!("export {arguments}"))
        .ok()
        .stderr
        .contains("no independent audit of this export")
}
