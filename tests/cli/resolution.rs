//! A job is resolved once: all commands agree on it, only rank 0 needs its inputs, and only the
//! same job resumes a run.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::thread;

use crate::fine_tuning::pretrained;
use crate::hub::FakeHub;
use crate::plan::planned_config;
use crate::process::{PROGRAM, Ran, state_hash};
use crate::stand_in_hub::COMMIT;
use crate::starts::{prepare, run_in, train_args};
use crate::transcript::Transcript;

const SHORT: &str = "--steps 2 --seq-len 16 --batch 4 --set=train.eval_sequences=2 \
                     --set=device.threads=1 --set=parallel.shards=2";

fn run(dir: &Path, line: &str) -> Ran {
    run_in(dir, &Vec::from_iter(line.split_whitespace()))
}

/// Writes `text.txt`, its dataset `data`, and a run on that, which is exported as `model`.
fn make_inputs(dir: &Path) {
    prepare(dir, "data", &["whale", "sails", "round", "the", "cape"]);
    make_model(dir, "base", "model", 1);
}

fn make_model(dir: &Path, name: &str, export: &str, seed: u32) {
    run_in(dir, &train_args(&[name, "data"], &[&format!("run.seed={seed}")])).ok();
    run(dir, &format!("export {name} {export}")).ok();
}

/// Runs a job of two processes, each in its directory and with its command line.
fn run_ranks(ranks: [(&Path, &str); 2]) -> [Ran; 2] {
    let meeting = tempfile::tempdir().unwrap();
    let rendezvous = format!("file://{}/rendezvous", meeting.path().display());
    let run = |rank: usize| {
        let (dir, line) = ranks[rank];
        let mut command = Command::new(PROGRAM);
        command.args(line.split_whitespace()).arg("--set=parallel.oversubscribe=true");
        command.env("NEUROSHARD_RENDEZVOUS", &rendezvous).env("NEUROSHARD_RANKS", "2");
        Ran::run(command.env("NEUROSHARD_RANK", rank.to_string()).current_dir(dir))
    };
    thread::scope(|scope| {
        [0, 1].map(|rank| scope.spawn(move || run(rank))).map(|rank| rank.join().unwrap())
    })
}

#[test]
fn all_commands_refuse_a_job_in_the_same_words() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    make_inputs(dir);
    prepare(dir, "other", &["quite", "different", "words"]);
    let commands = ["plan", "launch train", "launch --dry-run train", "pool start train"];
    // A federation has no run, and its own rules for most settings.
    let of_inputs = [
        "text.txt --lora 4",
        "text.txt --from nowhere",
        "text.txt data",
        "text.txt --from data",
        "text.txt --subset en",
        "data --set data.dir=other",
        "data --set model.size=huge",
        "--epochs 2",
    ];
    let of_runs = [
        "data --from model --lora 4 --set model.width=48",
        "data --out other",
        "data --resume nowhere",
        "data --set train.stepz=1",
        "data --set data.validation=['other']",
        "data --set model.vocab=260",
        "data --seq-len 100000",
        "other --from model --out new",
        "text.txt --from base --set train.steps=3",
        "--resume base --lr 0.5",
        "--out base --from model --resume-or-start",
    ];
    for arguments in of_inputs.into_iter().chain(of_runs) {
        let expected = run(dir, &format!("train {arguments}")).refused(1).stderr;
        let create = of_inputs.contains(&arguments).then_some(&"federation create --no-start");
        for command in commands.iter().chain(create) {
            let found = run(dir, &format!("{command} {arguments}")).exited(1).stderr;
            let error = |text: &str| text[text.find("error: ").unwrap()..].to_owned();
            assert_eq!(error(&found), error(&expected), "{command} {arguments}");
        }
    }

    let longer = "data --from model --lora 4 --seq-len 32 --batch 4 --steps 1 --out long";
    let warnings = |command: &str| {
        let stderr = run(dir, &format!("{command} {longer}")).ok().stderr;
        stderr.lines().find(|line| line.starts_with("warning: ")).unwrap().to_owned()
    };
    let found = ["plan", "launch --dry-run train", "train"].map(warnings);
    assert!(found.iter().all(|warning| *warning == found[0]), "{found:#?}");
}

/// The settings in the text of a config or genesis file, by `section.key`.
fn settings_in(text: &str) -> BTreeMap<String, toml::Value> {
    let mut all = BTreeMap::new();
    for (section, table) in text.parse::<toml::Table>().unwrap() {
        for (key, value) in table.as_table().into_iter().flatten() {
            all.insert(format!("{section}.{key}"), value.clone());
        }
    }
    all
}

/// Requests with every kind of text, model and length.
const REQUESTS: [&str; 8] = [
    "--size 1m --steps 20 --seq-len 16 --set model.vocab=300",
    "text.txt --config small.toml --epochs 1.5",
    "data --lr 0.02 --batch 2",
    "data --from base",
    "text.txt --from model --lora 2",
    "text.txt --from model --tokens 5k",
    "chats/chats.jsonl --from chats/r",
    "chats/chats --from chats/r --lora 2 --steps 10",
];

#[test]
fn plan_and_the_real_command_resolve_every_request_alike() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    make_inputs(dir);
    let chats = pretrained(&["train.seq_len=64", "train.batch_sequences=1"]);
    std::os::unix::fs::symlink(chats.path(), dir.join("chats")).unwrap();
    fs::write(dir.join("small.toml"), "[model]\nsize = '1m'\nlayers = 1\n").unwrap();
    let read = |path: String| settings_in(&fs::read_to_string(dir.join(path)).unwrap());
    let plan = |line: &str| settings_in(&planned_config(dir, &Vec::from_iter(line.split(' '))));
    for (index, request) in REQUESTS.iter().enumerate() {
        let stop = if request.contains("--from base") { 7 } else { 1 };
        let stop = if request.contains("chats/r") { 3 } else { stop };
        let short = format!("--set train.stop_after={stop} --set train.eval_sequences=0");
        let of_run = format!("{request} --out run-{index} {short}");
        let mut pairs = vec![(plan(&of_run), format!("run-{index}/config.toml"))];
        run(dir, &format!("train {of_run}")).ok();
        let planned = plan(&format!("{request} --members 1"));
        pairs.push((planned, format!("member-{index}/genesis.toml")));
        run(dir, &format!("federation create {request} --no-start --dir member-{index}")).ok();
        for (planned, file) in pairs {
            let mut real = read(file.clone());
            // A forecast reads no weights, and keeps no dataset.
            real.retain(|key, _| !["model.lora_base", "model.lora_tokens"].contains(&key.as_str()));
            let tables = ["model.", "numerics.", "parallel.", "train.", "optim."];
            real.retain(|key, _| tables.iter().any(|table| key.starts_with(table)));
            for (key, value) in real.iter().filter(|(key, _)| planned.contains_key(*key)) {
                assert_eq!(planned[key], *value, "{request}: {key} in {file}");
            }
            for key in ["model.width", "model.vocab", "train.steps", "train.seq_len", "optim.lr"] {
                assert!(planned.contains_key(key) && real.contains_key(key), "{request}: {key}");
            }
        }
    }
}

#[test]
fn a_federation_refuses_the_flags_that_train_refuses() {
    let temp = tempfile::tempdir().unwrap();
    for flags in [
        "--lr 0.1 --set optim.lr=0.2",
        "--steps 4 --set train.tokens=100",
        "--tokens 4k --set train.steps=100",
        "--size 1m --set model.size=tiny",
    ] {
        let [train, create] = ["train", "federation create --no-start"]
            .map(|command| run(temp.path(), &format!("{command} {flags}")).exited(2).stderr);
        assert!(train == create && train.contains("decide the same thing"), "{train}{create}");
    }
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
}

#[test]
fn a_federation_fine_tunes_for_two_epochs_and_names_no_path_of_its_founder() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    make_inputs(dir);
    run(dir, "federation create data --from model --no-start").ok();
    let genesis = settings_in(&fs::read_to_string(dir.join("member/genesis.toml")).unwrap());
    let factors = ["train.steps", "train.batch_sequences", "train.seq_len"];
    let tokens: i64 = factors.iter().map(|key| genesis[*key].as_integer().unwrap()).product();
    let text = neuroshard::job::DatasetManifest::load(&dir.join("data")).unwrap();
    let epochs = tokens as f64 / text.training_tokens() as f64;
    assert!((2.0..2.5).contains(&epochs), "{epochs}");

    let key = run(dir, "key bern").ok().stdout;
    let member = format!("--member bern={}@127.0.0.1:4919", key.trim());
    run(dir, &format!("federation create --out f.toml {member} --set model.vocab=300")).ok();
    let file = fs::read_to_string(dir.join("f.toml")).unwrap();
    assert!(file.contains("\ndir = \".datasets/stories-"), "{file}");
    fs::create_dir(dir.join("elsewhere")).unwrap();
    run(&dir.join("elsewhere"), "join ../f.toml --dir ../bern --no-start").ok();
}

#[test]
fn only_rank_zero_needs_the_text_the_model_and_the_config_file() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    make_inputs(dir);
    fs::write(dir.join("run.toml"), "[optim]\nlr = 0.002\n").unwrap();
    let job = format!("train text.txt --from model --lora 4 --config run.toml {SHORT}");
    run(dir, &format!("{job} --out one")).ok();

    let elsewhere = tempfile::tempdir().unwrap();
    let job = format!("{job} --out {}/two --resume-or-start", dir.display());
    for stop in [1, 2] {
        let job = format!("{job} --set train.stop_after={stop}");
        let own_device = format!("{job} --set device.level=portable");
        _ = run_ranks([(dir, &job), (elsewhere.path(), &own_device)]).map(Ran::ok);
    }
    assert_eq!(state_hash(&dir.join("two")), state_hash(&dir.join("one")));
}

#[test]
fn what_the_ranks_do_not_share_is_refused_before_the_first_step() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    make_inputs(dir);
    // Unlike some temporary directories, this is known to be local, so nothing waits for a name.
    let elsewhere =
        tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| tempfile::tempdir().unwrap());
    let shared = dir.display();
    for (arguments, unshared) in [
        (format!("{shared}/data --out a"), "a/checkpoints"),
        (format!("data --out {shared}/b"), "data"),
        (format!("{shared}/data --out {shared}/c --set data.validation=['data']"), "data"),
        (format!("{shared}/data --out {shared}/d --from base"), "base/checkpoints/00000006"),
    ] {
        let job = format!("train {arguments} {SHORT}");
        let ranks = run_ranks([(dir, &job), (elsewhere.path(), &job)]);
        let errors = ranks.map(|rank| rank.exited(1).stderr).concat();
        assert!(
            errors.contains("rank 1") && errors.contains(&format!(" {unshared}: ")),
            "{errors}"
        );
    }
    let job = format!("train data --out e {SHORT}");
    _ = run_ranks([(dir, &job), (dir, &format!("{job} --lr 0.1"))]).map(|it| it.exited(1));
    for name in ["a", "b", "c", "d", "e"] {
        assert!(!dir.join(name).join("metrics.jsonl").exists(), "{name}");
    }
}

#[test]
fn only_the_same_job_resumes_a_run() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    make_inputs(dir);
    make_model(dir, "base-2", "model-2", 2);
    let train = |arguments: &str| {
        run(dir, &format!("train text.txt {arguments} {SHORT} --resume-or-start"))
    };
    train("--out a --from model --lora 4").ok();
    train("--out b --from base").ok();
    for arguments in [
        "--out a --from model-2 --lora 4",
        "--out a --from base --lora 4",
        "--out a --from model",
        "--out a --lora 4",
        "--out b --from base-2",
    ] {
        train(arguments).refused(1);
        run(dir, &format!("launch --dry-run train text.txt {arguments} {SHORT}")).exited(1);
    }

    // A model is known by its weights, and need not exist any more.
    for (run, name, flags) in [("a", "model", "--lora 4"), ("b", "base", "")] {
        fs::rename(dir.join(name), dir.join(format!("moved-{name}"))).unwrap();
        train(&format!("--out {run} --from {name} {flags}")).ok();
        train(&format!("--out {run} --from moved-{name} {flags}")).ok();
        fs::rename(dir.join(format!("{name}-2")), dir.join(name)).unwrap();
        train(&format!("--out {run} --from {name} {flags}")).refused(1);
    }
}

#[test]
fn a_submitted_job_needs_no_hub_and_keeps_its_commits() {
    let hub = FakeHub::start();
    let dir = hub.temp.path();
    let dataset = dir.join("hub/datasets/lab/text");
    fs::create_dir_all(&dataset).unwrap();
    let rows = (0..500).map(|row| format!("{{\"text\": \"page {row} of a long book\"}}\n"));
    fs::write(dataset.join("train.jsonl"), String::from_iter(rows)).unwrap();
    let tools = dir.join("bin");
    fs::create_dir(&tools).unwrap();
    fs::write(tools.join("sbatch"), "#!/bin/sh\ncat > job.sh; echo 1\n").unwrap();
    fs::set_permissions(tools.join("sbatch"), Permissions::from_mode(0o755)).unwrap();
    let run_with_hub = |endpoint: &str, line: &str| {
        let mut command = Command::new(PROGRAM);
        command.args(line.split_whitespace()).current_dir(dir);
        command.env("PATH", format!("{}:/usr/bin:/bin", tools.display()));
        command.env("HF_ENDPOINT", endpoint).env("NO_PROXY", "127.0.0.1");
        command.env("HF_HOME", dir.join("cache"));
        Ran::run(command.env_remove("HF_HUB_CACHE").env_remove("HF_HUB_OFFLINE"))
    };
    let rest = format!("--lora 2 {SHORT}");
    // The run has the name of the dataset, and must not be pinned with it.
    let command = format!("launch train --out lab/text lab/text --from lab/tiny {rest}");
    run_with_hub(&hub.server.endpoint, &command).ok();
    let script = fs::read_to_string(dir.join("job.sh")).unwrap();
    let arguments = script.lines().find_map(|line| line.strip_prefix("set -- ")).unwrap();
    let arguments = arguments.replace(['\'', '"'], "").replace("$@", "");
    let pinned = format!("--out lab/text lab/text@{COMMIT} --from lab/tiny@{COMMIT} ");
    assert!(arguments.starts_with(&pinned), "{arguments}");
    assert!(!dir.join("lab").exists(), "the job itself prepares the text");

    let job = format!("train {arguments} --resume-or-start");
    run_with_hub("http://127.0.0.1:9", &format!("{job} --set train.stop_after=1")).ok();
    fs::remove_dir_all(dir.join("cache/hub/models--lab--tiny")).unwrap();
    run_with_hub("http://127.0.0.1:9", &format!("{job} --set train.stop_after=2")).ok();

    // The user submits it again, whatever the model's branch is by now.
    let again = command.replace(" lab/text lab/text ", &format!(" lab/text lab/text@{COMMIT} "));
    run_with_hub("http://127.0.0.1:9", &again).ok();
}
