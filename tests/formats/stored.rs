//! Stored files keep their identity and their meaning. `tests/stored/check.sh` opens all that each
//! release has stored. These tests change or remove parts of that.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use neuroshard::config::RunConfig;
use neuroshard_base::crypto::Hash;
use neuroshard_data::{InputList, Manifest, Preparation, Recipe};
use neuroshard_node::NodeStatus;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use walkdir::WalkDir;

const FIRST: &str = "fa846d0b";
const SECOND: &str = "831b7421";
const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests");

/// A copy of what a release has stored.
struct Store(TempDir);

impl Store {
    fn unpack(release: &str) -> Self {
        Self::unpack_file(&format!("stored/{release}/files.tar.xz"))
    }

    fn unpack_file(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        tar.arg("-xJf").arg(format!("{TESTS}/{name}"));
        assert!(tar.arg("--no-same-owner").current_dir(dir.path()).status().unwrap().success());
        Self(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs the program, which must exit with `code`, and returns all that it has printed.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_neuroshard"));
        command.args(line.split(' ')).current_dir(self.0.path()).env("HF_HUB_OFFLINE", "1");
        command.env("XDG_CACHE_HOME", self.path("cache"));
        let output = command.output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}\n{printed}");
        printed
    }

    /// The claims of an audit that exits with `code`, each as `WHAT: RESULT`.
    #[track_caller]
    fn audit(&self, arguments: &str, code: i32) -> String {
        let printed = self.run(&format!("audit {arguments} --json"), code);
        let mut values = serde_json::Deserializer::from_str(&printed).into_iter::<Value>();
        let report = values.next().unwrap().unwrap();
        let claims = report["claims"].as_array().unwrap().iter();
        claims.map(|it| format!("{}: {}\n", it["what"].as_str().unwrap(), it["result"])).collect()
    }

    fn json(&self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.path(name)).unwrap()).unwrap()
    }

    fn edit_json(&self, name: &str, edit: impl FnOnce(&mut Value)) {
        let mut json = self.json(name);
        edit(&mut json);
        fs::write(self.path(name), json.to_string()).unwrap();
    }
}

/// If this fails because of a new default, derive it in `config/defaults/` instead. For a new key,
/// add the value with which the program behaves as it did before.
#[test]
fn an_absent_setting_keeps_its_value() {
    const ABSENT: &str = r#"
        run = { dir = "runs/default", seed = 1 }
        model = {}
        data = {}
        numerics.profile = "grid"
        device = { kind = "auto", level = "auto", threads = 0 }
        privacy = {}
        metrics.tensorboard = false
        [parallel]
        shards = 0
        stages = 1
        zero = 1
        memory_gib = []
        compare_every = 100
        oversubscribe = false
        bind = true
        device_link = "auto"
        [train]
        steps = 300
        stop_after = 0
        seq_len = 256
        batch_sequences = 16
        micro_batch_sequences = 0
        eval_every = 50
        eval_sequences = 32
        sample_every = 0
        checkpoint_every = 100
        keep_checkpoints = 3
        export_every = 0
        keep_exports = 3
        wall_clock_s = 0
        guard_deviations = 0.0
        guard_after = 50
        [optim]
        kind = "adamw"
        lr = 0.0006
        betas = [0.9, 0.95]
        eps = 1e-8
        weight_decay = 0.1
        clip = 1.0
        schedule = "cosine"
        warmup_steps = 50
        min_lr = 0.00006
        decay_steps = 0
    "#;
    let empty = RunConfig::from_text("empty", "", &[]).unwrap();
    assert_eq!(toml::Table::try_from(empty).unwrap(), ABSENT.parse().unwrap());
}

/// This also covers the keys whose absence is not a value, such as `optim.muon_momentum`. The
/// hashes are those of the second release.
#[test]
fn a_run_that_stored_few_settings_keeps_its_hash_and_its_weights() {
    let runs = [
        (
            "",
            "e0a5e79f9d136fd4b6888e982b3ca8d257fbc7a2f0044de416a0d64e91733542",
            "b3e715d36aeb6631e01924ef07603c036f84f10737e83154789caa1cdaf02540",
        ),
        (
            "optim.kind = 'muon'",
            "cbc466c1122494c75c8b3aaff265b26d2660bc0204da1c91caaf2c834da65633",
            "d6688a95894ae1cb3a6ad286eaec2fa7d8275f56c12b3e8b0f6d5eb378bf7995",
        ),
    ];
    for (setting, job, state) in runs {
        let store = Store(tempfile::tempdir().unwrap());
        let config = format!(
            "data.dir = '{TESTS}/golden/dataset'\n{setting}\n\
             model = {{ width = 16, layers = 1, heads = 2, kv_heads = 1, ffn = 16 }}\n\
             train = {{ steps = 3, seq_len = 16, batch_sequences = 4 }}\n"
        );
        fs::create_dir(store.path("run")).unwrap();
        fs::write(store.path("run/config.toml"), config).unwrap();
        store.run("train --out run --resume-or-start", 0);
        let manifest = store.json("run/checkpoints/00000003/manifest.json");
        assert_eq!([&manifest["plan_hash"], &manifest["state_hash"]], [job, state]);
        assert!(manifest["config"].as_str().unwrap().starts_with("version = 1\n"));
    }
}

#[test]
fn a_stored_recipe_gives_the_same_root() {
    let store = Store::unpack(SECOND);
    for (name, text) in [("book", "book.txt"), ("letters", "letters.txt"), ("chats", "chats.jsonl")]
    {
        let dir = store.path("data").join(name);
        let Manifest { recipe, root, .. } = Manifest::load(&dir).unwrap();
        let tokenizer = dir.join(Manifest::TOKENIZER_FILE);
        let list = InputList::load(&dir, &recipe).unwrap();
        let again = Preparation::from_recipe(
            &recipe,
            &list,
            &[store.path(text)],
            Some(&tokenizer),
            None,
            &|_| {},
        );
        assert_eq!(again.unwrap().write(&store.path(name), &|_| {}).unwrap().root, root, "{name}");
    }
}

/// It has the options that no stored recipe has.
#[test]
fn a_recipe_keeps_its_hash() {
    let store = Store::unpack(SECOND);
    let mut json = json!(Manifest::load(&store.path("data/chats")).unwrap().recipe);
    let options = &mut json["options"];
    options["hub"] =
        json!({ "repository": "a/b", "commit": "c", "subset": "d", "split": "e", "files": ["f"] });
    options["text"] =
        json!({ "columns": { "question_and_answer": ["q", "a"] }, "keep_duplicates": true });
    options["rows"] = json!(7);
    options["max_bad_records"] = json!({ "per_million": 8 });
    options["block_tokens"] = json!(9);
    options["ignore_splits"] = json!(true);
    let input = &mut json["inputs"][0];
    input["columns"] = json!({ "text": "body" });
    input["split"] = json!("test");
    input["file"]["index"] = json!(Hash([1; 32]));
    let recipe: Recipe = serde_json::from_value(json).unwrap();
    assert_eq!(
        recipe.hash().to_string(),
        "4ced6aca20e878bc062db394ebe2b17a5490c6abea928a70223a15fb5185bd66"
    );
}

#[test]
fn an_old_run_and_an_old_export_are_exported_without_file_names() {
    let store = Store::unpack(SECOND);
    for (model, out) in [("runs/finished", "of-run"), ("./exports/hf", "converted")] {
        store.run(&format!("export {model} {out}"), 0);
        for file in ["README.md", "provenance.json", "inputs.jsonl"] {
            let text = fs::read_to_string(store.path(out).join(file)).unwrap();
            assert!(!text.contains("book.txt"), "{text}");
        }
    }
    store.run("audit ./of-run --data book.txt", 0);
}

/// Every entry below `dir`, with its size and the time of its last change. That of a directory
/// shows even a file that was removed again.
fn entries(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let describe = |entry: walkdir::DirEntry| {
        let found = entry.metadata().unwrap();
        (entry.into_path(), (found.len(), found.modified().unwrap()))
    };
    WalkDir::new(dir).into_iter().map(Result::unwrap).map(describe).collect()
}

/// So these commands work on a read-only mount. Permissions would not stop a test that runs as
/// root.
#[test]
fn reading_a_members_model_changes_nothing_in_its_directory() {
    let store = Store::unpack(SECOND);
    // The model needs the tokenizer of its dataset, and none of the tokens.
    let bundles = entries(&store.path("anna/spool/history/bundles"));
    let is_shard = |path: &&PathBuf| path.extension().is_some_and(|it| it == "tokens");
    assert!(bundles.keys().filter(is_shard).map(|it| fs::remove_file(it).unwrap()).count() > 0);
    let before = ["anna", "volunteer"].map(|name| entries(&store.path(name)));
    for line in [
        "chat anna the --tokens 2",
        "eval ./volunteer book.txt --sequences 1 --seq-len 16",
        "export anna out",
        "plan letters.txt --from anna",
        "train letters.txt --from anna --out child --steps 1",
    ] {
        store.run(line, 0);
    }
    assert_eq!(["anna", "volunteer"].map(|name| entries(&store.path(name))), before);

    // The chain in its database was read all the same, and the weights are the old release's.
    let [now, then] = ["out", "exports/federation"].map(|dir| {
        let manifest = store.json(&format!("{dir}/provenance.json"));
        let tokens = &manifest["origin"]["federation"]["chain"]["tokens"]["total"];
        (tokens.as_u64().unwrap(), manifest["files"]["model.safetensors"].clone())
    });
    assert_eq!(now, then);
}

#[test]
fn the_root_of_dataset_2_covers_its_inputs() {
    let store = Store::unpack(FIRST);
    store.run("verify data/book", 0);
    store.edit_json("data/book/manifest.json", |it| {
        it["inputs"][0]["origin"]["licence"] = json!("MIT")
    });
    assert!(store.run("verify data/book", 1).contains("the manifest was modified"));
}

#[test]
fn an_export_with_manifest_1_has_its_tensors_compared() {
    let store = Store::unpack(FIRST);
    let exports = [
        ("./exports/hf --data book.txt", "exports/hf/", "model.safetensors"),
        ("./exports/model.gguf --data data/book", "exports/model.gguf.", "model.gguf"),
        (
            "./exports/merged --data chats.jsonl --from ./exports/hf",
            "exports/merged/",
            "model.safetensors",
        ),
    ];
    // The parent is changed last.
    for (arguments, prefix, name) in exports.into_iter().rev() {
        let claims = store.audit(arguments, 2);
        assert!(
            claims.contains("the tensors, ") && claims.contains("in all: \"equal\""),
            "{claims}"
        );

        let manifest = format!("{prefix}provenance.json");
        let path = store.path(&manifest).with_file_name(name);
        let mut bytes = fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(path, &bytes).unwrap();
        let hash = Hash(Sha256::digest(bytes).into());
        store.edit_json(&manifest, |it| it["files"][name]["sha256"] = json!(hash));
        let claims = store.audit(arguments, 1);
        assert!(claims.contains("the tensors: {\"different\""), "{claims}");
    }
}

#[test]
fn a_run_without_a_recipe_restores_its_dataset_and_is_replayed() {
    let store = Store::unpack(FIRST);
    let resume = |text| format!("train {text} --resume runs/raw --set train.stop_after=6");
    for is_deleted in [false, true] {
        if is_deleted {
            fs::remove_dir_all(store.path("runs/.datasets")).unwrap();
        }
        store.run(&resume("letters.txt"), 1);
        store.run(&resume("book.txt"), 0);
        assert_eq!(store.path("runs/raw/recipe.json").exists(), is_deleted);
    }
    store.run("export runs/mixture mixed", 0);
    let claims = store.audit("./mixed --data book.txt data/letters", 2);
    assert!(claims.contains("the files, 5 in all: \"equal\""), "{claims}");
    assert!(!store.audit("./mixed --data letters.txt book.txt", 2).contains("the files"));
}

#[test]
fn a_synthetic_run_gives_its_weights_and_does_not_continue() {
    let store = Store::unpack(FIRST);
    store.run("verify stories/run", 0);
    store.run("train --resume stories/run --set train.stop_after=0", 2);
    store.run("train --from stories/run --out child", 2);
    store.run("train data/book --resume stories/run --set train.stop_after=0", 1);
    store.run("export stories/run weights", 0);
    store.run("verify ./weights", 0);
    assert!(!store.path("weights/tokenizer.json").exists());
}

#[test]
fn a_stopped_member_keeps_its_status() {
    for release in [FIRST, SECOND] {
        let store = Store::unpack(release);
        for member in ["anna", "bern", "volunteer"] {
            let stored = store.json(&format!("{member}/status.json"));
            let status = NodeStatus::load(&store.path(member)).unwrap().unwrap();
            assert_eq!(json!(status.contribution), stored["contribution"], "{release} {member}");
        }
    }
}

#[test]
fn an_intact_volunteer_verifies() {
    for release in [FIRST, SECOND] {
        assert!(!Store::unpack(release).run("verify volunteer", 0).contains("DAMAGED"));
    }
}

#[test]
fn a_newer_file_beside_the_weights_is_neither_damaged_nor_left_out() {
    let store = Store::unpack(SECOND);
    store.edit_json("bern/spool/history/volunteers.json", |it| it["version"] = json!(99));
    store.run("verify bern", 2);
    store.run("train data/book --config run.toml --out new", 0);
    store.edit_json("data/book/manifest.json", |it| it["version"] = json!(99));
    store.run("export new weights", 2);
}

#[test]
fn a_synthetic_federation_gives_its_weights_and_does_not_continue() {
    let store = Store::unpack_file("golden/synthetic-member.tar.xz");
    store.run("verify member", 0);
    store.run("federation start member --dashboard off --listen 127.0.0.1:0", 2);
    store.run("export member weights", 0);
    let weights = fs::read(store.path("weights/model.safetensors")).unwrap();
    assert!(weights == fs::read(store.path("exported.safetensors")).unwrap());
}

#[test]
fn a_lineage_that_cannot_be_read_is_not_dropped() {
    let store = Store::unpack(FIRST);
    let path = store.path("exports/private/provenance.json");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, &text[..text.len() / 2]).unwrap();
    assert!(store.run("export ./exports/private copy", 1).contains("provenance.json"));
    fs::write(&path, r#"{"version": 7, "tool": "another"}"#).unwrap();
    store.run("export ./exports/private copy", 0);
}

#[test]
fn an_unknown_version_is_exit_code_2() {
    let store = Store::unpack(SECOND);
    let resume = "train --resume runs/grown";
    let of_run = [resume, "verify runs/grown", "audit runs/grown", "export runs/grown out"];
    let of_dataset = ["verify data/book", "status data/book", "train data/book --out new", resume];
    let of_export = [
        "verify ./exports/hf",
        "audit ./exports/hf --data book.txt",
        "export ./exports/hf out",
        "eval ./exports/hf book.txt",
        "train book.txt --from ./exports/hf --out new",
    ];
    let cases: [(&str, &str, &str, &[&str]); 9] = [
        ("runs/grown/config.toml", "[run]", "version = 9\n[run]", &of_run[..3]),
        ("runs/grown/checkpoints/00000006/manifest.json", "\"version\": 3", NEWER, &of_run),
        ("runs/grown/receipts.jsonl", "\"version\":1", NEWER, &of_run),
        ("runs/grown/request.json", "\"version\": 1", NEWER, &[resume]),
        ("data/book/manifest.json", "\"version\": 3", NEWER, &of_dataset),
        ("exports/hf/provenance.json", "\"version\": 3", NEWER, &of_export),
        ("answer.json", "\"version\":1", NEWER, &["audit answer.json --model runs/finished"]),
        ("bench.json", "{", "{\"format_version\":9,", &["bench --against bench.json"]),
        ("tuning.toml", "", "format_version = 9\n", &["bench --set device.tuning=tuning.toml"]),
    ];
    for (file, old, new, commands) in cases {
        let path = store.path(file);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replacen(old, new, 1)).unwrap();
        for command in commands {
            let printed = store.run(command, 2);
            assert!(printed.contains("from a newer release"), "{file}: {command}\n{printed}");
        }
        fs::write(&path, text).unwrap();
    }
}

/// A later version, which has another field.
const NEWER: &str = r#""version": 9, "new": true"#;

#[test]
fn weights_need_neither_their_arithmetic_nor_their_dataset() {
    let store = Store::unpack(SECOND);
    let checkpoint = "runs/adamw/checkpoints/00000004";
    set_arithmetic(&store.path(checkpoint), 3);
    fs::remove_file(store.path("runs/adamw/receipts.jsonl")).unwrap();
    store.run("train --resume runs/adamw --set train.stop_after=0", 2);
    store.run("train data/book --from runs/adamw --out child --steps 1", 0);
    fs::remove_dir_all(store.path("data")).unwrap();
    store.run("eval runs/adamw book.txt --sequences 2 --seq-len 16", 0);
    store.run("export runs/adamw weights", 0);
    assert_eq!(store.json("weights/provenance.json")["arithmetic"], 3);
    assert!(store.run("audit ./weights --data book.txt", 2).contains("arithmetic"));
}

/// Makes the `checkpoint` one that another `version` of the arithmetic has computed.
fn set_arithmetic(checkpoint: &Path, version: u32) {
    let mut manifest = neuroshard_formats::checkpoint::Manifest::read(checkpoint).unwrap();
    manifest.arithmetic = version;
    manifest.plan.insert("arithmetic".into(), version.to_string());
    manifest.plan_hash = neuroshard_train::hash_settings(&manifest.plan);
    manifest.seal = "0".repeat(64);
    let text = serde_json::to_string(&manifest).unwrap();
    let sealed = text.replacen(&manifest.seal, &blake3::hash(text.as_bytes()).to_hex(), 1);
    fs::write(checkpoint.join("manifest.json"), sealed).unwrap();
}
