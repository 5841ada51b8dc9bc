//! `neuroshard generate`: generates completions of one prompt or a batch.

use std::fs;
use std::path::PathBuf;

use neuroshard_data::{ChatMessage, ChatTemplate, TextCodec};
use serde_json::json;

use super::model_args::ModelArgs;
use super::output::{Stdout, print_to_stderr};
use super::{CommandStatus, Failure};
use crate::job::{Completion, GenerateOptions, MAX_TOKENS, Model, ModelError, Sampling};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    #[command(flatten)]
    model: ModelArgs,
    /// The text to continue. Default: start a new document.
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true,
        allow_hyphen_values = true,
        value_parser = parse_prompt
    )]
    prompt: String,
    /// Continue every line of this file, as one batch. Each output is labeled, as in `[line 2]`.
    #[arg(long, value_name = "FILE", conflicts_with = "prompt")]
    prompts: Option<PathBuf>,
    /// Send each prompt as a user's message, in the model's chat template, and print the reply.
    #[arg(long)]
    chat: bool,
    /// The system message of the chat.
    #[arg(long, value_name = "TEXT", requires = "chat")]
    system: Option<String>,
    /// Spell out special tokens in prompts, such as <|endoftext|>, instead of parsing them. Use it
    /// for untrusted text. Chat messages are always read this way.
    #[arg(long)]
    split_special_tokens: bool,
    /// Generate N completions per prompt, as one batch, with consecutive seeds from --seed. Each
    /// output is labeled, as in `[seed 2]`.
    #[arg(long, value_name = "N", default_value_t = 1)]
    samples: usize,
    /// Maximum number of tokens to generate.
    #[arg(long, value_name = "N", default_value_t = 100)]
    tokens: usize,
    /// Sampling temperature: higher values give more varied text. 0: greedy decoding.
    #[arg(long, value_name = "T")]
    temperature: Option<f64>,
    /// Sample from the K most likely tokens. 0: from all.
    #[arg(long, value_name = "K")]
    top_k: Option<usize>,
    /// Nucleus sampling: use the most likely tokens up to cumulative probability P. 1: all.
    #[arg(long, value_name = "P")]
    top_p: Option<f64>,
    /// Use only tokens with at least P times the probability of the most likely one. 0: all.
    #[arg(long, value_name = "P")]
    min_p: Option<f64>,
    /// Above 1, tokens that are already in the text become less likely.
    #[arg(long, value_name = "R")]
    repetition_penalty: Option<f64>,
    /// Sampling seed. The same seed gives the same text.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Always pick the most likely token. Same as --temperature 0.
    #[arg(long)]
    greedy: bool,
    /// Print one line of JSON per completion: prompt, seed, continuation and token count.
    #[arg(long)]
    json: bool,
}

const EXAMPLE: &str = "\
Examples:
  neuroshard generate runs/books --prompt \"It was\" --temperature 0.7
  neuroshard generate runs/books --prompt \"It was\" --samples 8

Sampling defaults to the settings in an imported model's generation_config.json. Without any, it
is --temperature 0.8 --top-p 0.95.

Completions are printed in order, each as soon as it and all earlier ones have finished.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    args.check()?;
    let prompts = args.read_prompts()?;
    // The tokenizer is not loaded yet. A token has at least one byte.
    let longest = prompts.iter().map(|prompt| prompt.len()).max().unwrap_or(0);
    let mut model = args.model.open(Some(longest.saturating_add(args.tokens)))?;
    // A missing tokenizer is not the fault of a prompt.
    model.codec()?;
    let sampling = args.sampling(model.generate_options()?.sampling)?;
    let template = args.chat.then(|| model.chat_template()).transpose()?;
    let template = template.map(|found| found.ok_or(NO_TEMPLATE)).transpose()?;
    let mut requests = Vec::new();
    let mut outputs = Vec::new();
    for (line, prompt) in (1..).zip(&prompts) {
        // An empty prompt is valid: generation then starts a new document.
        let check = |tokens: Vec<u32>| match model.check_tokens(&tokens) {
            Err(error) if !tokens.is_empty() => Err(error),
            _ => Ok(tokens),
        };
        let tokens =
            args.encode(&model, template.as_ref(), prompt).and_then(check).map_err(|error| {
                match &args.prompts {
                    Some(file) => format!("{}, line {line}: {error}", file.display()),
                    None => format!("--prompt: {error}"),
                }
            })?;
        for seed in (0..args.samples as u64).map(|sample| args.seed.wrapping_add(sample)) {
            let options = GenerateOptions { max_tokens: args.tokens, sampling, seed };
            requests.push(options.request(tokens.clone()));
            let completion = Completion::default();
            outputs.push(Output { prompt, line, seed, completion, is_finished: false });
        }
    }
    let profile = format!("profile {} on {}\n", model.profile(), model.device());
    let mut generation = model.stream_batch(requests)?;
    // Only the text goes to stdout.
    print_to_stderr(profile);
    let streams = args.prompts.is_none() && args.samples == 1 && !args.json;
    if streams && !args.chat {
        out.print(&args.prompt)?;
    }
    let mut printed = 0;
    for event in &mut generation {
        let event = event?;
        if streams {
            out.print(if event.token.is_some() { &event.text } else { "\n" })?;
            continue;
        }
        outputs[event.index].completion.push(&event);
        outputs[event.index].is_finished = event.token.is_none();
        while let Some(output) = outputs.get(printed).filter(|output| output.is_finished) {
            out.line(args.describe(output))?;
            printed += 1;
        }
    }
    if let Some(rate) = generation.tokens_per_second() {
        print_to_stderr(format_args!("{rate:.1} tokens/s after the first\n"));
    }
    Ok(CommandStatus::Done)
}

/// One completion of the batch.
struct Output<'a> {
    prompt: &'a str,
    /// The prompt's line in the file, from 1.
    line: usize,
    seed: u64,
    completion: Completion,
    is_finished: bool,
}

impl Args {
    fn check(&self) -> Result<(), Failure> {
        if self.tokens > MAX_TOKENS {
            return Err(format!("--tokens {}: at most {MAX_TOKENS}", self.tokens).into());
        }
        if !(1..=MAX_SAMPLES).contains(&self.samples) {
            return Err(format!("--samples {}: from 1 to {MAX_SAMPLES}", self.samples).into());
        }
        Ok(())
    }

    /// Applies the flags to the model's defaults.
    fn sampling(&self, model: Sampling) -> Result<Sampling, Failure> {
        let temperature = self.temperature.unwrap_or(model.temperature);
        let sampling = Sampling {
            temperature: if self.greedy { 0.0 } else { temperature },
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

    fn encode(
        &self,
        model: &Model,
        template: Option<&ChatTemplate>,
        prompt: &str,
    ) -> Result<Vec<u32>, ModelError> {
        let Some(template) = template else {
            let is_plain = self.split_special_tokens;
            let encode =
                if is_plain { TextCodec::encode_plain_prompt } else { TextCodec::encode_prompt };
            return Ok(encode(model.codec()?, prompt)?);
        };
        let system = self.system.iter().map(|text| ChatMessage::new("system", text));
        let messages: Vec<_> = system.chain([ChatMessage::new("user", prompt)]).collect();
        let prompt = template.prompt(model.codec()?, &messages.into())?;
        if self.system.is_some() && prompt.omitted.contains("messages[0]") {
            tracing::warn!("the chat template drops --system; put its text into the prompt");
        }
        Ok(prompt.tokens)
    }

    fn read_prompts(&self) -> Result<Vec<String>, Failure> {
        let Some(file) = &self.prompts else { return Ok(vec![self.prompt.clone()]) };
        let flag = format!("--prompts {}", file.display());
        let text = fs::read_to_string(file).map_err(|error| format!("{flag}: {error}"))?;
        // Editors on Windows start a file with a byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        if text.is_empty() {
            return Err(format!("{flag}: the file is empty; write one prompt per line").into());
        }
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// A completion with its label, or as JSON.
    fn describe(&self, output: &Output<'_>) -> String {
        let Output { prompt, line, seed, completion: Completion { text, tokens }, .. } = output;
        if self.json {
            let tokens = tokens.len();
            return json!({ "prompt": prompt, "seed": seed, "continuation": text, "tokens": tokens })
                .to_string();
        }
        let prompt = if self.chat { "" } else { prompt };
        match (&self.prompts, self.samples) {
            (None, _) => format!("[seed {seed}] {prompt}{text}"),
            (_, 1) => format!("[line {line}] {prompt}{text}"),
            _ => format!("[line {line}, seed {seed}] {prompt}{text}"),
        }
    }
}

/// A prompt may start with a dash, but `--prompt $EMPTY --greedy` must not continue "--greedy".
fn parse_prompt(text: &str) -> Result<String, &'static str> {
    let name = text.strip_prefix("--").and_then(|rest| rest.split('=').next());
    let mut options = <Args as clap::Args>::augment_args(clap::Command::new("generate"));
    options.build();
    if name.is_some() && options.get_arguments().any(|option| option.get_long() == name) {
        return Err("the text is missing; to use a flag's name as a prompt, use --prompts FILE");
    }
    Ok(text.to_owned())
}

const NO_TEMPLATE: &str = "--chat: the model has no chat template; fine-tune it on chats from \
                           `prepare --chat-template chatml`, or omit --chat";
/// A larger value must be a typo.
const MAX_SAMPLES: usize = 1 << 16;
