//! `neuroshard chat`: talks to a model.
//!
//! * `interactive`: a conversation on a terminal.
//! * `batch`: answers the given prompts and exits. `input` reads them.

mod batch;
mod input;
mod interactive;

use std::io::{self, IsTerminal};
use std::mem;
use std::path::PathBuf;

use neuroshard_run::job::MAX_TOKENS;

use super::model_args::ModelArgs;
use super::output::{Stdout, print_to_stderr};
use super::{CommandStatus, Failure};
use crate::job::{Model, PromptFormat, Sampling};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// Answer this and exit. Text from a pipe is put before it.
    #[arg(value_name = "PROMPT")]
    prompt: Option<String>,
    /// The system message, which tells a chat model how to behave.
    #[arg(long, value_name = "TEXT", conflicts_with = "raw")]
    system: Option<String>,
    /// Continue the text instead of answering it, even if the model has a chat template.
    #[arg(long)]
    raw: bool,
    /// The most tokens per answer. Default: until the model stops or its context is full, at most
    /// 4096.
    #[arg(long, value_name = "N")]
    tokens: Option<usize>,
    /// Higher values give more varied text, and 0 always picks the most likely token.
    #[arg(long, value_name = "T")]
    temperature: Option<f64>,
    /// The same seed gives the same text.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print one line of JSON per answer: prompt, seed, continuation, tokens, finish_reason, and
    /// reasoning_content if the model reasons.
    #[arg(long)]
    json: bool,
    /// Answer every line of this file, as one batch. Each answer is labeled, as in `[line 2]`.
    #[arg(long, value_name = "FILE", conflicts_with = "prompt", help_heading = "Advanced")]
    prompts: Option<PathBuf>,
    /// Give N answers per prompt, as one batch, with consecutive seeds from --seed. Each answer is
    /// labeled, as in `[seed 2]`.
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Advanced")]
    samples: usize,
    /// Sample from the K most likely tokens. 0: from all.
    #[arg(long, value_name = "K", help_heading = "Advanced")]
    top_k: Option<usize>,
    /// Nucleus sampling: use the most likely tokens up to cumulative probability P. 1: all.
    #[arg(long, value_name = "P", help_heading = "Advanced")]
    top_p: Option<f64>,
    /// Use only tokens with at least P times the probability of the most likely one. 0: all.
    #[arg(long, value_name = "P", help_heading = "Advanced")]
    min_p: Option<f64>,
    /// Above 1, tokens that are already in the text become less likely.
    #[arg(long, value_name = "R", help_heading = "Advanced")]
    repetition_penalty: Option<f64>,
    /// Variables for the chat template, as in a request to `serve`. Qwen 3 answers without
    /// reasoning with '{"enable_thinking": false}'.
    #[arg(long, value_name = "JSON", conflicts_with = "raw", help_heading = "Advanced")]
    #[arg(value_parser = |text: &str| text.parse::<serde_json::Value>())]
    chat_template_kwargs: Option<serde_json::Value>,
    /// Spell out special tokens such as <|endoftext|> in a text to continue, instead of parsing
    /// them. Use it for untrusted text. Chat messages are always read this way.
    #[arg(long, help_heading = "Advanced")]
    split_special_tokens: bool,
    #[arg(from_global)]
    verbose: bool,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard chat runs/book
  neuroshard chat HuggingFaceTB/SmolLM2-135M-Instruct
  neuroshard chat runs/book \"It was\" --temperature 0.7
  echo \"It was\" | neuroshard chat runs/book --samples 4

A model with a chat template answers your messages, and a base model continues your text. In a
conversation, Ctrl-C stops an answer, /clear forgets the earlier turns, and Ctrl-D or /bye exits.

Sampling follows the model's generation_config.json, or else is --temperature 0.8 --top-p 0.95.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    args.check()?;
    if args.prompt.is_some() || args.prompts.is_some() || !io::stdin().is_terminal() {
        return batch::run(args, out);
    }
    if args.json || args.samples > 1 {
        return Err("--json and --samples need a PROMPT, a pipe or --prompts FILE".into());
    }
    interactive::run(args, out)
}

impl Args {
    fn check(&self) -> Result<(), Failure> {
        if let Some(tokens) = self.tokens.filter(|&tokens| tokens > MAX_TOKENS) {
            return Err(format!("--tokens {tokens}: at most {MAX_TOKENS}").into());
        }
        if !(1..=MAX_SAMPLES).contains(&self.samples) {
            return Err(format!("--samples {}: from 1 to {MAX_SAMPLES}", self.samples).into());
        }
        Ok(())
    }

    fn format(&self) -> PromptFormat {
        let Self { raw, split_special_tokens, .. } = *self;
        let template_variables = self.chat_template_kwargs.clone().unwrap_or_default();
        PromptFormat { system: self.system.clone(), template_variables, raw, split_special_tokens }
    }

    /// Applies the flags to the model's defaults.
    fn sampling(&self, model: &Model) -> Result<Sampling, Failure> {
        let model = model.generate_options()?.sampling;
        let sampling = Sampling {
            temperature: self.temperature.unwrap_or(model.temperature),
            top_k: self.top_k.unwrap_or(model.top_k),
            top_p: self.top_p.unwrap_or(model.top_p),
            min_p: self.min_p.unwrap_or(model.min_p),
            repetition_penalty: self.repetition_penalty.unwrap_or(model.repetition_penalty),
            ..model
        };
        let Some((name, range)) = sampling.find_invalid() else { return Ok(sampling) };
        let flag = name.replace('_', "-");
        let (min, max) = range.into_inner();
        Err(format!("--{flag}: from {min} to {max}").into())
    }

    /// Says why the model continues text instead of answering.
    fn why_text_is_continued(&self) -> &'static str {
        match self.raw {
            true => "With --raw, the model continues your text.",
            false => "This is a base model: it continues your text, and does not answer questions.",
        }
    }
}

/// Prints a model's reasoning to stderr, so that stdout has only its answer.
#[derive(Default)]
struct ReasoningPrinter {
    is_open: bool,
}

impl ReasoningPrinter {
    fn print(&mut self, text: &str) {
        if text.is_empty() {
            return;
        }
        if !mem::replace(&mut self.is_open, true) {
            print_to_stderr("(thinking)\n");
        }
        print_to_stderr(text);
    }

    /// Ends the reasoning, if there was any, once `answer` has some text.
    fn close_before(&mut self, answer: &str) {
        if !answer.is_empty() && mem::take(&mut self.is_open) {
            print_to_stderr("\n(done thinking)\n\n");
        }
    }
}

/// A larger value must be a typo.
const MAX_SAMPLES: usize = 1 << 16;
