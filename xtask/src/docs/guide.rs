//! `check-guide [PAGE]...`: follows the tutorials as a new user would, on small inputs. Then it
//! checks what they promise.

use std::fs;

use super::page::{Python, Script};
use super::sandbox::Sandbox;
use super::{ensure, is_selected};
use crate::process::{Run, read_file};
use crate::{Result, workspace};

struct Tutorial {
    page: &'static str,
    /// Phrases that the page quotes, and that its commands must print.
    quotes: &'static [&'static str],
    /// Checks its other promises, given what its commands have printed.
    check: fn(&Sandbox, &str) -> Result,
}

const TUTORIALS: &[Tutorial] = &[
    Tutorial {
        page: "docs/train/train-on-your-text.md",
        quotes: &["bits per byte"],
        check: |sandbox, _| check_dataset(sandbox).and_then(|()| check_runs(sandbox)),
    },
    Tutorial {
        page: "docs/start/fine-tune-a-model.md",
        quotes: &["90 chats"],
        check: check_chat_model,
    },
    Tutorial { page: "docs/train/run-an-experiment.md", quotes: &[], check: check_experiment },
    Tutorial {
        page: "docs/start/catch-a-cheater.md",
        quotes: &[
            "this key has signed a result that is provably wrong",
            "verdict     passed. Every file but the card",
            "DIFFERENT   david, round",
        ],
        check: |sandbox, _| {
            ensure(sandbox.path("demo/anna/genesis.toml").is_file(), "there is no genesis file")
        },
    },
    Tutorial {
        page: "docs/start/join-two-labs.md",
        quotes: &["will be fetched from the other members", "validators' fingerprint"],
        check: |sandbox, _| check_same_weights(sandbox),
    },
];

/// Whether this check runs the commands of a page.
pub(super) fn follows(page: &str) -> bool {
    TUTORIALS.iter().any(|tutorial| page == tutorial.page)
}

pub fn run(arguments: &[String]) -> Result {
    ensure(arguments.iter().all(|page| follows(page)), "there is no such tutorial")?;
    let sandbox = Sandbox::new(&workspace::program()?, "make_inputs")?;
    for tutorial in TUTORIALS.iter().filter(|tutorial| is_selected(tutorial.page, arguments)) {
        tutorial.follow(&sandbox).map_err(|error| format!("{}: {error}", tutorial.page))?;
    }
    println!("every block of the tutorials does what it says");
    Ok(())
}

impl Tutorial {
    fn follow(&self, sandbox: &Sandbox) -> Result {
        let page = read_file(self.page)?;
        let script = Script::from_page(&page, Python::Run);
        let output = script.run(self.page, sandbox)?;
        for quote in self.quotes {
            ensure(page.contains(quote), &format!("it no longer says {quote:?}"))?;
            ensure(output.contains(quote), &format!("no command prints {quote:?}:\n{output}"))?;
        }
        (self.check)(sandbox, &output)
    }
}

/// Runs the program with arguments that contain no spaces, and returns its stdout.
fn neuroshard(sandbox: &Sandbox, arguments: &str) -> Result<String> {
    sandbox.neuroshard(arguments).read()
}

/// Preparation is reproducible, and verification finds a flipped bit.
fn check_dataset(sandbox: &Sandbox) -> Result {
    let shown = neuroshard(sandbox, "status data/books")?;
    let root = shown.lines().find_map(|line| line.trim().strip_prefix("root "));
    let root = root.and_then(|rest| rest.split_whitespace().next()).unwrap_or_default();
    ensure(root.len() == 64, &format!("`status` prints no root:\n{shown}"))?;

    neuroshard(sandbox, "prepare books --out data/again")?;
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
        let output = neuroshard(sandbox, &format!("verify {run}/checkpoints/00000100"))?;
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
    let has_finished = sandbox.path("runs/longer/checkpoints/00000120").is_dir();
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
        .neuroshard("chat runs/chats --temperature 0")
        .arg("Where can I find the library?")
        .read()?;
    let taught = format!(r#""assistant", "content": "{answer}""#);
    let chats = read_file(sandbox.path("chats.jsonl"))?;
    ensure(chats.contains(&taught), &format!("the chat model says: {answer}"))?;
    // On a busy machine, llama.cpp may exit before it has printed its mark.
    let rest = output.rsplit_once(&format!("assistant\n{answer}")).map(|(_, rest)| rest.trim());
    let agrees = rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("[end of text]"));
    ensure(agrees, &format!("llama.cpp does not say {answer}:\n{output}"))
}

/// The table has every run on every text, and the cooldown ends like the unbroken run.
fn check_experiment(sandbox: &Sandbox, _: &str) -> Result {
    let table = read_file(sandbox.path("table.csv"))?;
    for text in [",books,", ",code,", ",wiki,"] {
        ensure(table.matches(text).count() == 3, &format!("{text} lacks a run:\n{table}"))?;
    }
    let job = read_file(sandbox.path(".slurm/jobs"))?;
    ensure(job.contains("#SBATCH --array=1-3"), "the job is no array of three runs")?;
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
