//! Prints what `train` reports before and after the run.

use std::path::Path;

use neuroshard_base::metrics::{RunDir, SourceEvalRecord};
use neuroshard_data::{Dataset, Loader};
use neuroshard_kernels::backend;
use neuroshard_kernels::ops::Precision;
use neuroshard_train::model::Dims;
use neuroshard_train::parallel::{JobShape, Placement, RankMemory, RankPosition, SaveMode};
use neuroshard_train::train::{Plan, PrivacyConfig};

use super::Failure;
use super::next::{command_line, next_commands};
use super::output::Stdout;
use crate::config::preset_name;
use crate::job::{Explanation, Job, JobOutcome, PeakMemory, RankMesh, RunEnding, free_name};

/// Prints the sizes of a model before and after it grows.
fn print_growth(then: &Dims, job: JobShape, out: &mut Stdout) -> Result<(), Failure> {
    let now = &job.dims;
    let memory = |dims: &Dims| {
        let job = JobShape { dims: *dims, ..job };
        RankMemory::predict(&job, &RankPosition::single_rank(dims)).total() >> 20
    };
    let flops = |dims: &Dims| dims.flops_per_token_strict(job.seq_len) as f64;
    let rows = [
        ("layers", then.layers as u64, now.layers as u64),
        ("width", then.width as u64, now.width as u64),
        ("heads", then.heads as u64, now.heads as u64),
        ("kv_heads", then.kv_heads as u64, now.kv_heads as u64),
        ("ffn", then.ffn as u64, now.ffn as u64),
        ("vocab", then.vocab as u64, now.vocab as u64),
        ("parameters", then.parameters(), now.parameters()),
        ("memory MiB", memory(then), memory(now)),
    ];
    let times = flops(now) / flops(then);
    out.line(format_args!("growth    to {times:.2} times the FLOPs per token"))?;
    for (name, then, now) in rows {
        if then != now {
            out.line(format_args!("  {name:<12}{then} -> {now}"))?;
        }
    }
    Ok(())
}

/// Prints what a job is about to train, and on what.
pub fn print_start(job: &Job, out: &mut Stdout) -> Result<(), Failure> {
    print_inputs(job, out)?;
    print_plan(job.plan(), job.loader.dataset(), out)?;
    if job.plan().precision == Precision::Bf16 {
        out.line("profile   bf16 repeats bit for bit on this kind of GPU, and grid also on CPUs")?;
    }
    print_parent(job, out)?;
    if let Some(then) = job.plan().parent.and_then(|parent| parent.model)
        && job.start.parent_checkpoint().is_some()
    {
        print_growth(&then, job.plan().job_shape(), out)?;
    }
    let announced = job.explanations().iter().filter(|it| it.is_announced);
    for (i, Explanation { key, value, reason, .. }) in announced.enumerate() {
        let label = if i == 0 { "defaults" } else { "" };
        out.line(format_args!("{label:10}{key} = {value}. {reason}"))?;
    }
    print_memory(&job.placement, out)?;
    if job.placement.save_mode == SaveMode::Synchronous {
        out.line(format_args!("saving    {SYNCHRONOUS_SAVING}"))?;
    }
    print_ranks(&job.ranks, out)
}

/// Prints the model, the device and the dataset.
fn print_inputs(job: &Job, out: &mut Stdout) -> Result<(), Failure> {
    let plan = job.plan();
    let config = job.config();
    let loader = &job.loader;
    let kernels = &job.device.kernels;
    let dims = &plan.dims;
    let train = &plan.train;
    let name = preset_name(dims).map_or_else(String::new, |name| format!("{name}: "));
    out.line(format_args!(
        "model     {name}{:.2} M parameters, {} layers of width {}, vocabulary {}",
        dims.parameters() as f64 / 1e6,
        dims.layers,
        dims.width,
        dims.vocab
    ))?;
    if let Some(lora) = dims.lora {
        let millions = dims.trainable_parameters() as f64 / 1e6;
        out.line(format_args!(
            "adapter   LoRA of rank {}: {millions:.2} M are trained",
            lora.rank
        ))?;
    }
    out.line(format_args!("device    {}, profile {}", kernels.describe(), plan.precision.name()))?;
    if let (Some(tuning), Some(path)) =
        (backend::load_tuning(&config.device)?, &config.device.tuning)
    {
        out.line(format_args!("tuning    {}: {}", path.display(), tuning.hash()))?;
    }
    let dataset = loader.dataset();
    let total: f64 = dataset.sources().iter().map(|source| f64::from(source.weight)).sum();
    for source in dataset.sources() {
        let count = source.dataset.num_train_sequences(train.seq_len)?;
        let name = &source.name;
        let share = f64::from(source.weight) / total;
        let epochs = share * plan.own_steps() as f64 * train.batch_sequences as f64 / count as f64;
        out.line(format_args!(
            "data      {name}: {:.1}% of the mixture, {count} sequences, {epochs:.2} epochs",
            100.0 * share
        ))?;
    }
    if dataset.sources().is_empty() {
        out.line(format_args!(
            "data      {}: {} training and {} held-out sequences of {} tokens{}",
            dataset_name(dataset),
            loader.num_train(),
            loader.num_heldout(),
            train.seq_len,
            repetitions(plan, loader)?
        ))?;
    }
    Ok(())
}

/// The directory of a dataset or, if that is only a hash in the cache, the names of its files.
fn dataset_name(dataset: &Dataset) -> String {
    let dir = dataset.corpus().dir();
    if crate::job::is_stories(dir) {
        return "made-up stories".to_owned();
    }
    if !dir.parent().is_some_and(|parent| parent.ends_with(neuroshard_data::CACHE_DIR)) {
        return dir.display().to_string();
    }
    match &dataset.corpus().manifest().inputs[..] {
        [only] => super::output::printable(&only.name),
        several => format!("{} files", several.len()),
    }
}

/// Prints the batch, the optimizer, the privacy budget and the plan's hash.
fn print_plan(plan: &Plan, dataset: &Dataset, out: &mut Stdout) -> Result<(), Failure> {
    let train = &plan.train;
    out.line(format_args!(
        "training  {} steps of {} tokens ({} micro-batches of {} x {})",
        plan.own_steps(),
        plan.tokens_per_step,
        plan.grad_accum_steps,
        train.micro_batch_sequences,
        train.seq_len
    ))?;
    let optim = &plan.optim;
    out.line(format_args!(
        "optimizer {}, peak learning rate {}, {} warm-up steps, schedule {}",
        optim.kind.name(),
        optim.lr,
        optim.warmup_steps,
        optim.schedule.name()
    ))?;
    if let Some(privacy) = privacy(plan, dataset) {
        out.line(format_args!("privacy   {privacy}"))?;
    }
    out.line(format_args!("plan      {}", plan.hash))
}

/// The privacy budget and its mechanism, if the run is private.
pub fn privacy(plan: &Plan, dataset: &Dataset) -> Option<String> {
    let PrivacyConfig { epsilon, delta, noise, .. } = plan.privacy;
    let target = epsilon.map_or_else(String::new, |epsilon| format!("epsilon {epsilon} at most, "));
    plan.privacy.is_on().then(|| {
        format!(
            "{target}delta {:.1e}: noise {:.4}, per-{} gradients clipped to {}",
            delta.unwrap_or(0.0),
            noise.unwrap_or(0.0),
            dataset.privacy_unit_name(),
            plan.privacy.clip()
        )
    })
}

/// What a job trains on, in a few words.
pub fn data_name(job: &Job) -> String {
    let dataset = job.loader.dataset();
    match dataset.sources() {
        [] => dataset_name(dataset),
        [only] => only.name.clone(),
        sources => format!("a mixture of {} datasets", sources.len()),
    }
}

/// What a job does before it has anything to report.
pub fn first_task(job: &Job) -> &'static str {
    if job.start.is_from_scratch() {
        "initializing the weights and running the first step"
    } else {
        "loading the checkpoint"
    }
}

/// The number of epochs, if it is at least two: the model can then memorize the data.
pub fn repetitions(plan: &Plan, loader: &Loader) -> Result<String, Failure> {
    let read = plan.own_steps().saturating_mul(plan.train.batch_sequences as u64);
    let per_epoch = if plan.privacy.is_on() {
        loader.dataset().num_privacy_units(plan.train.seq_len)?
    } else {
        loader.num_train()
    };
    Ok(match read / per_epoch.max(1) {
        0 | 1 => String::new(),
        2 => "; reads the training data twice".to_owned(),
        times => format!("; reads the training data {times} times"),
    })
}

/// Prints the checkpoint that the run started from, if there is one.
fn print_parent(job: &Job, out: &mut Stdout) -> Result<(), Failure> {
    let Some(parent) = &job.plan().parent else { return Ok(()) };
    let path = job.start.parent_checkpoint();
    let origin = path.and(job.config().run.parent.as_ref());
    let place = origin.map_or_else(String::new, |origin| format!("{origin}, "));
    out.line(format_args!("from      {place}step {}, state {}", parent.step, parent.state))?;
    match parent.next_sequence {
        _ if path.is_none() || parent.step == 0 => Ok(()),
        0 => out.line(
            "          data restarts at sequence 0: the dataset, seed or train.seq_len changed",
        ),
        next => out.line(format_args!("          data continues at sequence {next}")),
    }
}

/// Prints the predicted memory of the ranks.
fn print_memory(placement: &Placement, out: &mut Stdout) -> Result<(), Failure> {
    let all: Vec<String> = placement.used_bytes().into_iter().map(mib).collect();
    let host = placement.memory.iter().map(|stage| stage.on_host()).max().unwrap_or(0);
    let host = placement.has_gpus().then(|| format!("; {} MiB more on the host", mib(host)));
    let host = host.unwrap_or_default();
    match &all[..] {
        [one] if placement.dp_size == 1 => {
            out.line(format_args!("memory    {one} MiB predicted{host}"))
        }
        [one] => out.line(format_args!("memory    {one} MiB predicted, on every rank{host}")),
        all => out.line(format_args!("memory    {} MiB predicted, by stage{host}", all.join(", "))),
    }
}

pub const SYNCHRONOUS_SAVING: &str =
    "synchronous: there is no memory for a copy, so training pauses for each checkpoint";

fn mib(bytes: u64) -> String {
    format!("{:.0}", bytes as f64 / f64::from(1 << 20))
}

/// Prints how the ranks divide the work, and where they run.
pub fn print_ranks(ranks: &RankMesh, out: &mut Stdout) -> Result<(), Failure> {
    let RankMesh { mesh, link, bindings } = ranks;
    let count = bindings.len();
    let stages = mesh.stages();
    if count > 1 {
        out.line(format_args!(
            "ranks     {count}: {stages} stage{} x {}, {} shards; {}",
            if stages == 1 { "" } else { "s" },
            mesh.dp_group().size(),
            mesh.shards(),
            mesh.world().describe()
        ))?;
        for line in bindings.iter().take(MAX_LISTED) {
            out.line(format_args!("  {line}"))?;
        }
    }
    if count > MAX_LISTED {
        out.line(format_args!("  … and {} more", count - MAX_LISTED))?;
    }
    link.as_ref().map_or(Ok(()), |link| out.line(format_args!("gradients {link}")))
}

/// Prints how the run in `dir` ended, and what to do next.
pub fn print_end(outcome: &JobOutcome, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
    let RunEnding::Stopped(by) = outcome.ending else {
        print_result(outcome, &RunDir::new(dir), out)?;
        return print_next(outcome, dir, out);
    };
    print_sample(outcome, out)?;
    out.line(format_args!("stopped by {by} after step {}; continue with --resume", outcome.step))?;
    print_next(outcome, dir, out)
}

/// Prints the loss on each dataset of a mixture, and on each validation set.
pub fn print_source_losses(sources: &[SourceEvalRecord], out: &mut Stdout) -> Result<(), Failure> {
    sources.iter().try_for_each(|SourceEvalRecord { source, loss, bits_per_byte, .. }| {
        let bits = bits_per_byte.map(|bits| format!(", {bits:.4} bits per byte"));
        out.line(format_args!("  {source:<13} {loss:.4}{}", bits.unwrap_or_default()))
    })
}

/// Prints the final loss, a text sample, and where the files are.
fn print_result(outcome: &JobOutcome, dir: &RunDir, out: &mut Stdout) -> Result<(), Failure> {
    let JobOutcome { dataset, peak_memory, .. } = outcome;
    out.line("")?;
    if let Some(loss) = outcome.loss {
        out.line(format_args!("training loss   {loss:.4}"))?;
    }
    if let Some(eval) = &outcome.evaluation {
        let perplexity = eval.perplexity();
        let seq_len = outcome.plan.train.seq_len;
        let bits = eval.bits_per_byte(dataset.heldout_bytes(eval.sequences, seq_len)?);
        let bits = bits.map_or_else(String::new, |bits| format!(", {bits:.4} bits per byte"));
        let coverage = match dataset.num_heldout(seq_len)? {
            all if all > eval.sequences => {
                format!("estimated from {} of {all} sequences", eval.sequences)
            }
            1 => "on the only held-out sequence".to_owned(),
            all => format!("over all {all} sequences"),
        };
        out.line(format_args!(
            "held-out loss   {:.4}{bits}, perplexity {perplexity:.2}; {coverage}",
            eval.loss
        ))?;
    }
    print_source_losses(&outcome.source_evaluations, out)?;
    if let Some(endings) = outcome.answer_endings() {
        out.line(format_args!("answers         {endings}"))?;
    }
    if outcome.loss.is_none() {
        out.line("nothing was left to do; see below for how to train further")?;
    }
    let describe = |(rank, peak): (usize, &PeakMemory)| {
        let name = if peak_memory.len() > 1 { format!("rank {rank}: ") } else { String::new() };
        format!("{name}{} MiB ({} predicted)", mib(peak.measured), mib(peak.predicted))
    };
    let peaks: Vec<_> = peak_memory.iter().enumerate().map(describe).collect();
    out.line(format_args!("peak memory     {}", peaks.join(", ")))?;
    print_sample(outcome, out)?;
    out.line(format_args!("settings        {}", dir.config().display()))?;
    out.line(format_args!("metrics         {}", dir.metrics().display()))?;
    if let Some(path) = &outcome.checkpoint {
        out.line(format_args!("checkpoint      {}", path.display()))?;
    }
    out.line(format_args!("state hash      {}", outcome.state_hash))
}

/// Suggests what to do with a run that has ended.
pub fn print_next(outcome: &JobOutcome, dir: &Path, out: &mut Stdout) -> Result<(), Failure> {
    let plan = &outcome.plan;
    let run = dir.display().to_string();
    if !outcome.is_finished() {
        return next_commands(out, &[("continue", command_line(["train", "--resume", &run]))]);
    }
    let mut commands = vec![
        ("try the model", command_line(["chat", &run])),
        ("see how it went", command_line(["status", &run, "--out", "report.html"])),
    ];
    if !plan.privacy.is_on() {
        commands.push(("check the work", command_line(["audit", &run])));
    }
    if outcome.step < plan.train.steps {
        let resume = ["train", "--resume", &run, "--set", "train.stop_after=0"];
        commands.push(("keep training", command_line(resume)));
    } else if !plan.privacy.is_on() {
        // A private run has spent its privacy budget by now.
        let new = free_name(dir);
        let steps = plan.own_steps().to_string();
        let branch = ["train", "--from", &run, "--out", &new, "--steps", &steps];
        commands.push(("keep training", command_line(branch)));
    }
    next_commands(out, &commands)
}

/// Prints the run's last sample, if it has one.
fn print_sample(outcome: &JobOutcome, out: &mut Stdout) -> Result<(), Failure> {
    match outcome.sample.as_deref().filter(|text| !text.is_empty()) {
        Some(text) => out.line(format_args!("sample\n{}", indented_sample(text))),
        None => Ok(()),
    }
}

/// At most this many ranks are listed.
const MAX_LISTED: usize = 64;

/// Wraps a sample at 76 characters, and indents its lines.
pub fn indented_sample(text: &str) -> String {
    let lines: Vec<_> = text.lines().flat_map(wrapped_line).collect();
    format!("    {}", lines.join("\n    "))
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

const LINE_CHARS: usize = 76;
