//! `check-guide`: follows the tutorial block by block, as a new user would, on a small corpus and
//! with fewer steps. Then it checks what the tutorial promises.

use std::os::unix::fs::symlink;
use std::{fs, process};

use super::{Block, Sandbox, code_blocks, first_command, words};
use crate::process::{Run, read_file};
use crate::{Result, tools, workspace};

const PAGE: &str = "docs/tutorial/getting-started.md";

/// Replacements that make the tutorial fast. Each must match, so the two cannot drift apart.
const SHORTCUTS: &[(&str, &str)] = &[
    ("--vocab-size 4096", "--vocab-size 600"),
    ("steps = 400 ", "steps = 24 "),
    ("stop_after=200", "stop_after=12"),
    ("eval_every = 100", "eval_every = 12"),
    ("checkpoint_every = 100", "checkpoint_every = 12"),
    ("seq_len = 256", "seq_len = 64"),
    ("--steps 600", "--steps 6"),
    ("train.eval_every=30", "train.eval_every=3"),
    ("--steps 100", "--steps 2"),
    ("range(10, 70)", "range(10, 20)"),
    ("pairs[:200]", "pairs[:4]"),
    ("pairs[200:]", "pairs[4:]"),
    ("train book.txt\n", "train book.txt --steps 2\n"),
    ("--out runs/chat\n", "--out runs/chat --seq-len 64 --steps 40 --batch 1 --lr 0.001\n"),
];

/// The blocks that need other programs, and what they printed.
struct Clients {
    has_python: bool,
    has_llama_cpp: bool,
    lm_eval_output: String,
    llama_cpp_output: String,
}

pub fn run(_: &[String]) -> Result {
    let program = workspace::program()?;
    let mut clients = Clients {
        has_python: tools::require(&["python-clients"]),
        has_llama_cpp: tools::require(&["llama-cpp"]),
        lm_eval_output: String::new(),
        llama_cpp_output: String::new(),
    };
    let mut sandbox = Sandbox::new()?;
    symlink(program, sandbox.path("bin/neuroshard"))?;
    fs::copy(PAGE, sandbox.path("book.txt"))?;
    sandbox.set_variable("HF_HOME", sandbox.path("cache"));
    sandbox.set_variable("HF_DATASETS_OFFLINE", "1");
    sandbox.set_variable("no_proxy", "127.0.0.1");

    let mut blocks = code_blocks(&shortened_page()?);
    blocks.retain(|block| block.language == "sh" || block.language == "python");
    let (build, blocks) = blocks.split_first().ok_or("the tutorial has no commands")?;
    ensure(build.code.contains("cargo build"), "the first block is not the build")?;
    for block in blocks {
        let runs = |program: &str| block.code.lines().any(|line| line.starts_with(program));
        let needs_python = block.language == "python" || runs("lm_eval ");
        if (needs_python && !clients.has_python) || (runs("llama-") && !clients.has_llama_cpp) {
            continue;
        }
        let output = run_block(&sandbox, block)?;
        if runs("lm_eval ") {
            clients.lm_eval_output += &output;
        }
        if runs("llama-") {
            clients.llama_cpp_output += &output;
        }
    }

    check_dataset(&sandbox)?;
    check_runs(&sandbox)?;
    check_chat_model(&sandbox, &clients)?;
    println!("every block of the tutorial does what it says");
    Ok(())
}

fn shortened_page() -> Result<String> {
    let mut page = read_file(PAGE)?;
    for (text, replacement) in SHORTCUTS {
        ensure(page.contains(text), &format!("it no longer says {text:?}"))?;
        page = page.replace(text, replacement);
    }
    // The documented port may be taken. This one is below the range of ephemeral ports.
    let port = 10_000 + process::id() % 10_000;
    ensure(page.contains("127.0.0.1:8000"), "it no longer uses port 8000")?;
    Ok(page.replace("127.0.0.1:8000", &format!("127.0.0.1:{port}")))
}

/// Returns what the block printed.
fn run_block(sandbox: &Sandbox, block: &Block) -> Result<String> {
    println!("-- {}", first_command(&block.code));
    let (code, output) = if block.language == "python" {
        let mut python = sandbox.command("clients-python");
        sandbox.capture(python.args(["-c", &block.code]).env("HF_HUB_OFFLINE", "1"))?
    } else {
        // The trap stops a server that the block leaves in the background.
        let script = format!("trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n{}", block.code);
        sandbox.capture(sandbox.command("bash").args(["-euo", "pipefail", "-c", &script]))?
    };
    ensure(code == Some(0), &format!("this block failed:\n{}\n--\n{output}", block.code))?;
    Ok(output)
}

fn ensure(holds: bool, problem: &str) -> Result {
    if holds { Ok(()) } else { Err(format!("{PAGE}: {problem}").into()) }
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

/// The fine-tuned model has learned the format, and other programs agree.
fn check_chat_model(sandbox: &Sandbox, clients: &Clients) -> Result {
    let answer = sandbox
        .command(sandbox.path("bin/neuroshard"))
        .args(words("chat runs/chat --temperature 0 --tokens 16"))
        .arg("Which is larger, 23 or 58?")
        .read()?;
    ensure(answer.starts_with("The larger one is "), &format!("the chat model says: {answer}"))?;
    if clients.has_python {
        let is_score = |line: &str| line.contains("larger") && line.contains("exact_match");
        ensure(clients.lm_eval_output.lines().any(is_score), "lm_eval printed no score")?;
    }
    if clients.has_llama_cpp {
        let output = &clients.llama_cpp_output;
        ensure(output.contains(&answer), &format!("llama.cpp does not say {answer}:\n{output}"))?;
    }
    Ok(())
}
