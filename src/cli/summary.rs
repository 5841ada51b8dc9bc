//! Prints what `train` reports before and after the training.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::start::{Start, free_name};
use super::{Failure, device};
use crate::backend;
use crate::config::RunConfig;
use crate::data::Dataset;
use crate::data::Loader;
use crate::job::{GenerateOptions, generate_tokens};
use crate::job::{Rank, RankMesh};
use crate::metrics::RunFolder;
use crate::model::PackedModel;
use crate::ops::Kernels;
use crate::parallel::Placement;
use crate::train;
use crate::train::Plan;
use crate::train::PrivacyConfig;
use crate::train::RunOutcome;
use crate::train::Trainer;

/// Prints the model, the device, the data, and the lowest possible loss.
pub fn print_start(
    plan: &Plan,
    loader: &Loader,
    kernels: &dyn Kernels,
    config: &RunConfig,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let (dims, train) = (&plan.dims, &plan.train);
    let name = config.model.preset.as_deref().unwrap_or("nano");
    out.line(format_args!(
        "model     {name}: {:.2} M parameters, {} layers of width {}, vocabulary {}",
        dims.parameters() as f64 / 1e6,
        dims.layers,
        dims.width,
        dims.vocab
    ))?;
    out.line(format_args!("device    {}, profile {}", kernels.describe(), plan.precision.name()))?;
    if let (Some(tuning), Some(path)) =
        (backend::load_tuning(&config.device)?, &config.device.tuning)
    {
        out.line(format_args!("tuning    {}: {}", path.display(), tuning.hash()))?;
    }
    let dataset = loader.dataset();
    match (&config.data.dir, dataset.entropy_floor()) {
        (Some(dir), _) => out.line(format_args!(
            "data      {}: {} training and {} held-out sequences of {} tokens{}",
            dir.display(),
            loader.num_train(),
            loader.num_heldout(),
            train.seq_len,
            repetitions(plan, loader)
        ))?,
        (None, Some(floor)) => out.line(format_args!(
            "data      little stories, generated from seed {}; their entropy is {floor:.4} nats a token",
            config.data.synthetic_seed
        ))?,
        (None, None) => {}
    }
    out.line(format_args!(
        "training  {} steps of {} tokens ({} micro-batches of {} x {})",
        train.stop_after,
        plan.tokens_per_step,
        plan.grad_accum_steps,
        train.micro_batch_sequences,
        train.seq_len
    ))?;
    let optim = &plan.optim;
    out.line(format_args!(
        "optimizer {}, learning rate {} after {} steps, schedule {}",
        optim.kind.name(),
        optim.lr,
        optim.warmup_steps,
        optim.schedule.name()
    ))?;
    if plan.privacy.is_on() {
        let PrivacyConfig { epsilon, delta, noise, .. } = plan.privacy;
        let target =
            epsilon.map_or_else(String::new, |epsilon| format!("epsilon {epsilon} at most, "));
        out.line(format_args!(
            "privacy   {target}delta {:.1e}: noise {:.4}, gradients of a sequence up to {}",
            delta.unwrap_or(0.0),
            noise.unwrap_or(0.0),
            plan.privacy.clip()
        ))?;
    }
    out.line(format_args!("plan      {}", plan.hash))
}

/// How often the training reads its data, if it is at least twice: then it can learn them by heart.
fn repetitions(plan: &Plan, loader: &Loader) -> String {
    let read = plan.train.stop_after.saturating_mul(plan.train.batch_sequences as u64);
    match read / loader.num_train().max(1) {
        0 | 1 => String::new(),
        times => format!("; reads them {times} times"),
    }
}

/// Prints where a run begins that has a parent.
pub fn print_parent(plan: &Plan, start: &Start, out: &mut Stdout) -> Result<(), Failure> {
    let Some(parent) = &plan.parent else { return Ok(()) };
    let path = start.other_checkpoint();
    let place = path.map_or_else(String::new, |path| format!("{}, ", path.display()));
    out.line(format_args!("from      {place}step {}, state {}", parent.step, parent.state))?;
    let Some(parent) = path.and(plan.parent) else { return Ok(()) };
    match parent.next_sequence {
        0 if parent.step > 0 => out.line(
            "          the data begin at their first sequence: they, the seed or train.seq_len changed",
        ),
        next => out.line(format_args!("          the data go on at sequence {next}")),
    }
}

/// Prints the predicted memory of the ranks.
pub fn print_memory(placement: &Placement, out: &mut Stdout) -> Result<(), Failure> {
    let all: Vec<String> = placement.memory.iter().map(|stage| mib(stage.total())).collect();
    match &all[..] {
        [one] if placement.dp_size == 1 => out.line(format_args!("memory    {one} MiB predicted")),
        [one] => out.line(format_args!("memory    {one} MiB predicted, on every rank")),
        all => out.line(format_args!("memory    {} MiB predicted, by stage", all.join(", "))),
    }
}

/// Peak and predicted memory of every process, as text. Collective.
pub fn gather_peak_memory(rank: &Rank, placement: &Placement) -> Result<Vec<String>, Failure> {
    let world = rank.world.as_ref();
    let mine = device::peak_memory_bytes().unwrap_or(0);
    let mut all = vec![0u64; world.size()];
    let bytes = bytemuck::cast_slice_mut(&mut all);
    world.all_gather(&mine.to_ne_bytes(), bytes).map_err(train::Error::from)?;
    let planned = |rank: usize| placement.memory[rank / placement.dp_size].total();
    if rank.in_one_process() {
        let planned = (0..world.size()).map(planned).sum::<u64>();
        return Ok(vec![format!("{} MiB ({} predicted)", mib(mine), mib(planned))]);
    }
    let words = |(rank, &peak): (usize, &u64)| {
        let name = if all.len() > 1 { format!("rank {rank}: ") } else { String::new() };
        format!("{name}{} MiB ({} predicted)", mib(peak), mib(planned(rank)))
    };
    Ok(all.iter().enumerate().map(words).collect())
}

fn mib(bytes: u64) -> String {
    format!("{:.0}", bytes as f64 / f64::from(1 << 20))
}

/// Prints how the ranks divide the work, and where they run.
pub fn print_ranks(ranks: &RankMesh, out: &mut Stdout) -> Result<(), Failure> {
    let RankMesh { mesh, link, bindings } = ranks;
    let (count, stages) = (bindings.len(), mesh.stages());
    if count > 1 {
        out.line(format_args!(
            "ranks     {count}: {stages} stage{} x {}, {} shards; {}",
            if stages == 1 { "" } else { "s" },
            mesh.dp_group().size(),
            mesh.shards(),
            mesh.world().describe()
        ))?;
        bindings.iter().take(MAX_LISTED).try_for_each(|line| out.line(format_args!("  {line}")))?;
    }
    if count > MAX_LISTED {
        out.line(format_args!("  … and {} more", count - MAX_LISTED))?;
    }
    link.as_ref().map_or(Ok(()), |link| out.line(format_args!("gradients {link}")))
}

/// Prints the final loss, a sample of text, and where the files are.
pub fn print_end(
    outcome: &RunOutcome,
    peaks: &[String],
    dataset: &Arc<Dataset>,
    folder: &RunFolder,
    out: &mut Stdout,
) -> Result<(), Failure> {
    out.line("")?;
    if let Some(loss) = outcome.last_loss {
        out.line(format_args!("training loss   {loss:.4}"))?;
    }
    if let Some(eval) = &outcome.evaluation {
        let perplexity = eval.perplexity();
        let seq_len = outcome.trainer.plan().train.seq_len;
        let floor = match dataset.heldout_floor(eval.sequences, seq_len)? {
            Some(floor) => format!(" (lowest possible: {floor:.4})"),
            None => String::new(),
        };
        let bits = eval.bits_per_byte(dataset.heldout_bytes(eval.sequences, seq_len)?);
        let bits = bits.map_or_else(String::new, |bits| format!(", {bits:.4} bits per byte"));
        out.line(format_args!(
            "held-out loss   {:.4}{floor}{bits}, perplexity {perplexity:.2}; over {} sequences",
            eval.loss, eval.sequences
        ))?;
    }
    if outcome.last_loss.is_none() {
        out.line("nothing was left to do; below is how to train on")?;
    }
    out.line(format_args!("peak memory     {}", peaks.join(", ")))?;
    print_sample(&outcome.trainer, dataset, out)?;
    let decisions = outcome.trainer.kernels().decisions();
    if !decisions.is_empty() {
        let by_library = decisions.iter().filter(|line| line.contains(": cublaslt (")).count();
        out.line(format_args!(
            "products        {by_library} of {} shapes by cuBLASLt: {}",
            decisions.len(),
            folder.device().display()
        ))?;
    }
    out.line(format_args!("settings        {}", folder.config().display()))?;
    out.line(format_args!("metrics         {}", folder.metrics().display()))?;
    if let Some(path) = &outcome.checkpoint {
        out.line(format_args!("checkpoint      {}", path.display()))?;
    }
    out.line(format_args!("state hash      {}", outcome.state_hash))?;
    print_next(outcome, folder, out)
}

/// Prints what can be done with a run that has ended.
fn print_next(outcome: &RunOutcome, folder: &RunFolder, out: &mut Stdout) -> Result<(), Failure> {
    let (steps, run) = (outcome.trainer.plan().train.steps, folder.path().display().to_string());
    let more = match outcome.trainer.steps_done() < steps {
        true => command_line(["train", &run, "--resume", "--set", "train.stop_after=0"]),
        false => {
            let (new, steps) = (free_name(folder.path()), format!("train.steps={}", 2 * steps));
            command_line(["train", &new, "--from", &run, "--set", &steps])
        }
    };
    let mut commands = vec![
        ("ask it", command_line(["generate", &run])),
        ("see its curves", command_line(["report", &run])),
    ];
    // A private run that has done all its steps has spent what it may reveal.
    if steps > outcome.trainer.steps_done() || !outcome.trainer.plan().privacy.is_on() {
        commands.push(("train on", more));
    }
    next_commands(out, &commands)
}

/// Prints some text of the model, if this rank has all of it.
pub fn print_sample(trainer: &Trainer, dataset: &Dataset, out: &mut Stdout) -> Result<(), Failure> {
    let lines = sample_lines(trainer, dataset)?;
    if !lines.is_empty() {
        out.line(format_args!("sample\n    {}", lines.join("\n    ")))?;
    }
    Ok(())
}

/// Some text that the model generates as a new document, always with the same random numbers. No
/// line if this rank does not have the whole model.
pub fn sample_lines(trainer: &Trainer, dataset: &Dataset) -> Result<Vec<String>, Failure> {
    let max_tokens = SAMPLE_TOKENS.min(trainer.plan().train.seq_len.saturating_sub(1));
    let options = GenerateOptions { max_tokens, seed: trainer.plan().seed, ..Default::default() };
    let request = options.request(vec![dataset.end_of_text()]);
    let Some(model) = trainer.model()? else { return Ok(Vec::new()) };
    let model = PackedModel::new(trainer.kernels(), model)?;
    let tokens =
        generate_tokens(trainer.kernels(), &model, request, &[], |_| ControlFlow::Continue(()))?;
    Ok(wrapped(&dataset.decode(&tokens)?))
}

/// At most this many ranks are listed.
const MAX_LISTED: usize = 64;

/// The lines of a text, cut into lines of at most 76 characters.
fn wrapped(text: &str) -> Vec<String> {
    text.trim().lines().flat_map(wrapped_line).collect()
}

fn wrapped_line(line: &str) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in line.split_whitespace() {
        let room = lines.last().map_or(0, |l| l.chars().count());
        if room > 0 && room + word.chars().count() >= LINE_CHARS {
            lines.push(String::new());
        }
        if let Some(line) = lines.last_mut() {
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
    }
    lines
}

const SAMPLE_TOKENS: usize = 60;
const LINE_CHARS: usize = 76;
