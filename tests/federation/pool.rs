//! Pools of real processes on loopback. Each machine has a directory of its own, and the leader's
//! paths are relative, so no machine can read the leader's files by itself.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use neuroshard_formats::checkpoint::{Manifest, list_steps, path_for_step};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::program::{Process, TIMEOUT, program};

/// It needs three machines with [`MEMORY`].
const CONFIG: &str = "
model = { width = 64, layers = 6, heads = 2, kv_heads = 1, ffn = 192, cut_every = 1 }
data.dir = 'data'
device.threads = 1
[train]
steps = 100000
seq_len = 16
batch_sequences = 8
checkpoint_every = 10
eval_sequences = 2
";
const ENDLESS: &str = "--set train.wall_clock_s=9223372036854775807";
const MEMORY: &str = "60.6MiB";

struct Pool {
    dir: TempDir,
    port: u16,
}

impl Pool {
    fn new() -> Self {
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let pool = Self { dir: tempfile::tempdir().unwrap(), port };
        let text: String = (0..20_000_u32).map(|i| format!("{} ", i * i % 977)).collect();
        fs::write(pool.path("leader", "text.txt"), text).unwrap();
        fs::write(pool.path("leader", "run.toml"), CONFIG).unwrap();
        pool.run("prepare text.txt --out data --vocab-size 300");
        pool
    }

    fn path(&self, machine: &str, name: &str) -> PathBuf {
        fs::create_dir_all(self.dir.path().join(machine)).unwrap();
        self.dir.path().join(machine).join(name)
    }

    fn start(&self, machine: &str, args: &str) -> Process {
        let mut command = program(&args.split_whitespace().collect::<Vec<_>>());
        command.current_dir(self.path(machine, "")).env("XDG_STATE_HOME", self.path(machine, ""));
        Process::start(&self.path(machine, "log"), command)
    }

    /// Runs a command on the leader, which must succeed.
    fn run(&self, args: &str) {
        assert_eq!(self.exit_code(self.start("leader", args)), 0, "{}", self.log("leader"));
    }

    fn lead(&self, more: &str) -> Process {
        self.lead_with(more, MEMORY)
    }

    fn lead_with(&self, more: &str, memory: &str) -> Process {
        let pool = format!("pool start --memory {memory} --listen 127.0.0.1:{}", self.port);
        let leader = self.start("leader", &format!("{pool} train --out run {more}"));
        self.wait("leader", "keep the invitation secret", 1);
        leader
    }

    fn join(&self, name: &str) -> Process {
        self.join_with(name, MEMORY)
    }

    fn join_with(&self, name: &str, memory: &str) -> Process {
        let invitation = "../leader/run.pool/invitation";
        let machine = self
            .start(name, &format!("join {invitation} --name {name} --memory {memory} --threads 1"));
        self.wait("leader", &format!("{name} has joined"), 1);
        machine
    }

    fn log(&self, machine: &str) -> String {
        fs::read_to_string(self.path(machine, "log")).unwrap()
    }

    #[track_caller]
    fn poll<T>(&self, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(found) = look() {
                return found;
            }
            assert!(Instant::now() < deadline, "no {what}:\n{}", self.log("leader"));
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits until a machine has printed `text` so many times.
    #[track_caller]
    fn wait(&self, machine: &str, text: &str, times: usize) {
        self.poll(text, || (self.log(machine).matches(text).count() >= times).then_some(()));
    }

    /// Waits for two more checkpoints, since one may have been begun before.
    #[track_caller]
    fn progresses(&self) {
        self.wait("leader", "saved", self.log("leader").matches("saved").count() + 2);
    }

    #[track_caller]
    fn exit_code(&self, mut process: Process) -> i32 {
        self.poll("exit", || process.0.try_wait().unwrap()).code().unwrap()
    }

    /// Checks that one machine alone reaches the newest state of `run`.
    fn assert_same_as_alone(&self, run: &Path, more: &str) {
        let pooled = newest(run);
        let stop = format!("--set train.stop_after={}", pooled.progress.step);
        self.run(&format!("train --out alone --config run.toml {stop} {more}"));
        assert_eq!(newest(&self.path("leader", "alone")).state_hash, pooled.state_hash);
    }
}

fn newest(run: &Path) -> Manifest {
    let checkpoints = run.join("checkpoints");
    let step = *list_steps(&checkpoints).unwrap().last().unwrap();
    Manifest::read(&path_for_step(&checkpoints, step)).unwrap()
}

#[test]
fn machines_join_and_leave_and_the_result_matches_one_machine() {
    let pool = Pool::new();
    let leader = pool.lead("--config run.toml");
    let a = pool.join("a");
    pool.wait("leader", "do not fit on 2 machines; they need another machine with", 1);
    let b = pool.join("b");
    pool.progresses();

    // A machine that leaves cleanly costs no step.
    b.signal(Signal::TERM);
    assert_eq!(pool.exit_code(b), 85);
    pool.wait("leader", "do not fit on 2 machines", 2);
    let run = pool.path("leader", "run");
    let metrics = fs::read_to_string(run.join("metrics.jsonl")).unwrap();
    assert_eq!(metrics.matches("\"grad_norm\"").count() as u64, newest(&run).progress.step);

    // One stalls, is replaced, and comes back.
    let c = pool.join("c");
    pool.progresses();
    c.signal(Signal::STOP);
    let d = pool.join("d");
    pool.wait("leader", "c has left", 1);
    pool.progresses();
    c.signal(Signal::CONT);
    pool.wait("leader", "c has joined", 2);

    // The machines survive a restart of the leader.
    leader.signal(Signal::TERM);
    assert_eq!(pool.exit_code(leader), 85);
    // With a spare, the run could end before `a` is back.
    drop(d);
    let stop = newest(&run).progress.step + 7;
    let leader = pool.lead(&format!("--resume --set train.stop_after={stop}"));
    assert_eq!([leader, a].map(|it| pool.exit_code(it)), [0, 0]);
    assert_eq!(newest(&run).progress.step, stop);
    pool.assert_same_as_alone(&run, "");
}

#[test]
fn a_pool_continues_from_a_model_that_only_the_leader_has() {
    let pool = Pool::new();
    pool.run("train --out base --config run.toml --set train.stop_after=2");
    let from = "--from base --set train.steps=4";
    let leader = pool.lead(&format!("--config run.toml {from}"));
    let _machines = ["a", "b"].map(|it| pool.join(it));
    assert_eq!(pool.exit_code(leader), 0, "{}", pool.log("leader"));
    pool.assert_same_as_alone(&pool.path("leader", "run"), from);
    // The summary counts only this run's steps.
    assert!(pool.log("leader").contains("length      2 steps"), "{}", pool.log("leader"));
}

#[test]
fn a_model_that_grows_waits_for_the_memory_that_it_needs() {
    let growth = "--from base --set model.layers=8 --set optim.schedule=wsd";
    let pool = Pool::new();
    pool.run("train --out base --config run.toml --set train.stop_after=4");
    let leader = pool.lead(&format!("--config run.toml {growth} --set train.stop_after=8"));
    let _machines = ["a", "b"].map(|it| pool.join(it));
    pool.wait("leader", "do not fit on 3 machines", 1);
    let _more = ["c"].map(|it| pool.join(it));
    assert_eq!(pool.exit_code(leader), 0);
    pool.assert_same_as_alone(&pool.path("leader", "run"), growth);
}

#[test]
fn a_run_grows_as_machines_join_and_waits_when_they_leave() {
    let pool = Pool::new();
    let lead = || {
        let flags = format!("--grow --memory 60MiB --listen 127.0.0.1:{}", pool.port);
        let train = "train --out run --config run.toml --set model.layers=1";
        pool.start("leader", &format!("pool start {flags} {train}"))
    };
    let run = pool.path("leader", "run");
    let layers = || newest(&run).plan["model.layers"].clone();
    let leader = lead();
    pool.wait("leader", "waits for two more machines with", 1);
    let a = pool.join_with("a", "60MiB");
    pool.wait("leader", "waits for another machine with", 1);
    assert!(!pool.log("leader").contains("the model grows"), "{}", pool.log("leader"));
    let b = pool.join_with("b", "60MiB");
    pool.wait("leader", "the model grows", 1);
    // It is killed while it grows, or just after that.
    drop(leader);
    let _leader = lead();
    pool.wait("leader", "has layer 1", 1);
    pool.progresses();

    let waits = pool.log("leader").matches("do not fit").count();
    for machine in [a, b] {
        machine.signal(Signal::TERM);
        assert_eq!(pool.exit_code(machine), 85);
    }
    pool.wait("leader", "do not fit", waits + 1);
    let metrics = fs::read_to_string(run.join("metrics.jsonl")).unwrap();
    assert_eq!(metrics.matches("\"grad_norm\"").count() as u64, newest(&run).progress.step);
    assert_eq!((metrics.matches("grown_to").count(), layers()), (1, "2".to_owned()));
    let _c = pool.join_with("c", "60MiB");
    pool.progresses();
}

#[test]
fn the_time_limit_ends_a_wait_for_memory() {
    let pool = Pool::new();
    let leader = pool.lead("--config run.toml --set train.wall_clock_s=1");
    assert_eq!(pool.exit_code(leader), 85, "{}", pool.log("leader"));
    assert_eq!(pool.exit_code(pool.start("a", "join missing/invitation")), 1);
    assert!(pool.log("a").contains("missing/invitation: No such file"), "{}", pool.log("a"));
    let secret = fs::read_to_string(pool.path("leader", "run.pool/invitation")).unwrap();
    assert_eq!(pool.exit_code(pool.start("a", &format!("join {}", &secret[1..]))), 1);
    assert!(!pool.log("a").contains(&secret[5..25]), "{}", pool.log("a"));
    pool.run(&format!("train --out alone --config run.toml --set train.steps=1 {ENDLESS}"));
}

#[test]
fn machines_learn_of_their_leaders_failure_and_outlive_it() {
    let pool = Pool::new();
    let leader = pool.lead("--config run.toml --set optim.lr=1e30 --set optim.clip=0");
    let machines = ["a", "b"].map(|it| pool.join(it));
    assert_eq!(pool.exit_code(leader), 1);
    pool.wait("b", "it has failed", 1);
    assert!(pool.log("b").contains("not finite"), "{}", pool.log("b"));
    assert!(!pool.log("leader").contains("refused"), "{}", pool.log("leader"));
    fs::remove_dir_all(pool.path("leader", "run")).unwrap();
    let leader = pool.lead("--config run.toml --set train.stop_after=1");
    assert_eq!((pool.exit_code(leader), machines.map(|it| pool.exit_code(it))), (0, [0, 0]));
}

/// Flips a sign in each page of `process` that is full of f32 numbers of the size of weights.
fn flip_signs(process: &Process) {
    process.signal(Signal::STOP);
    let proc = PathBuf::from(format!("/proc/{}", process.0.id()));
    let memory = fs::File::options().read(true).write(true).open(proc.join("mem")).unwrap();
    let is_weight = |bytes: &[u8; 4]| (1e-7..0.2).contains(&f32::from_le_bytes(*bytes).abs());
    for line in fs::read_to_string(proc.join("maps")).unwrap().lines() {
        let Some((range, _)) = line.split_once(" rw-p") else { continue };
        let (low, high) = range.split_once('-').unwrap();
        let [low, high] = [low, high].map(|it| u64::from_str_radix(it, 16).unwrap());
        for at in (low..high).step_by(4096) {
            let mut start = [[0; 4]; 256];
            if memory.read_exact_at(start.as_flattened_mut(), at).is_ok()
                && start.iter().all(is_weight)
            {
                memory.write_all_at(&[start[0][3] ^ 0x80], at + 3).unwrap();
            }
        }
    }
    process.signal(Signal::CONT);
}

#[test]
fn a_corrupted_machine_is_sent_away_and_the_result_is_unchanged() {
    let pool = Pool::new();
    let leader = pool.lead("--config run.toml");
    let [_a, b] = ["a", "b"].map(|it| pool.join(it));
    pool.progresses();
    flip_signs(&b);
    assert_eq!(pool.exit_code(b), 1);
    assert!(pool.log("b").contains("hardware fault"), "{}", pool.log("b"));
    assert_eq!(pool.exit_code(pool.join("b")), 1);
    let _c = pool.join("c");
    pool.progresses();
    flip_signs(&leader);
    pool.wait("leader", "the leader tries again", 1);
    pool.progresses();
    leader.signal(Signal::TERM);
    assert_eq!(pool.exit_code(leader), 85);
    assert!(!pool.log("leader").contains("refused a:"), "{}", pool.log("leader"));
    pool.assert_same_as_alone(&pool.path("leader", "run"), "");
}

#[test]
fn a_crashed_machine_returns_and_an_operator_removes_another() {
    let pool = Pool::new();
    let leader = pool.lead("--config run.toml");
    fs::copy(pool.path("leader", "run.pool/invitation"), pool.path("leader", "first")).unwrap();
    let a = pool.join("a");
    let b = pool.join("b");
    pool.progresses();
    drop(b);
    pool.wait("leader", "interrupted by b", 1);
    let run = pool.path("leader", "run");
    let metrics = fs::read_to_string(run.join("metrics.jsonl")).unwrap();
    assert!(metrics.matches("\"grad_norm\"").count() as u64 <= newest(&run).progress.step + 10);
    let others = [pool.join("b"), pool.join("c")];
    pool.progresses();
    let operate = |args: &str| pool.exit_code(pool.start("operator", args));
    pool.poll("c in the status", || {
        assert_eq!(operate("status ../leader/run"), 0);
        pool.log("operator").contains("c has the ID").then_some(())
    });

    assert_eq!(operate("pool remove ../leader/run nobody"), 1);
    assert_eq!(operate("pool remove ../leader/run a"), 0);
    assert_eq!(pool.exit_code(a), 1);
    pool.progresses();
    assert_eq!(pool.exit_code(pool.join("a")), 1);
    let log = pool.log("leader");
    assert!(!log.contains("--resume") && log.contains("Z pool: a has joined"), "{log}");

    // After a restart of all, the first invitation admits only the machines that have stayed.
    drop((leader, others));
    fs::write(pool.path("leader", "log"), "").unwrap();
    let _leader = pool.lead("--config run.toml --resume-or-start");
    let rejoin = |name| pool.start(name, &format!("join ../leader/first --name {name}"));
    for (name, why) in [("a", "an operator has removed it"), ("d", "was revoked")] {
        assert_eq!(pool.exit_code(rejoin(name)), 1);
        assert!(pool.log(name).contains(why), "{}", pool.log(name));
    }
    assert_eq!(operate("pool readmit ../leader/run a"), 0);
    for name in ["b", "a"] {
        let _machine = rejoin(name);
        pool.wait("leader", &format!("{name} has joined"), 1);
    }
}

#[test]
fn file_errors_of_the_leader_pass() {
    let pool = Pool::new();
    fs::create_dir_all(pool.path("leader", "run.pool/machines.json")).unwrap();
    let _leader = pool.lead("--config run.toml");
    let _machines = ["a", "b"].map(|it| pool.join(it));
    pool.progresses();

    let [data, away, key] = ["data", "away", "run.pool/key"].map(|it| pool.path("leader", it));
    let secret = fs::read(&key).unwrap();
    fs::remove_file(&key).unwrap();
    fs::rename(&data, &away).unwrap();
    pool.wait("leader", "the leader tries again", 1);
    fs::rename(&away, &data).unwrap();
    pool.progresses();
    assert_eq!(pool.poll("key", || fs::read(&key).ok()), secret);
    assert!(!pool.log("leader").contains("--resume"), "{}", pool.log("leader"));
}

/// Streams a completion from the server that `machine` runs, without the fields that vary.
fn completion(pool: &Pool, machine: &str, request: &Value) -> impl Iterator<Item = Value> + use<> {
    pool.wait(machine, "/v1\n", 1);
    let log = pool.log(machine);
    let address = log.split_once("http://").unwrap().1.split_once('/').unwrap().0;
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let body = request.to_string();
    let head = format!("Host: {address}\r\nContent-Length: {}", body.len());
    write!(stream, "POST /v1/completions HTTP/1.0\r\n{head}\r\n\r\n{body}").unwrap();
    BufReader::new(stream).lines().filter_map(|line| {
        let mut chunk: Value = serde_json::from_str(line.unwrap().strip_prefix("data: ")?).ok()?;
        chunk.as_object_mut()?.retain(|key, _| key != "id" && key != "created");
        Some(chunk)
    })
}

#[test]
fn a_pool_serves_the_completions_of_one_machine_although_stages_are_lost() {
    let pool = Pool::new();
    pool.run("train --out run --config run.toml --set train.stop_after=5");
    let serve = "serve ../leader/run --address 127.0.0.1:0 --context 4096 --set device.threads=1";
    let _alone = pool.start("alone", serve);
    // The KV cache of a layer takes 8 MiB, so each machine has two.
    let memory = "56MiB";
    let lead = format!("pool start --dir run.pool --memory {memory} --listen {}", pool.port);
    let leader = pool.start("leader", &format!("{lead} {serve}"));
    pool.wait("leader", "4 of 6 layers do not fit", 1);
    let [a, b] = ["a", "b"].map(|name| pool.join_with(name, memory));
    pool.wait("leader", "serving", 1);
    // As a trainer would prune the checkpoint.
    pool.wait("alone", "/v1\n", 1);
    fs::remove_dir_all(pool.path("leader", "run")).unwrap();
    let _spares = ["c", "d"].map(|name| pool.join_with(name, memory));

    let object = json!({"type": "json_object"});
    let requests = [
        json!({"prompt": "1 4 9", "max_tokens": 1500, "temperature": 0, "seed": 0, "stream": true}),
        json!({"prompt": "16 25", "max_tokens": 40, "seed": 1, "n": 3, "stream": true}),
        json!({"prompt": "36 49 64", "seed": 2, "echo": true, "logprobs": 2, "stream": true}),
        json!({"prompt": "81", "seed": 3, "response_format": object, "stream": true}),
    ];
    let mut streams = requests.each_ref().map(|it| completion(&pool, "leader", it).peekable());
    streams[0].peek().unwrap();
    drop(a);
    pool.wait("leader", "serving", 2);
    b.signal(Signal::TERM);
    assert_eq!(pool.exit_code(b), 85);
    for (request, stream) in requests.iter().zip(streams) {
        // Choices interleave in any order, and the receipt comes with whichever ends last.
        let sorted = |mut chunks: Vec<Value>| {
            let last = chunks.last_mut().unwrap().as_object_mut().unwrap();
            let totals = ["neuroshard", "usage"].map(|key| last.remove(key));
            chunks.sort_by_key(|chunk| chunk["choices"][0]["index"].as_u64());
            chunks.extend(totals.into_iter().flatten());
            chunks
        };
        let expected = sorted(completion(&pool, "alone", request).collect());
        assert!(expected.iter().any(|chunk| chunk.to_string().contains("output_tokens")));
        assert_eq!(sorted(stream.collect()), expected);
    }
    leader.signal(Signal::TERM);
    assert_eq!(pool.exit_code(leader), 0);
}

#[test]
fn a_pool_refuses_f32_before_it_invites() {
    let pool = Pool::new();
    let train = "train --out run --config run.toml --set numerics.profile=f32";
    let refuses = |command: &str| {
        let line = format!("pool start --dir run.pool --listen 127.0.0.1:0 {command}");
        assert_eq!(pool.exit_code(pool.start("leader", &line)), 1, "{}", pool.log("leader"));
        assert!(!pool.path("leader", "run.pool").exists(), "{}", pool.log("leader"));
    };
    refuses(train);
    pool.wait("leader", "a pool needs grid", 1);
    pool.run(&format!("{train} --set train.stop_after=1"));
    refuses("serve run --address 127.0.0.1:0");
    pool.wait("leader", "pools need grid", 1);
}

#[test]
fn a_pool_checks_its_command() {
    let pool = Pool::new();
    for (command, advice) in [
        ("doctor", "a pool can run `train`"),
        ("serve run --memory 1GiB", "--memory goes directly after `pool start`"),
        ("train --set run.parent=a", "has no effect"),
    ] {
        assert_eq!(pool.exit_code(pool.start("leader", &format!("pool start {command}"))), 2);
        assert!(pool.log("leader").contains(advice), "{}", pool.log("leader"));
    }
}

#[test]
fn a_pool_trains_and_serves_a_lora_adapter() {
    let pool = Pool::new();
    pool.run("train --out base --config run.toml --set train.stop_after=2 --set model.tied=true");
    // The adapter is large, so that it needs several machines.
    let lora = "--from base --set model.lora_rank=40";
    let leader = pool.lead(&format!("{lora} --config run.toml"));
    let a = pool.join("a");
    pool.wait("leader", "do not fit on 2 machines", 1);
    let machines = (a, ["b", "c", "d"].map(|name| pool.join(name)));
    pool.progresses();
    leader.signal(Signal::TERM);
    assert_eq!(pool.exit_code(leader), 85);
    pool.assert_same_as_alone(&pool.path("leader", "run"), lora);

    let serve = "--address 127.0.0.1:0 --context 4096 --set device.threads=1";
    let _alone = pool.start("alone", &format!("serve ../leader/run {serve}"));
    let lead = format!("pool start --dir run.pool --memory 56MiB --listen {}", pool.port);
    let _leader = pool.start("leader", &format!("{lead} serve run {serve}"));
    pool.wait("leader", "serving", 1);
    let request = json!({"prompt": "1 4 9", "seed": 2, "logprobs": 2, "stream": true});
    let [pooled, alone] =
        ["leader", "alone"].map(|it| Vec::from_iter(completion(&pool, it, &request)));
    assert!(!alone.is_empty() && pooled == alone);
    drop(machines);
}
