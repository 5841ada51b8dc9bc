//! Models that are named as on the Hugging Face Hub, against a local server that answers like it.

use std::fs;
use std::process::Command;

use neuroshard::job::Model;
use neuroshard_serve::load_served;
use serde_json::{Value, json};

use crate::fine_tuning::pretrained;
use crate::process::{PROGRAM, Ran, shell, state_hash};
use crate::serve::Server;
use crate::stand_in_hub::{COMMIT, StandInHub};
use crate::transcript::Transcript;

/// A working directory, and a server for the repositories in its `hub/`. It has `lab/tiny`.
pub struct FakeHub {
    pub temp: tempfile::TempDir,
    pub server: StandInHub,
}

impl FakeHub {
    pub fn start() -> Self {
        let temp = pretrained(&[]);
        let hub = Self { server: StandInHub::start(&temp.path().join("hub")), temp };
        hub.run("export r hub/lab/tiny").ok();
        hub
    }

    pub fn run(&self, line: &str) -> Ran {
        Ran::run(&mut self.command(line))
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(line.split(' ')).current_dir(self.temp.path());
        command.env("HF_ENDPOINT", &self.server.endpoint).env("NO_PROXY", "127.0.0.1");
        command.env("HF_HOME", self.temp.path().join("cache"));
        command.env_remove("HF_HUB_CACHE").env_remove("HF_HUB_OFFLINE");
        command
    }

    /// The number of requests that contain `part`.
    pub fn count(&self, part: &str) -> usize {
        self.server.requests(part).len()
    }

    fn edit(&self, file: &str, key: &str, value: &str) {
        let path = self.temp.path().join(file);
        let mut json: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        json[key] = value.into();
        fs::write(path, json.to_string()).unwrap();
    }
}

#[test]
fn weights_are_not_requested_unless_they_can_be_used() {
    let _transcript = Transcript::start();
    let hub = FakeHub::start();
    hub.run("chat runs/typo a").refused(1);
    fs::create_dir(hub.temp.path().join("models")).unwrap();
    hub.run("export models/typo out").exited(1);
    assert_eq!(hub.count(""), 0);
    hub.run("chat lab/typo a").refused(1);
    hub.run("plan chats --from lab/tiny --lora 2").ok();
    hub.run("export r hub/lab/other").ok();
    hub.edit("hub/lab/other/config.json", "model_type", "gpt2");
    for command in ["chat lab/other a", "train chats --from lab/other --out never"] {
        hub.run(command).refused(1);
    }
    hub.run("prepare text.txt --tokenizer lab/other --out data").ok();
    assert_eq!(hub.count(".safetensors "), 0);
}

#[test]
fn a_directory_and_a_repository_with_the_same_files_are_the_same_model() {
    let _transcript = Transcript::start();
    let hub = FakeHub::start();
    let dir = hub.temp.path();
    hub.run("train chats --lora 2 --steps 2 --lr 0.1 --from lab/tiny --out tuned").ok();
    for export in ["tuned merged", "tuned peft --format adapter", "r shards --format hf:30000"] {
        hub.run(&format!("export {export}")).ok();
    }
    let logits = |model: &str| hub.run(&format!("eval {model} --logits 5,6"));
    for (name, copies, same_as) in LAYOUTS {
        let folder = format!("hub/lab/{name}");
        for copy in copies.split(' ') {
            let (from, to) = copy.split_once('>').unwrap_or((copy, "./"));
            let script =
                format!("cd $1 && mkdir -p $(dirname {folder}/{to}x) && cp {from} {folder}/{to}");
            shell(&script, &[dir.to_str().unwrap()]).ok();
        }
        let local = match same_as {
            Some(_) => logits(&folder).warned(),
            None => logits(&folder).refused(1),
        };
        assert!(same_as.is_none_or(|it| logits(it).ok().stdout == local.stdout), "{name}");
        for is_mirror in [true, false] {
            // Nothing tells a mirror's client which other files there are.
            let is_alike = !is_mirror || !["checkpoints", "no-index"].contains(&name);
            hub.server.state().is_mirror = is_mirror;
            let downloads = hub.count("GET /storage/");
            let remote = logits(&format!("lab/{name}"));
            assert_eq!((remote.code, &remote.stdout), (local.code, &local.stdout), "{name}");
            assert!(
                !is_alike || remote.stderr == local.stderr.replace("hub/", ""),
                "{}",
                remote.stderr
            );
            assert!(same_as.is_some() || hub.count("GET /storage/") == downloads, "{name}");
        }
    }
    assert_eq!(hub.count("GET /storage/lab/extras/consolidated"), 0);
    assert_eq!(logits("lab/tiny+lab/both").ok().stdout, logits("peft").ok().stdout);
}

/// A name, the files to copy there as `FROM` or `FROM>TO`, and the model that they make, if any.
const LAYOUTS: [(&str, &str, Option<&str>); 10] = [
    (
        "extras",
        "shards/* merged/model.safetensors>consolidated.safetensors merged/*>original/",
        Some("lab/tiny"),
    ),
    ("stale-index", "shards/*.index.json merged/*", Some("merged")),
    ("both", "peft/* merged/*", Some("merged")),
    ("adapter", "peft/* merged/config.json", Some("peft")),
    ("two", "shards/* merged/model.safetensors", None),
    ("incomplete", "shards/*.json shards/model-00001-*", None),
    ("no-index", "shards/config.json shards/model-00001-*>part.safetensors", None),
    ("pickle", "merged/*.json text.txt>pytorch_model.bin", None),
    ("pickled-adapter", "peft/*.json text.txt>adapter_model.bin", None),
    ("checkpoints", "merged/*>checkpoint-500/ merged/*>checkpoint-1000/", None),
];

#[test]
fn an_adapter_whose_base_model_cannot_be_used_takes_another() {
    let _transcript = Transcript::start();
    let hub = FakeHub::start();
    hub.run("train chats --lora 2 --steps 1 --from lab/tiny --out tuned").ok();
    hub.run("export tuned peft --format adapter").ok();
    hub.run("export r hub/lab/small").ok();
    hub.edit("hub/lab/small/config.json", "quantization_config", "4 bits");
    for base in ["lab/small", "lab/gated"] {
        hub.edit("peft/adapter_config.json", "base_model_name_or_path", base);
        hub.run("eval peft --logits 5").refused(1);
    }
    hub.run("eval lab/tiny+peft --logits 5").warned();
}

#[test]
fn two_ranks_download_once_and_their_run_outlives_the_cache() {
    let hub = FakeHub::start();
    let dir = hub.temp.path();
    let job = "train chats --lora 2 --steps 4 --batch 2 --set parallel.shards=2";
    let ranks = "--ranks 2 --set train.stop_after=2 --set parallel.oversubscribe=true";
    hub.run(&format!("{job} --from lab/tiny --out tuned {ranks}")).ok();
    assert_eq!(hub.count("GET /storage/"), 1);
    let config = fs::read_to_string(dir.join("tuned/config.toml")).unwrap();
    assert!(config.contains(&format!("parent = \"lab/tiny@{COMMIT}\"")), "{config}");
    let mut entries = fs::read_dir(dir.join("tuned")).unwrap().flatten();
    assert!(!entries.any(|it| it.file_name().to_string_lossy().starts_with(".converted")));

    fs::remove_dir_all(dir.join("cache")).unwrap();
    let before = hub.count("");
    hub.run("train --resume tuned --set train.stop_after=0").ok();
    hub.run("audit tuned").ok();
    assert_eq!(hub.count(""), before);
    hub.run(&format!("{job} --from hub/lab/tiny --out local")).ok();
    assert_eq!(state_hash(&dir.join("tuned")), state_hash(&dir.join("local")));
}

#[test]
#[cfg(target_os = "linux")]
fn two_jobs_download_once_where_locks_fail_or_hold_only_within_a_host() {
    let hub = FakeHub::start();
    let jobs = [libc::ENOSYS, 0].map(|errno| {
        let mut command = hub.command("eval lab/tiny --logits 5");
        crate::login_nodes::disable_locks(&mut command, errno);
        std::thread::spawn(move || Ran::run(&mut command).ok().stdout)
    });
    let [first, second] = jobs.map(|job| job.join().unwrap());
    assert_eq!(first, second);
    assert_eq!(hub.count("GET /storage/"), 1);
}

#[test]
fn an_adapter_on_the_hub_finds_its_base_model_only_there() {
    let _transcript = Transcript::start();
    let hub = FakeHub::start();
    hub.run("train chats --lora 2 --steps 2 --from lab/tiny --out tuned").ok();
    for name in ["adapter", "hostile"] {
        hub.run(&format!("export tuned hub/lab/{name} --format adapter")).ok();
    }
    let config = fs::read(hub.temp.path().join("hub/lab/adapter/adapter_config.json")).unwrap();
    let config: Value = serde_json::from_slice(&config).unwrap();
    assert_eq!(config["base_model_name_or_path"], "lab/tiny");
    assert_eq!(config["revision"], COMMIT);
    let logits = |model: &str| hub.run(&format!("eval {model} --logits 5,6,7")).ok().stdout;
    for model in ["lab/adapter", "lab/tiny@main+hub/lab/adapter"] {
        assert_eq!(logits(model), logits("tuned"), "{model}");
    }
    let audit = "audit hub/lab/adapter --data chats.jsonl --tokenizer model";
    hub.run(&format!("{audit} --from lab/tiny")).shown();
    hub.run(&format!("{audit} --from hub/lab/tiny")).refused(2);
    hub.edit("hub/lab/hostile/adapter_config.json", "base_model_name_or_path", "hub/lab/tiny");
    hub.run("eval lab/hostile --logits 5").refused(1);
}

/// Loaders would take the directory, whatever revision they are asked for.
#[test]
fn an_audit_of_a_commit_refuses_a_directory_with_the_name_of_its_repository() {
    let hub = FakeHub::start();
    hub.run("export lab/tiny hub/lab/copy").ok();
    let audit = format!("audit lab/copy@{COMMIT} --from lab/tiny");
    hub.run(&audit).ok();
    fs::create_dir_all(hub.temp.path().join("lab/copy")).unwrap();
    let error = hub.run(&audit).exited(2).stderr;
    assert!(error.contains("name on the Hub"), "{error}");
}

#[test]
fn an_export_does_not_depend_on_what_else_is_in_the_cache() {
    let hub = FakeHub::start();
    hub.run("export lab/tiny first").ok();
    let snapshot = hub.temp.path().join("cache/hub/models--lab--tiny/snapshots").join(COMMIT);
    fs::write(snapshot.join("trainer_state.json"), "{}").unwrap();
    hub.run("export lab/tiny second").ok();
    assert!(!hub.temp.path().join("second/trainer_state.json").exists());
}

#[test]
fn a_model_is_named_as_its_user_knows_it() {
    let hub = FakeHub::start();
    let dir = hub.temp.path();
    fs::rename(dir.join("r"), dir.join("my book")).unwrap();
    for (path, name) in [
        ("hub/lab/tiny", "tiny"),
        ("my book", "my-book"),
        ("my book/checkpoints", "my-book"),
        ("my book/checkpoints/00000002", "my-book"),
    ] {
        assert_eq!(load_served(&Model::open(dir.join(path)).unwrap(), 8).unwrap().name, name);
    }
}

#[test]
fn a_completion_is_audited_against_the_same_model_in_any_form() {
    let hub = FakeHub::start();
    let dir = hub.temp.path();
    hub.run("train chats --lora 2 --steps 2 --from lab/tiny --out tuned").ok();
    hub.run("export tuned peft --format adapter").ok();
    let adapted = format!("{0}/hub/lab/tiny+{0}/peft", dir.display());
    for (served, same, other) in
        [(dir.join("hub/lab/tiny"), "lab/tiny", "peft"), (adapted.into(), "tuned", "lab/tiny")]
    {
        let server = Server::start(&served, &["--name=m"]);
        let reply = server.ask("/v1/completions", &json!({ "prompt": "a", "max_tokens": 3 }));
        fs::write(dir.join("reply.json"), reply.to_string()).unwrap();
        hub.run(&format!("audit reply.json --model {same}")).ok();
        assert_ne!(hub.run(&format!("audit reply.json --model {other}")).code, Some(0));
    }
}
