//! The opening and the ending of `train`.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use neuroshard_base::metrics::{SourceEvalRecord, StepRecord, TaskEvalRecord, TextScore};
use neuroshard_base::units::{format_duration, format_number, format_si};
use neuroshard_kernels::backend;
use neuroshard_model::Dims;
use neuroshard_model::optim::Rates;
use neuroshard_page::Sample;
use neuroshard_run::config::preset_name;
use neuroshard_run::job::{Job, PeakMemory, is_stories, resume_command};
use neuroshard_train::parallel::{JobShape, Placement, RankMemory, RankPosition, SaveMode};
use neuroshard_train::{Evaluation, PrivacyConfig};
use neuroshard_view::report;
use neuroshard_view::report::{Advice, Judgment, Suggestion, TrainingRun, live_page_path};

use super::Failure;
use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::terminal::{ScreenLine, count, stop_cause};
use crate::job::{Explanation, JobOutcome, RunEnding, RunStatus};

/// Says what a job is about to train, and on what.
pub fn opening(job: &Job) -> Result<Vec<ScreenLine>, Failure> {
    let plan = job.plan();
    let adapter = if plan.dims.lora.is_some() { "an adapter for " } else { "" };
    let parameters = format_si(plan.dims.parameters() as f64, "");
    let data = data_name(job);
    let heading = format!("Training {adapter}a model of {parameters} parameters on {data}.");
    let mut lines = vec![ScreenLine::Heading(heading)];
    lines.extend(model_lines(job));
    lines.extend(data_lines(job)?);
    lines.extend(training_lines(job)?);
    lines.extend(device_lines(job)?);
    lines.extend([
        ScreenLine::field("page", live_page_path(&job.config().run.dir).display()),
        ScreenLine::field("to stop", "Ctrl-C writes a checkpoint, from which you can resume"),
        ScreenLine::Blank,
    ]);
    Ok(lines)
}

/// What a job trains on, in a few words.
fn data_name(job: &Job) -> String {
    let dataset = job.loader.dataset();
    match dataset.sources() {
        [] if is_stories(dataset.corpus().dir()) => "made-up stories".to_owned(),
        [] => dataset.corpus().name(),
        [only] => only.name.clone(),
        sources => format!("a mixture of {} datasets", sources.len()),
    }
}

/// The model, and the one that it starts from.
fn model_lines(job: &Job) -> Vec<ScreenLine> {
    let plan = job.plan();
    let dims = &plan.dims;
    let name = preset_name(dims).map_or_else(String::new, |name| format!("{name}: "));
    let layers = count(dims.layers as u64, "layer");
    let shape = format!("{name}{layers} of width {}, vocabulary {}", dims.width, dims.vocab);
    let mut lines = vec![routine("model", shape)];
    if let Some(lora) = dims.lora {
        let trained = format_si(dims.trainable_parameters() as f64, "");
        let text = format!("LoRA of rank {}: {trained} parameters are trained", lora.rank);
        lines.push(routine("adapter", text));
    }
    let is_new_child = job.resolved.parent_checkpoint().is_some();
    if let Some(origin) = job.config().run.parent.as_ref().filter(|_| is_new_child) {
        lines.push(ScreenLine::field("from", origin));
    }
    if let Some(parent) = plan.parent {
        let position = match plan.sequences_read(job.loader.dataset(), parent.step)[..] {
            _ if !is_new_child || parent.step == 0 => String::new(),
            ref read if read.iter().all(|count| *count == 0) => {
                "; data restarts at sequence 0: the dataset, seed or train.seq_len changed".into()
            }
            ref read => {
                let next = Vec::from_iter(read.iter().map(u64::to_string)).join(", ");
                format!("; data continues at sequence {next}")
            }
        };
        let text = format!("step {}, state {}{position}", parent.step, parent.state);
        lines.push(routine("parent", text));
        if let Some(then) = parent.model.filter(|_| is_new_child) {
            lines.extend(growth_lines(&then, plan.job_shape()));
        }
    }
    if job.explanations().iter().any(|it| it.key == "model.rope_type") {
        let context = format!("extended to {} tokens with YaRN", plan.train.seq_len);
        lines.push(ScreenLine::field("context", context));
    }
    lines
}

/// The sizes of a model before and after it grows.
fn growth_lines(then: &Dims, job: JobShape) -> Vec<ScreenLine> {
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
    let text = format!("to {:.2} times the FLOPs per token", flops(now) / flops(then));
    let mut lines = vec![ScreenLine::field("growth", text)];
    for (name, then, now) in rows {
        if then != now {
            lines.push(routine("", format!("{name:<12}{then} -> {now}")));
        }
    }
    lines
}

/// The size of the dataset, or of each one in a mixture.
fn data_lines(job: &Job) -> Result<Vec<ScreenLine>, Failure> {
    let plan = job.plan();
    let seq_len = plan.train.seq_len;
    let loader = &job.loader;
    let sources = loader.dataset().sources();
    let mut lines = Vec::new();
    if sources.is_empty() {
        let training = loader.num_train();
        let heldout = loader.num_heldout();
        let text =
            format!("{training} training and {heldout} held-out sequences of {seq_len} tokens");
        lines.push(routine("data", text));
    }
    let total: f64 = sources.iter().map(|source| f64::from(source.weight)).sum();
    let read = plan.sequences_read(loader.dataset(), plan.train.stop_after);
    for (source, read) in sources.iter().zip(read) {
        let count = source.dataset.num_train_sequences(seq_len)?;
        let share = f64::from(source.weight) / total;
        let epochs = read as f64 / count as f64;
        let text = format!(
            "{}: {:.1}% of the mixture, {count} sequences, {epochs:.2} epochs",
            source.name,
            100.0 * share
        );
        lines.push(routine("data", text));
    }
    Ok(lines)
}

/// The length of the run, its optimizer and privacy budget, and the reasons for its defaults.
fn training_lines(job: &Job) -> Result<Vec<ScreenLine>, Failure> {
    let plan = job.plan();
    let steps = count(plan.own_steps(), "step");
    let length = format!("{steps} of {} tokens{}", plan.tokens_per_step, repetitions(job)?);
    let mut batch = format!(
        "{} micro-batches of {} x {}",
        plan.grad_accum_steps, plan.train.micro_batch_sequences, plan.train.seq_len
    );
    if plan.train.accumulation_steps > 1 {
        batch += &format!(", in {} sub-batches", plan.train.accumulation_steps);
    }
    let optim = &plan.optim;
    let optimizer = format!(
        "{}, {} warm-up steps, schedule {}{}",
        optim.kind.name(),
        optim.warmup_steps,
        optim.schedule.name(),
        match optim.first_step() {
            0 => String::new(),
            step => format!(" since step {step}"),
        }
    );
    let mut lines = vec![
        ScreenLine::field("length", length),
        routine("batch", batch),
        routine("optimizer", optimizer),
    ];
    lines.extend(plan.rates().map(rate_line));
    if plan.privacy.is_on() {
        let PrivacyConfig { epsilon, delta, noise, .. } = plan.privacy;
        let text = format!(
            "{}delta {:.1e}: noise {:.4}, per-{} gradients clipped to {}",
            epsilon.map_or_else(String::new, |epsilon| format!("epsilon {epsilon} at most, ")),
            delta.unwrap_or(0.0),
            noise.unwrap_or(0.0),
            job.loader.dataset().privacy_unit_name(plan.privacy.unit()),
            plan.privacy.clip()
        );
        lines.push(ScreenLine::field("privacy", text));
    }
    lines.push(routine("plan", plan.hash));
    let announced = job.explanations().iter().filter(|it| it.is_announced);
    for (i, Explanation { key, value, reason, .. }) in announced.enumerate() {
        let label = if i == 0 { "defaults" } else { "" };
        lines.push(routine(label, format!("{key} = {value}. {reason}")));
    }
    Ok(lines)
}

/// The learning rates that the steps of this run really take.
fn rate_line(Rates { first, highest, last }: Rates) -> ScreenLine {
    let [first, highest, last] = [first, highest, last].map(|rate| format_number(rate, 3));
    ScreenLine::field("rate", format!("first {first}, highest {highest}, last {last}"))
}

/// The number of epochs, if it is at least two: the model can then memorize the data. It includes
/// those of the runs that this one continues.
fn repetitions(job: &Job) -> Result<String, Failure> {
    let plan = job.plan();
    let per_epoch = if plan.privacy.is_on() {
        job.loader.dataset().num_privacy_units(plan.privacy.unit(), plan.train.seq_len)?
    } else {
        job.loader.num_train()
    };
    let read = |steps| plan.sequences_read(job.loader.dataset(), steps).iter().sum::<u64>();
    let is_continued = plan.parent.is_some_and(|parent| read(parent.step) > 0);
    let counting = if is_continued { ", counting the runs before it" } else { "" };
    Ok(match read(plan.train.stop_after) / per_epoch.max(1) {
        0 | 1 => String::new(),
        2 => format!("; reads the training data twice{counting}"),
        times => format!("; reads the training data {times} times{counting}"),
    })
}

/// The device, its memory, and how the ranks divide the work.
fn device_lines(job: &Job) -> Result<Vec<ScreenLine>, Failure> {
    let precision = job.plan().precision;
    let device = format!("{}, profile {}", job.device.kernels.describe(), precision.name());
    let mut lines = vec![ScreenLine::field("device", device)];
    if !precision.is_exact() {
        let text =
            "a run in bf16 can be audited only on this kind of GPU, and one in grid anywhere";
        lines.push(ScreenLine::field("profile", text));
    }
    if let Some(saving) = job.bf16_saving() {
        let text = format!(
            "any machine can audit this run. --set numerics.profile=bf16 would save about {:.0}% \
             of its time, but then only this kind of GPU could",
            100.0 * saving
        );
        lines.push(ScreenLine::field("profile", text));
    }
    let config = &job.config().device;
    if let (Some(tuning), Some(path)) = (backend::load_tuning(config)?, &config.tuning) {
        lines.push(routine("tuning", format!("{}: {}", path.display(), tuning.hash())));
    }
    lines.push(routine("memory", predicted_memory(&job.placement)));
    if job.placement.save_mode == SaveMode::Synchronous {
        lines.push(ScreenLine::field("saving", SYNCHRONOUS_SAVING));
    }
    if job.ranks.bindings.len() > 1 {
        lines.push(ScreenLine::field("ranks", job.ranks.describe()));
        lines.extend(job.ranks.details().iter().map(|detail| routine("", detail)));
    }
    Ok(lines)
}

fn predicted_memory(placement: &Placement) -> String {
    let all: Vec<String> = placement.used_bytes().into_iter().map(mib).collect();
    let host = placement.memory.iter().map(|stage| stage.on_host()).max().unwrap_or(0);
    let host = placement.has_gpus().then(|| format!("; {} MiB more on the host", mib(host)));
    let host = host.unwrap_or_default();
    match &all[..] {
        [one] if placement.dp_size == 1 => format!("{one} MiB predicted{host}"),
        [one] => format!("{one} MiB predicted, on every rank{host}"),
        all => format!("{} MiB predicted, by stage{host}", all.join(", ")),
    }
}

/// Prints how the run in `dir` has ended after `time`, and what to do next. `first` is the first
/// step of this process.
pub fn print_ending(
    outcome: &JobOutcome,
    dir: &Path,
    first: Option<StepRecord>,
    time: Duration,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let step = outcome.step;
    let run = TrainingRun::read(dir, String::new(), RunStatus::read(dir).ok().as_ref()).ok();
    let mut lines = vec![ScreenLine::Blank];
    if let Some(text) = outcome.sample.as_deref().filter(|text| !text.is_empty()) {
        lines.extend([sample_after(step, text), ScreenLine::Blank]);
    }
    if let Some(rows) = run.as_ref().and_then(report::growth_chart) {
        lines.extend(rows.into_iter().map(ScreenLine::Field).chain([ScreenLine::Blank]));
    }
    let time = format_duration(time.as_secs_f64().round());
    let steps = outcome.plan.train.steps;
    lines.push(ScreenLine::Heading(match outcome.ending {
        RunEnding::Stopped(by) => {
            format!("Stopped by {} after step {step} of {steps}.", stop_cause(by))
        }
        // A private step has no loss if its Poisson sample is empty.
        _ if outcome.loss.is_none() && first.is_none() => "Nothing was left to do.".to_owned(),
        _ => format!("Trained up to step {step} in {time}."),
    }));
    if let Some((first, last)) = first.zip(outcome.loss) {
        let text = format!("{last:.4} at step {step}{}", first_loss(first.loss, first.step));
        lines.push(result("training loss", text));
    }
    if outcome.is_finished() {
        lines.extend(heldout_lines(outcome)?);
    }
    lines.extend(outcome.answer_endings().map(|endings| result("answers", endings)));
    lines.push(result("peak memory", peak_memory(&outcome.peak_memory)).routine());
    lines.extend(outcome.checkpoint.as_ref().map(|path| result("checkpoint", path.display())));
    lines.push(result("state hash", outcome.state_hash));
    lines.push(result("page", live_page_path(dir).display()));
    // The run has ended well even if its files cannot be read now.
    let advice = run.as_ref().map(TrainingRun::advice).unwrap_or_else(|| {
        let resume = resume_command(dir, false).filter(|_| !outcome.is_finished());
        Advice { train: resume.map(|command| ("continue", command)), ..Advice::default() }
    });
    lines.extend(run.iter().flat_map(|run| verdict_lines(run.judgment(), &advice)));
    out.show(&lines)?;
    next_commands(out, &next_steps(outcome, dir, advice))
}

/// A bad verdict stands out as a warning.
fn verdict_lines(judgment: Judgment, advice: &Advice) -> Vec<ScreenLine> {
    let Judgment { verdict, evidence } = judgment;
    let text = format!("{evidence} {}", advice.text);
    let text = text.trim_end();
    match verdict.is_bad() {
        true => vec![result("verdict", verdict), ScreenLine::Blank, ScreenLine::warning(text)],
        false => vec![result("verdict", format_args!("{verdict}. {text}"))],
    }
}

/// The last held-out loss with the sample that it is from, and the loss on each dataset.
fn heldout_lines(outcome: &JobOutcome) -> Result<Vec<ScreenLine>, Failure> {
    let mut lines = Vec::new();
    if let Some(eval) = &outcome.evaluation {
        let seq_len = outcome.plan.train.seq_len;
        let bits = eval.bits_per_byte(outcome.dataset.heldout_bytes(eval.sequences, seq_len)?);
        let coverage = match outcome.dataset.num_heldout(seq_len)? {
            all if all > eval.sequences => {
                format!("estimated from {} of {all} sequences", eval.sequences)
            }
            1 => "on the only held-out sequence".to_owned(),
            all => format!("over all {all} sequences"),
        };
        let Evaluation { tokens, left_out_tokens, is_unchecked, .. } = *eval;
        let overlap =
            overlap(&TextScore { tokens, left_out_tokens, is_unchecked, ..Default::default() });
        let text =
            format!("{}; {coverage}{overlap}", loss_with_bits(eval.loss, eval.loss_se, bits));
        lines.push(result("held-out loss", text));
    } else if let Some(why) = outcome.dataset.why_no_heldout(outcome.plan.train.seq_len) {
        lines.push(result("held-out loss", format!("none: {why}")));
    } else if outcome.dataset.corpora().any(|corpus| corpus.is_trained_text()) {
        lines.push(result("held-out loss", "none: the model is trained on most of that text"));
    }
    lines.extend(outcome.source_evaluations.iter().map(|it| result("", source_loss(it))));
    for TaskEvalRecord { source, acc, acc_norm, items, .. } in &outcome.task_evaluations {
        let text = format!("{source}: acc {acc:.4}, acc_norm {acc_norm:.4}, over {items} items");
        lines.push(result("", text));
    }
    Ok(lines)
}

/// The loss on a dataset of a mixture, or on a validation set.
pub fn source_loss(record: &SourceEvalRecord) -> String {
    let loss = loss_with_bits(record.loss, record.loss_se, record.bits_per_byte);
    format!("{}: {loss}{}", record.source, overlap(&record.into()))
}

fn overlap(score: &TextScore) -> String {
    score.describe_overlap().map(|overlap| format!("; {overlap}")).unwrap_or_default()
}

fn loss_with_bits(loss: f64, standard_error: Option<f64>, bits_per_byte: Option<f64>) -> String {
    let error = standard_error.map(|error| format!(" ± {error:.4}")).unwrap_or_default();
    let bits = bits_per_byte.map(|bits| format!(", {bits:.4} bits per byte"));
    format!("{loss:.4}{error}{}", bits.unwrap_or_default())
}

fn peak_memory(peaks: &[PeakMemory]) -> String {
    let describe = |(rank, peak): (usize, &PeakMemory)| {
        let name = if peaks.len() > 1 { format!("rank {rank}: ") } else { String::new() };
        format!("{name}{} MiB ({} predicted)", mib(peak.measured), mib(peak.predicted))
    };
    Vec::from_iter(peaks.iter().enumerate().map(describe)).join(", ")
}

/// What to do with a run that has ended.
fn next_steps(outcome: &JobOutcome, dir: &Path, advice: Advice) -> Vec<Suggestion> {
    if !outcome.is_finished() {
        return Vec::from_iter(advice.command().cloned());
    }
    let run = dir.display().to_string();
    let mut commands = Vec::from_iter(advice.chat);
    commands.push(("see how it went", command_line(["status", &run, "--out", "report.html"])));
    if !outcome.plan.privacy.is_on() {
        commands.push(("check the work", command_line(["audit", &run])));
    }
    commands.extend(advice.train);
    commands
}

/// What the model writes after `step`.
pub fn sample_after(step: u64, text: &str) -> ScreenLine {
    let label = if step == 0 { "At the start".to_owned() } else { format!("After step {step}") };
    ScreenLine::sample(Sample { label, text: text.to_owned() })
}

/// A row of the opening that only a log has.
fn routine(label: &str, value: impl Display) -> ScreenLine {
    ScreenLine::field(label, value).routine()
}

/// A row of the ending, whose labels are longer than the opening's.
fn result(label: &str, value: impl Display) -> ScreenLine {
    ScreenLine::field(&format!("{label:14}"), value)
}

fn mib(bytes: u64) -> String {
    format!("{:.0}", bytes as f64 / f64::from(1 << 20))
}

pub const SYNCHRONOUS_SAVING: &str =
    "synchronous: there is no memory for a copy, so training pauses for each checkpoint";

/// What follows the last training loss. A private step has none if its Poisson sample is empty.
pub fn first_loss(loss: f64, step: u64) -> String {
    if loss.is_nan() { String::new() } else { format!("; it was {loss:.4} at step {step}") }
}
