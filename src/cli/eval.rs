//! `neuroshard eval`: the scores of models on texts and on multiple-choice tasks.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::{Estimate, TextScore};
use neuroshard_base::units::format_duration;
use neuroshard_run::progress;
use neuroshard_view::report::{ResultRow, ResultsTable};
use serde_json::{Value, json};

use super::model_args::{ModelArgs, describe_source};
use super::output::{Stdout, print_to_stderr};
use super::volunteer_dir::path_or_volunteer;
use super::{CommandStatus, Failure};
use crate::job::{ComparedScore, Comparison, EvalOptions, Evaluation, Model, NamedSplit, TaskForm};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// The texts to score, and further models to compare. A text is a file, a directory, a prepared
    /// dataset, or OWNER/DATASET[:SUBSET[:SPLIT]] on the Hub. One with a context, choices and
    /// a label is a multiple-choice task. Default: the held-out text that the first run scored,
    /// which gives the loss that `train` printed.
    #[arg(value_name = "DATA|MODEL", value_parser = path_or_volunteer())]
    data: Vec<PathBuf>,
    /// Score all of one part of the data. Without validation files, a dataset's held-out text is
    /// its validation split.
    #[arg(long, value_name = "train|validation|test", value_parser = parse_split)]
    split: Option<NamedSplit>,
    /// Estimate the score from the first N sequences or items.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    sequences: Option<u64>,
    /// Put N solved examples before each item of a task.
    #[arg(long, value_name = "N", default_value_t = 0)]
    shots: usize,
    /// Compute the held-out loss that an export states again, from the text of its run.
    #[arg(long, requires = "data", conflicts_with_all = ["split", "sequences", "seq_len", "shots"])]
    reproduce: bool,
    /// Print JSON. For a task, it has the log-likelihood of each choice.
    #[arg(long)]
    json: bool,
    /// Print the table of results as CSV.
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    /// Tokens per sequence. Default: the shortest context of the models, up to 2048; for chats and
    /// tasks, enough for them; without DATA, as in training.
    #[arg(long, value_name = "TOKENS", help_heading = "Advanced")]
    seq_len: Option<usize>,
    /// The form of the tasks: hellaswag, arc, piqa, mmlu, winogrande, openbookqa, commonsenseqa,
    /// lambada or choices. Default: the one that their columns suggest.
    #[arg(long, value_name = "FORM", help_heading = "Advanced")]
    task: Option<TaskForm>,
    /// Instead of a loss, print the logits for these token IDs as JSON, to compare them with
    /// another implementation's. Separate the IDs with commas.
    #[arg(long, value_name = "IDS", value_delimiter = ',', help_heading = "Advanced")]
    #[arg(conflicts_with_all = ["data", "split", "sequences", "seq_len", "csv", "reproduce"])]
    logits: Vec<u32>,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard eval runs/book
  neuroshard eval runs/book --split validation   # all of the held-out text
  neuroshard eval runs/book books/ --sequences 16
  neuroshard eval runs/book book.txt books/ --sequences 16 --csv";

fn parse_split(name: &str) -> Result<NamedSplit, &'static str> {
    let found = NamedSplit::ALL.into_iter().find(|split| split.to_string() == name);
    found.ok_or("expected train, validation or test")
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let model_options = args.model.options_to_measure(args.seq_len)?;
    if !args.logits.is_empty() {
        let mut model = Model::open_with(args.model.name(), &model_options)?;
        let logits = model.logits(&args.logits)?;
        let rows: Vec<&[f32]> = logits.chunks(model.dims().vocab).collect();
        // The shortest decimals that round-trip to the same f32.
        out.line(json!({ "tokens": args.logits, "logits": rows }))?;
        return Ok(CommandStatus::Done);
    }
    if args.reproduce {
        return reproduce(args, &Model::open_with(args.model.name(), &model_options)?, out);
    }
    let Args { split, sequences, seq_len, task, shots, .. } = *args;
    let options = EvalOptions { split, sequences, seq_len, task, shots, ..EvalOptions::default() };
    let comparison = Comparison::open(args.model.name(), &args.data, &model_options, &options)?;
    print(args, &comparison.evaluate(&mut progress_printer())?, out)
}

/// Fails if the loss is not the stated one.
fn reproduce(args: &Args, model: &Model, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let report = model.reproduce_heldout_loss(&args.data, &mut progress_printer())?;
    let found = report.evaluation.loss;
    print(
        args,
        &[ComparedScore { model, model_name: args.model.name(), text_name: None, report }],
        out,
    )?;
    match model.stated_heldout_loss().filter(|_| !model.has_heldout_loss(found)) {
        None => {
            progress::note(format_args!("that is the loss that the export states"));
            Ok(CommandStatus::Done)
        }
        Some(stated) => {
            Err(Diagnostic::new(format!("the export states {stated:.4}, not {found:.4}"))
                .with_remedy("`neuroshard audit` computes the loss of the run itself"))
        }
    }
}

fn print(
    args: &Args,
    scores: &[ComparedScore<'_>],
    out: &mut Stdout,
) -> Result<CommandStatus, Failure> {
    let table = ResultsTable::new(scores.iter().flat_map(rows).collect());
    match scores {
        _ if args.csv => out.print_data(&table.to_csv())?,
        _ if args.json => out.json(&to_json(scores, &table))?,
        [only] => print_details(only, out)?,
        _ => print_table(scores, &table, out)?,
    }
    Ok(CommandStatus::Done)
}

/// A mixture has one more row for each dataset.
fn rows(scored: &ComparedScore<'_>) -> Vec<ResultRow> {
    let name = scored.text_name.map(|name| name.to_string_lossy().into_owned());
    let row = |score: &TextScore| {
        let mut text = score.text.clone().or(name.clone());
        if score.text.is_none() && scored.report.is_trained_text {
            text = Some(text.unwrap_or("validation".into()) + TextScore::TRAINED_TEXT);
        }
        ResultRow::new(scored.model_name.to_string_lossy(), TextScore { text, ..score.clone() })
            .with_replicate(scored.model.replicate())
            .with_setting("numerics.profile", scored.model.profile())
            .with_setting("seq_len", scored.report.seq_len)
    };
    scored.report.scores.iter().map(row).collect()
}

/// The details of the only evaluation or a list of those of each, and the table.
fn to_json(scores: &[ComparedScore<'_>], table: &ResultsTable) -> Value {
    let mut all = match scores {
        [only] => details(only),
        _ => json!({ "evaluations": Value::from_iter(scores.iter().map(details)) }),
    };
    if scores.iter().all(|it| it.report.seq_len == scores[0].report.seq_len) {
        all["seq_len"] = scores[0].report.seq_len.into();
    }
    all["results"] = table.to_json();
    all
}

fn details(scored: &ComparedScore<'_>) -> Value {
    let ComparedScore { model, report, .. } = scored;
    let Evaluation { loss, loss_se, tokens, sequences, endings, .. } = report.evaluation;
    let score = &report.scores[0];
    let error = |estimate: Option<Estimate>| estimate?.standard_error;
    let mut fields = json!({
        "model": scored.model_name.to_string_lossy(),
        "text": scored.text_name.map(|name| name.to_string_lossy()),
        "checkpoint": model.path().to_string_lossy(),
        "step": model.step(),
        "profile": model.profile(),
        "device": model.device(),
        "loss": loss,
        "loss_se": loss_se,
        "is_estimate": report.is_estimate,
        "is_trained_text": report.is_trained_text,
        "left_out_tokens": score.left_out_tokens,
        "is_unchecked": score.is_unchecked,
        "bits_per_byte": report.bits_per_byte,
        "bits_per_byte_se": error(score.bits_per_byte),
        "perplexity": report.evaluation.perplexity(),
        "tokens": tokens,
        "sequences": sequences,
        "seq_len": report.seq_len,
        "text_bytes": report.text_bytes,
        "scored": report.scored,
        "left_out": report.left_out,
        "sources": report.sources,
        "answers": endings.answers,
        "answers_ended": endings.ended,
    });
    if !report.items.is_empty() {
        for (name, estimate) in [("acc", score.acc), ("acc_norm", score.acc_norm)] {
            fields[name] = json!(estimate.map(|it| it.value));
            fields[format!("{name}_se")] = json!(error(estimate));
        }
        fields["items"] = json!(report.items);
    }
    fields
}

fn print_details(scored: &ComparedScore<'_>, out: &mut Stdout) -> Result<(), Failure> {
    let ComparedScore { model, report, .. } = scored;
    let Evaluation { tokens, sequences, endings, .. } = report.evaluation;
    let (kind, source) = describe_source(model);
    let mut lines = vec![(kind, source)];
    lines.push(("profile", format!("{} on {}", model.profile(), model.device())));
    lines.extend(report.scored.iter().map(|what| ("scored", what.clone())));
    lines.extend(report.left_out.iter().map(|what| ("left out", what.clone())));
    let score = &report.scores[0];
    lines.extend(score.describe_overlap().map(|overlap| ("overlap", overlap)));
    let estimate = if report.is_estimate { " (estimated from a sample)" } else { "" };
    let trained = if report.is_trained_text { TextScore::TRAINED_TEXT } else { "" };
    let estimate = &format!("{trained}{estimate}");
    for (name, share) in [("acc", score.acc), ("acc_norm", score.acc_norm)] {
        lines.extend(share.map(|share| (name, with_error(share) + estimate)));
    }
    if let Some(loss) = score.loss {
        let seq_len = report.seq_len;
        lines.push(("tokens", format!("{tokens} in {sequences} sequences of at most {seq_len}")));
        let bits = score.bits_per_byte.map(|bits| format!(", {} bits per byte", with_error(bits)));
        let bits = bits.unwrap_or_default();
        lines.push(("loss", format!("{} nats per token{bits}{estimate}", with_error(loss))));
        lines.extend(report.sources.iter().map(|it| ("", super::summary::source_loss(it))));
    }
    if score.loss.is_some() || report.evaluation.loss.is_finite() {
        lines.push(("perplexity", format!("{:.2}", report.evaluation.perplexity())));
    }
    lines.extend((endings.answers > 0).then(|| ("answers", endings.to_string())));
    lines.iter().try_for_each(|(name, text)| out.line(format_args!("{name:13}{text}")))
}

/// What was scored and left out, each said once, and then the table.
fn print_table(
    scores: &[ComparedScore<'_>],
    table: &ResultsTable,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let mut lines = Vec::new();
    for ComparedScore { text_name, report, .. } in scores {
        let length = format!("in sequences of at most {} tokens", report.seq_len);
        let scored = report.scored.iter().map(|what| format!("scored       {what}, {length}"));
        let of = text_name.map(|name| format!("{}: ", name.display())).unwrap_or_default();
        let left_out = report.left_out.iter().map(|what| format!("left out     {of}{what}"));
        for line in scored.chain(left_out) {
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
    }
    lines.iter().try_for_each(|line| out.line(line))?;
    out.print(&format!("\n{}\n", table.lines().join("\n")))
}

fn with_error(Estimate { value, standard_error }: Estimate) -> String {
    let error = standard_error.map(|error| format!(" ± {error:.4}"));
    format!("{value:.4}{}", error.unwrap_or_default())
}

/// Prints a progress line to stderr periodically.
fn progress_printer() -> impl FnMut(&Evaluation, u64) {
    // The time and the count of the first call for this text, which follows the loading.
    let mut first: Option<(Instant, u64)> = None;
    let mut last_line = Instant::now();
    move |&Evaluation { loss, sequences, .. }, total| {
        let (begun, before) = *first.get_or_insert_with(|| (Instant::now(), sequences));
        if sequences >= total {
            first = None;
        } else if sequences > before && last_line.elapsed() >= TIME_PER_LINE {
            last_line = Instant::now();
            let each = begun.elapsed().as_secs_f64() / (sequences - before) as f64;
            let left = format_duration((each * (total - sequences) as f64).round());
            let loss =
                if loss.is_nan() { String::new() } else { format!(", loss {loss:.4} so far") };
            print_to_stderr(format_args!("{sequences} of {total} sequences{loss}, {left} left\n"));
        }
    }
}

const TIME_PER_LINE: Duration = Duration::from_secs(10);
