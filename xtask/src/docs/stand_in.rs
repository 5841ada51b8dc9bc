//! `stand-in DIR PROGRAM ARGUMENTS`: the programs that `check-docs` puts first in `PATH`.
//!
//! `neuroshard` runs the real program on a tiny model for a few steps, `mpirun` and `sbatch` start
//! the ranks as threads, and `curl` finds the server on the port that it really got. `HOME` is the
//! sandbox.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::time::Duration;
use std::{env, thread};

use super::words;
use crate::Result;
use crate::process::{Run, cmd, read_file};

/// The programs that have a stand-in.
pub(super) const PROGRAMS: [&str; 4] = ["neuroshard", "curl", "mpirun", "sbatch"];
/// The environment variable with the path of the real `neuroshard`.
pub(super) const PROGRAM: &str = "REAL_NEUROSHARD";
/// The environment variable with the path of the real `curl`.
pub(super) const CURL: &str = "REAL_CURL";

const ONE_THREAD: &str = "device.threads=1 parallel.oversubscribe=true";
const TINY_MODEL: &str =
    "model.width=24 model.heads=3 model.kv_heads=1 model.ffn=32 train.eval_sequences=2";
/// The run whose steps the documented audits name.
const AUDITED_RUN: &str = "runs/proved";
/// The address in the docs, which may be taken on this machine.
const DOCUMENTED_ADDRESS: &str = "127.0.0.1:8000";
const ANY_PORT: &str = "127.0.0.1:0";
/// The exit code of a command that was understood, but has failed.
const FAILED: i32 = 1;
/// The exit code of a trainer that was stopped and can resume.
const STOPPED: i32 = 85;
/// The exit code of `status` if no node is running.
const NOT_RUNNING: i32 = 3;

pub fn run(arguments: &[String]) -> Result {
    let [dir, name, arguments @ ..] = arguments else {
        return Err("this command is internal to check-docs".into());
    };
    env::set_current_dir(dir)?;
    match (name.as_str(), arguments) {
        ("neuroshard", _) => neuroshard(arguments),
        ("curl", _) => Err(curl(arguments)?.exec().into()),
        ("mpirun", [flag, ranks, program, arguments @ ..]) if flag == "-np" => {
            Err(cmd!(program).args(arguments).args(["--ranks", ranks]).exec().into())
        }
        ("sbatch", _) => sbatch(arguments),
        _ => Err(format!("there is no stand-in for `{name} {}`", arguments.join(" ")).into()),
    }
}

/// The arguments of `neuroshard`.
struct Arguments(Vec<String>);

impl Arguments {
    fn word(&self, index: usize) -> &str {
        self.0.get(index).map_or("", String::as_str)
    }

    fn has(&self, prefix: &str) -> bool {
        self.0.iter().any(|word| word.starts_with(prefix))
    }

    fn value_of(&self, flag: &str) -> Option<&str> {
        self.0.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1].as_str())
    }

    /// Whether the command creates a model, whose size can then be chosen.
    fn starts_from_scratch(&self) -> bool {
        !self.has("--resume") && !self.0.iter().any(|word| word == "--from")
    }

    fn set(&mut self, settings: &str) {
        for setting in words(settings) {
            self.0.extend(["--set".to_owned(), setting]);
        }
    }

    fn command(&self) -> Result<Command> {
        let mut command = cmd!(env::var(PROGRAM)?);
        command.args(&self.0);
        Ok(command)
    }
}

fn neuroshard(documented: &[String]) -> Result {
    let mut arguments = shrink(documented)?;
    let first = arguments.word(0).to_owned();
    let second = arguments.word(1).to_owned();
    match (first.as_str(), second.as_str()) {
        // No host has printed an address here.
        ("join", "ADDRESS") => return run_accepting(&mut arguments.command()?, FAILED),
        ("join", _) => return run_briefly(&arguments),
        ("status", _) => return run_accepting(&mut arguments.command()?, NOT_RUNNING),
        ("federation", "start") => {
            if arguments.value_of("--only") != Some("node") {
                arguments.set(ONE_THREAD);
            }
            return run_briefly(&arguments);
        }
        ("train", _) => return train(arguments),
        ("demo", _) => return demo(arguments),
        ("federation" | "ledger", _) if needs_running_member(&arguments) => {
            return run_accepting(&mut arguments.command()?, FAILED);
        }
        ("serve", run) if run.starts_with("runs") => return serve(arguments),
        ("chat", _) => shorten_chat(&mut arguments),
        ("pool", "start") => return lead_pool(&arguments),
        // No machine has joined the pool here.
        ("pool", "remove" | "readmit") => return run_accepting(&mut arguments.command()?, FAILED),
        ("proxy", server) if server.starts_with("KEY@") => return proxy(),
        ("federation", "create") => return create(arguments),
        ("prepare", _) => {
            remove(arguments.value_of("--out"));
            // The runs of the setup were trained on this dataset, so it must come out the same.
            if arguments.value_of("--out") == Some("data/books") && !arguments.has("--vocab-size") {
                arguments.0.push("--vocab-size=600".into());
            }
        }
        // The job would resume the run of run.toml, which was begun on fewer ranks.
        ("launch", _) => remove(Some("runs/file")),
        ("export", _) => remove(Some(arguments.word(2))),
        ("bench", _) if !arguments.has("--check") => arguments.0.push("--quick".into()),
        _ => {}
    }
    Err(arguments.command()?.exec().into())
}

/// Replaces sizes with small ones, and placeholders with real values.
fn shrink(documented: &[String]) -> Result<Arguments> {
    // Documented audits name steps of a run with receipts, so that run keeps its length.
    // So does a genesis from a model, whose steps must stay a multiple of its round.
    let has = |wanted: &str| documented.iter().any(|word| word == wanted);
    let keeps_steps = has(AUDITED_RUN) || (has("create") && has("--from"));
    let mut member_dir = "member";
    let mut flag = "";
    let mut shrunk = Vec::new();
    for documented_word in documented {
        // Tests that run at the same time may have a node on the default port.
        let word = &documented_word.replace("4919", "14919");
        let (key, value) = word.split_once('=').unwrap_or_default();
        shrunk.push(match (flag, key) {
            (_, "train.tokens") => "train.tokens=2000".into(),
            (_, "train.steps" | "train.stop_after") if !keeps_steps => match value.parse::<u64>() {
                Ok(steps @ 1..) => format!("{key}={}", steps / 250 + 1),
                _ => word.clone(),
            },
            (_, "device.kind") if value == "cuda" => "device.kind=cpu".into(),
            ("--steps", _) if !keeps_steps => (word.parse::<u64>()? / 250 + 1).to_string(),
            ("--tokens", _) if has("train") => "2000".into(),
            ("--size", _) if has("train") => "nano".into(),
            ("--vocab-size", _) => "600".into(),
            ("--minutes", _) => "0.1".into(),
            ("--outputs", _) => "1000".into(),
            ("--encrypted", _) => ANY_PORT.into(),
            ("--member", name) if value.starts_with("KEY") => {
                let key = cmd!(env::var(PROGRAM)?, "key", member_dir).read()?;
                member_dir = "other";
                let (_, address) = value.split_once('@').ok_or("a member has no address")?;
                format!("{name}={key}@{address}")
            }
            _ => word.clone(),
        });
        flag = documented_word;
    }
    Ok(Arguments(shrunk))
}

/// Founds a federation. If the command also starts it, it is stopped once it has said what to do
/// next.
fn create(mut arguments: Arguments) -> Result {
    let starts = !arguments.has("--out") && !arguments.has("--no-start");
    // Other commands of the pages have their own member in the default directory.
    if !arguments.has("--out") && !arguments.has("--dir") {
        arguments.0.extend(["--dir".into(), "created".into()]);
    }
    remove(arguments.value_of("--out"));
    remove(arguments.value_of("--dir"));
    if arguments.starts_from_scratch() {
        shrink_federation(&mut arguments);
        arguments.set("model.head_dim=8 optim.schedule=constant");
        // The pages start a member's trainer on up to four ranks.
        arguments.set("train.batch_sequences=4");
    }
    if !starts {
        return Err(arguments.command()?.exec().into());
    }
    remove(Some("invitation.txt"));
    let mut member = arguments.command()?.stdout(Stdio::piped()).spawn()?;
    for line in BufReader::new(member.stdout.take().ok_or("no output")?).lines() {
        if line? == "next:" {
            cmd!("kill", member.id().to_string()).run()?;
        }
    }
    process::exit(member.wait()?.code().ok_or("killed by a signal")?)
}

fn shrink_federation(arguments: &mut Arguments) {
    arguments.set(TINY_MODEL);
    arguments.set("model.layers=1 train.seq_len=16 train.batch_sequences=2 outer.inner_steps=2");
}

fn train(mut arguments: Arguments) -> Result {
    let rank = env::var("NEUROSHARD_RANK").ok();
    arguments.set(ONE_THREAD);
    if !arguments.has("--resume") && rank.as_deref().is_none_or(|rank| rank == "0") {
        remove(Some(&run_dir(&arguments)));
        remove(Some("runs/file"));
    }
    if arguments.starts_from_scratch() {
        arguments.set(TINY_MODEL);
        arguments.set("model.layers=4 model.head_dim=8");
        let seq_len = if arguments.has(AUDITED_RUN) { 4 } else { 32 };
        if !arguments.has("--seq-len") {
            arguments.set(&format!("train.seq_len={seq_len}"));
        }
        let is_length = |word: &String| word.contains("train.steps=") || word.contains(".tokens=");
        let has_budget = arguments.has("--steps") || arguments.has("--tokens");
        if !has_budget && !arguments.0.iter().any(is_length) {
            arguments.set("train.steps=4");
        }
    }
    let mut command = arguments.command()?;
    if let Some(rank) = rank {
        // Ranks that a page starts one by one all run here. Rank 0 waits for the others in the
        // background.
        command.env("NEUROSHARD_RENDEZVOUS", format!("file://{}", home()?.join("meet").display()));
        if rank == "0" {
            let log = File::create(home()?.join("rank-0.log"))?;
            command.stdout(log.try_clone()?).stderr(log).spawn()?;
            return Ok(());
        }
    }
    Err(command.exec().into())
}

fn run_dir(train: &Arguments) -> String {
    let set = train.0.iter().rev().find_map(|word| word.strip_prefix("run.dir="));
    if let Some(dir) = train.value_of("--out").or(set) {
        return dir.to_owned();
    }
    let data = Path::new(train.word(1)).file_stem().filter(|_| !train.word(1).starts_with('-'));
    format!("runs/{}", data.map_or("default".into(), |name| name.to_string_lossy()))
}

fn demo(mut arguments: Arguments) -> Result {
    if arguments.has("--pool") {
        arguments.set("train.steps=4");
    } else if arguments.starts_from_scratch() {
        shrink_federation(&mut arguments);
    }
    if arguments.command()?.status()?.success() {
        return Ok(());
    }
    // On a busy machine no round may end within seconds. Then new members get a minute.
    remove(arguments.value_of("--dir"));
    if let Some(minutes) = arguments.0.iter_mut().find(|word| *word == "0.1") {
        *minutes = "1".into();
    }
    Err(arguments.command()?.exec().into())
}

/// There is no terminal, and the small models have no room for a chat template.
fn shorten_chat(arguments: &mut Arguments) {
    let has_prompt = arguments.0.get(2).is_some_and(|word| !word.starts_with("--"));
    if !has_prompt && !arguments.has("--prompts") {
        arguments.0.insert(2, "It was".into());
    }
    if !arguments.has("--tokens") {
        arguments.0.push("--tokens=8".into());
    }
}

/// Runs the leader of a pool alone, on a free port.
fn lead_pool(arguments: &Arguments) -> Result {
    let is_command = |word: &String| ["train", "serve", "federation"].contains(&word.as_str());
    let start = arguments.0.iter().position(is_command).ok_or("the pool has no command")?;
    let (pool, command) = arguments.0.split_at(start);
    let mut command = Arguments(command.to_vec());
    command.set(if command.word(0) == "serve" { "device.threads=1" } else { ONE_THREAD });
    let is_run = command.word(0) == "train";
    if is_run {
        remove(command.value_of("--out"));
        if !command.has("--tokens") {
            command.0.push("--steps=4".into());
        }
        command.set(TINY_MODEL);
        command.set("model.layers=4 model.head_dim=8 train.seq_len=32");
    } else if command.word(0) == "serve" {
        command.0.push(format!("--address={ANY_PORT}"));
    }
    let all = Arguments([pool, &[format!("--listen={ANY_PORT}")], &command.0].concat());
    if is_run { Err(all.command()?.exec().into()) } else { run_briefly(&all) }
}

/// Whether a command changes a running federation. None runs here, so the program only has to
/// understand the command.
fn needs_running_member(arguments: &Arguments) -> bool {
    match arguments.word(1) {
        "invite" => arguments.has("--volunteer") || arguments.has("--places"),
        "pause" | "resume" => true,
        "vote" => !arguments.word(2).is_empty(),
        verb => ["propose", "leave", "transfer", "owner", "submit"].contains(&verb),
    }
}

/// For commands that run until they are stopped.
fn run_briefly(arguments: &Arguments) -> Result {
    let mut command = cmd!("timeout", "--preserve-status", "2", env::var(PROGRAM)?);
    run_accepting(command.args(&arguments.0), STOPPED)
}

/// Exits with the command's code, unless that is `accepted`.
fn run_accepting(command: &mut Command, accepted: i32) -> Result {
    match command.status()?.code() {
        Some(code) if code == accepted => Ok(()),
        Some(code) => process::exit(code),
        None => Err("killed by a signal".into()),
    }
}

/// Leaves a server running for the commands that follow, in place of any earlier one.
fn serve(mut arguments: Arguments) -> Result {
    let home = home()?;
    stop_servers(&home);
    if !arguments.has("--encrypted") {
        arguments.0.extend(["--encrypted".into(), ANY_PORT.into()]);
    }
    start_server(arguments.command()?.args(["--context", "256"]), "server.log")?;
    // The examples of `audit` name a saved response.
    let request = words(&format!("http://{DOCUMENTED_ADDRESS}/v1/completions -d {{}}"));
    curl(&request)?.stdout(File::create(home.join("answer.json"))?).run()
}

/// Starts a proxy for the running server. Later requests go through it.
fn proxy() -> Result {
    let log = read_file(home()?.join("server.log"))?;
    let announcement = log.lines().find(|line| line.starts_with("others "));
    let server = announcement.and_then(|line| line.rsplit(' ').next());
    let server = server.ok_or("the server announced no encrypted address")?;
    start_server(&mut cmd!(env::var(PROGRAM)?, "proxy", server), "proxy.log")
}

/// Starts a server on a free port, waits until it listens, and makes it the target of `curl`.
#[allow(clippy::zombie_processes, reason = "the server outlives this process")]
fn start_server(command: &mut Command, log: &str) -> Result {
    let home = home()?;
    let log = home.join(log);
    fs::remove_file(&log).ok();
    let mut server = command.args(["--address", ANY_PORT]).stdout(File::create(&log)?).spawn()?;
    let mut pids = File::options().create(true).append(true).open(home.join("server.pids"))?;
    writeln!(pids, "{}", server.id())?;
    loop {
        let output = read_file(&log)?;
        let announcement = output.lines().find(|line| line.starts_with("serves"));
        if let Some(url) = announcement.and_then(|line| line.strip_suffix("/v1"))
            && let Some((_, port)) = url.rsplit_once(':')
        {
            return Ok(fs::write(home.join("server.port"), port)?);
        }
        if let Some(status) = server.try_wait()? {
            return Err(format!("the server exited ({status})").into());
        }
        thread::sleep(Duration::from_millis(100));
    }
}

/// Stops the servers that were started in the sandbox `home`.
pub(super) fn stop_servers(home: &Path) {
    let path = home.join("server.pids");
    if let Ok(pids) = read_file(&path) {
        cmd!("sh", "-c", r#"kill "$@""#, "kill").args(pids.lines()).succeeds();
        fs::remove_file(path).ok();
    }
}

fn curl(arguments: &[String]) -> Result<Command> {
    let address = format!("127.0.0.1:{}", read_file(home()?.join("server.port"))?);
    let mut command = cmd!(env::var(CURL)?, "--silent", "--show-error", "--fail-with-body");
    command.args(arguments.iter().map(|word| word.replace(DOCUMENTED_ADDRESS, &address)));
    Ok(command)
}

/// `sbatch [--OPTION=VALUE...] SCRIPT ARGUMENTS...`: trains on as many ranks as the job would have.
fn sbatch(arguments: &[String]) -> Result {
    let script_index = arguments.iter().position(|word| !word.starts_with("--"));
    let (options, rest) = arguments.split_at(script_index.ok_or("sbatch has no script")?);
    let script = read_file(&rest[0])?;
    let directives = script.lines().filter_map(|line| line.strip_prefix("#SBATCH "));
    let options: Vec<&str> = options.iter().map(String::as_str).chain(directives).collect();
    let number = |prefix: &str| -> Result<usize> {
        let value = options.iter().find_map(|option| option.strip_prefix(prefix));
        Ok(value.ok_or_else(|| format!("{} does not set {prefix}", rest[0]))?.parse()?)
    };
    let ranks = number("--nodes=")? * number("--ntasks-per-node=")?;

    let is_member = rest[0].ends_with("/trainer.sbatch");
    let mut train = words(if is_member { "federation start --only trainer" } else { "train" });
    train.extend_from_slice(&rest[1..]);
    train.extend(["--ranks".into(), ranks.to_string()]);
    neuroshard(&train)
}

fn home() -> Result<PathBuf> {
    Ok(env::var("HOME")?.into())
}

/// Removes the output of an earlier page, which the program would refuse to overwrite.
fn remove(path: Option<&str>) {
    if let Some(path) = path {
        fs::remove_file(path).or_else(|_| fs::remove_dir_all(path)).ok();
    }
}
