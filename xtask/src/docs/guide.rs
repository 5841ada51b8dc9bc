//! `check-guide`: follows the tutorials block by block, as a new user would, with small models and
//! fewer steps. Then it checks what they promise.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::{Block, Sandbox, code_blocks, first_command, words};
use crate::process::{Run, cmd, read_file};
use crate::{Result, tools, workspace};

struct Tutorial {
    page: &'static str,
    /// Replacements that make it fast, and let it run offline and unattended. Each must match, so
    /// the two cannot drift apart.
    shortcuts: &'static [(&'static str, &'static str)],
    /// Phrases that the page quotes, and that its commands must print.
    quotes: &'static [&'static str],
    /// Checks its other promises, given what its commands have printed.
    check: fn(&Sandbox, &str) -> Result,
}

/// In this order, because the first one trains the model that the second one fine-tunes.
const TUTORIALS: [Tutorial; 5] = [TRAIN, FINE_TUNE, EXPERIMENT, CATCH_A_CHEATER, JOIN_TWO_LABS];

const TRAIN: Tutorial = Tutorial {
    page: "docs/train/train-on-your-text.md",
    shortcuts: &[
        ("--vocab-size 4096", "--vocab-size 600"),
        ("preset = \"nano\"", "preset = \"nano\"\nlayers = 2"),
        ("steps = 400 ", "steps = 24 "),
        ("stop_after=200", "stop_after=12"),
        ("eval_every = 100", "eval_every = 12"),
        ("checkpoint_every = 100", "checkpoint_every = 12"),
        ("seq_len = 256", "seq_len = 64"),
        ("--steps 100", "--steps 2"),
        ("train book.txt\n", "train book.txt --steps 2\n"),
    ],
    quotes: &["bits per byte"],
    check: |sandbox, _| check_dataset(sandbox).and_then(|()| check_runs(sandbox)),
};

const FINE_TUNE: Tutorial = Tutorial {
    page: "docs/start/fine-tune-a-model.md",
    shortcuts: &[
        ("HuggingFaceTB/SmolLM2-135M-Instruct", "runs/books"),
        // This model knows too little for an adapter.
        ("--lora 16 --batch 1 --steps 80", "--seq-len 128 --batch 1 --steps 160 --lr 0.002"),
    ],
    quotes: &["90 chats"],
    check: check_chat_model,
};

const EXPERIMENT: Tutorial = Tutorial {
    page: "docs/train/run-an-experiment.md",
    shortcuts: &[
        ("--steps 200", "--steps=40 --seq-len 32 --batch 4"),
        ("stop_after=160", "stop_after=32"),
        ("--steps 40 --out", "--steps 8 --out"),
        // scripts/lab/slurm.sh submits it.
        ("launch --array", "launch --dry-run --array"),
    ],
    quotes: &[],
    check: check_experiment,
};

const CATCH_A_CHEATER: Tutorial = Tutorial {
    page: "docs/start/catch-a-cheater.md",
    shortcuts: &[(
        "demo --dir demo\n",
        "demo --dir demo --set=model.{width=32,layers=1,ffn=64} \
         --set=train.{seq_len=16,batch_sequences=2,eval_sequences=2}\n",
    )],
    quotes: &[
        "this key has signed a result that is provably wrong",
        "verdict     passed. Every file but the card",
        "DIFFERENT   david, round",
    ],
    check: |sandbox, _| {
        ensure(sandbox.path("demo/anna/genesis.toml").is_file(), "there is no genesis file")
    },
};

const JOIN_TWO_LABS: Tutorial = Tutorial {
    page: "docs/start/join-two-labs.md",
    shortcuts: &[
        ("curl -Lo book.txt ", "true "),
        // The two terminals become background jobs. A vote ends the run once Jena has taken part.
        (
            "create book.txt --dir bern\n",
            "create book.txt --dir bern --tokens 1M --set=model.{width=24,heads=3,kv_heads=1} \
             --set=model.{head_dim=8,layers=1,ffn=32} --set=train.{seq_len=64,batch_sequences=1} \
             --set=outer.inner_steps=2 >bern.log 2>&1 &
             echo $! >bern.pid
             until [ -s invitation.txt ]; do kill -0 $!; sleep 0.2; done\n",
        ),
        (
            "--dir jena --name jena\n",
            "--dir jena --name jena &
             jena=$!
             trap 'kill $jena $(cat bern.pid); wait $jena || true' EXIT
             await() {
               until grep -q \"$2\" <(neuroshard status $1); do kill -0 $jena; sleep 0.5; done
             }
             await jena '^round .* counted.* jena'
             neuroshard federation propose bern --set federation.tokens=1 --yes
             await bern 'trainer  *done'
             await jena 'trainer  *done'\n",
        ),
    ],
    quotes: &["will be fetched from the other members", "validators' fingerprint"],
    check: |sandbox, _| check_same_weights(sandbox),
};

/// Marks a command that must exit with code 1.
const FAILS: &str = "# fails";
/// Only detects hangs.
const TIMEOUT_S: &str = "600";

/// Whether this check runs the commands of a page.
pub(super) fn follows(page: &Path) -> bool {
    TUTORIALS.iter().any(|tutorial| page == tutorial.page)
}

pub fn run(_: &[String]) -> Result {
    let mut sandbox = Sandbox::new()?;
    symlink(workspace::program()?, sandbox.path("bin/neuroshard"))?;
    fs::copy("docs/internals/ledger.md", sandbox.path("book.txt"))?;
    fs::copy("docs/internals/consensus.md", sandbox.path("wiki.txt"))?;
    cmd!("cp", "-r", "crates/kernels/src/ops", sandbox.path("code")).run()?;
    sandbox.set_variable("HF_HOME", sandbox.path("cache"));
    sandbox.set_variable("HF_HUB_OFFLINE", "1");
    sandbox.set_variable("no_proxy", "127.0.0.1");
    for tutorial in &TUTORIALS {
        tutorial.follow(&sandbox).map_err(|error| format!("{}: {error}", tutorial.page))?;
    }
    println!("every block of the tutorials does what it says");
    Ok(())
}

impl Tutorial {
    fn follow(&self, sandbox: &Sandbox) -> Result {
        let page = self.shortened_page()?;
        let mut output = String::new();
        for block in code_blocks(&page) {
            let can_run = match block.language.as_str() {
                "sh" => !block.code.contains("llama-") || tools::require(&["llama-cpp"]),
                "python" => tools::require(&["python-clients"]),
                _ => false,
            };
            if can_run {
                output += &run_block(sandbox, &block)?;
            }
        }
        for quote in self.quotes {
            ensure(page.contains(quote), &format!("it no longer says {quote:?}"))?;
            ensure(output.contains(quote), &format!("no command prints {quote:?}:\n{output}"))?;
        }
        (self.check)(sandbox, &output)
    }

    fn shortened_page(&self) -> Result<String> {
        let mut page = read_file(self.page)?;
        for (text, replacement) in self.shortcuts {
            ensure(page.contains(text), &format!("it no longer says {text:?}"))?;
            page = page.replace(text, replacement);
        }
        Ok(page)
    }
}

/// Returns what the block printed.
fn run_block(sandbox: &Sandbox, block: &Block) -> Result<String> {
    println!("-- {}", first_command(&block.code));
    let mut command = sandbox.command("timeout");
    command.arg(TIMEOUT_S);
    if block.language == "python" {
        command.args(["clients-python", "-c", &block.code]);
    } else {
        let script = block.code.replace(FAILS, "&& exit 1 || [ $? = 1 ]");
        command.args(["bash", "-euo", "pipefail", "-c", &script]);
    }
    let (code, output) = sandbox.capture(&mut command)?;
    ensure(code == Some(0), &format!("this block failed:\n{}\n--\n{output}", block.code))?;
    Ok(output)
}

fn ensure(holds: bool, problem: &str) -> Result {
    if holds { Ok(()) } else { Err(problem.into()) }
}

/// Runs the program with arguments that contain no spaces, and returns its stdout.
fn neuroshard(sandbox: &Sandbox, arguments: &str) -> Result<String> {
    sandbox.command(sandbox.path("bin/neuroshard")).args(words(arguments)).read()
}

/// Preparation is reproducible, and verification finds a flipped bit.
fn check_dataset(sandbox: &Sandbox) -> Result {
    let shown = neuroshard(sandbox, "status data/books")?;
    let root = shown.lines().find_map(|line| line.trim().strip_prefix("root "));
    let root = root.and_then(|rest| rest.split_whitespace().next()).unwrap_or_default();
    ensure(root.len() == 64, &format!("`status` prints no root:\n{shown}"))?;

    sandbox
        .command(sandbox.path("bin/neuroshard"))
        .args(words("prepare books --out data/again --vocab-size 600"))
        .read()?;
    let again = neuroshard(sandbox, "status data/again")?;
    ensure(again.contains(root), "a second preparation has another root")?;

    let shard = sandbox.path("data/again/shard-000000.tokens");
    let mut bytes = fs::read(&shard)?;
    *bytes.get_mut(5000).ok_or("the shard is too short")? ^= 1;
    fs::write(&shard, bytes)?;
    let Err(error) = neuroshard(sandbox, "verify data/again") else {
        return ensure(false, "`verify` misses a flipped bit");
    };
    let names_shard = error.to_string().contains("shard-000000.tokens");
    ensure(names_shard, &format!("the corrupt shard is not named: {error}"))
}

/// Stopping and resuming does not change the result, and the runs leave the promised files.
fn check_runs(sandbox: &Sandbox) -> Result {
    let final_hash = |run: &str| -> Result<String> {
        let output = neuroshard(sandbox, &format!("verify {run}/checkpoints/00000024"))?;
        Ok(output.split_whitespace().nth(2).unwrap_or_default().to_owned())
    };
    neuroshard(sandbox, "train --config run.toml --set run.dir=runs/whole")?;
    let uninterrupted = final_hash("runs/whole")?;
    ensure(uninterrupted.len() == 64, "`verify` prints no hash")?;
    ensure(final_hash("runs/books")? == uninterrupted, "stopping changed the result")?;

    let has_events = fs::read_dir(sandbox.path("runs/books"))?
        .flatten()
        .any(|entry| entry.file_name().to_string_lossy().starts_with("events.out.tfevents."));
    ensure(has_events, "the run has no TensorBoard events")?;
    let has_finished = sandbox.path("runs/longer/checkpoints/00000026").is_dir();
    ensure(has_finished, "the longer run did not finish")?;

    let report = read_file(sandbox.path("report.html"))?;
    ensure(!report.is_empty(), "the report is empty")?;
    let is_self_contained = !report.contains("src=\"http") && !report.contains("href=\"http");
    ensure(is_self_contained, "the report refers to the network")?;
    ensure(!read_file(sandbox.path("loss.svg"))?.is_empty(), "the loss chart is empty")
}

/// The fine-tuned model gives one of the answers that it was taught, and llama.cpp agrees.
fn check_chat_model(sandbox: &Sandbox, output: &str) -> Result {
    let answer = sandbox
        .command(sandbox.path("bin/neuroshard"))
        .args(words("chat runs/chats --temperature 0"))
        .arg("Where can I find the library?")
        .read()?;
    let taught = format!(r#""assistant", "content": "{answer}""#);
    let chats = read_file(sandbox.path("chats.jsonl"))?;
    ensure(chats.contains(&taught), &format!("the chat model says: {answer}"))?;
    if tools::require(&["llama-cpp"]) {
        let agrees = output.contains(&format!("{answer} [end of text]"));
        ensure(agrees, &format!("llama.cpp does not say {answer}:\n{output}"))?;
    }
    Ok(())
}

/// The table has every run on every text, and the cooldown ends like the unbroken run.
fn check_experiment(sandbox: &Sandbox, output: &str) -> Result {
    let table = read_file(sandbox.path("table.csv"))?;
    for text in [",books,", ",code,", ",wiki,"] {
        ensure(table.matches(text).count() == 3, &format!("{text} lacks a run:\n{table}"))?;
    }
    ensure(output.contains("#SBATCH --array=1-3"), "the job is no array of three runs")?;
    neuroshard(sandbox, "train --resume study/trunk --set train.stop_after=0")?;
    let weights = |run: &str| {
        fs::read(sandbox.path("study").join(run).join("checkpoints/00000040/weights.safetensors"))
    };
    ensure(weights("trunk")? == weights("cooled")?, "the cooldown has other weights")
}

/// Both labs end with the same weights.
fn check_same_weights(sandbox: &Sandbox) -> Result {
    neuroshard(sandbox, "export bern bern-hf")?;
    let weights = |export: &str| fs::read(sandbox.path(export).join("model.safetensors"));
    ensure(weights("bern-hf")? == weights("whale-hf")?, "the labs have different weights")
}
