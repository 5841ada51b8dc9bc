//! `neuroshard generate`: continues texts, with a cache for keys and values.

use std::fs;
use std::path::PathBuf;

use serde_json::json;

use super::continue_texts::{GenerateOptions, TextStart, continue_texts};
use super::output::{Stdout, print_to_stderr};
use super::saved_model::{SavedArgs, SavedModel};
use super::{CommandStatus, Failure};
use crate::data::TextCodec;
use crate::data::TextStream;
use crate::model::PackedModel;
use crate::model::Sampling;

/// Arguments of `generate`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub struct Args {
    #[command(flatten)]
    saved: SavedArgs,
    /// The text to continue. Default: starts a new document.
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true,
        allow_hyphen_values = true,
        value_parser = parse_prompt
    )]
    prompt: String,
    /// Continues each line of this file, all at the same time. `[line 2]` is before the text of the
    /// second line.
    #[arg(long, value_name = "FILE", conflicts_with = "prompt")]
    prompts: Option<PathBuf>,
    /// Writes so many texts for each prompt, at the same time. The first one is that of --seed, the
    /// next one that of the next seed, and so on. `[seed 2]` is before the text of seed 2.
    #[arg(long, value_name = "N", default_value_t = 1)]
    samples: usize,
    /// The most tokens to generate.
    #[arg(long, value_name = "N", default_value_t = 100)]
    tokens: usize,
    /// Divides the logits. Below 1, likely tokens become more likely; above 1, the text varies
    /// more. 0: always the most likely token.
    #[arg(long, value_name = "T", default_value_t = 0.8)]
    temperature: f64,
    /// Chooses among this many most likely tokens; 0: among all.
    #[arg(long, value_name = "K", default_value_t = 0)]
    top_k: usize,
    /// Chooses among the most likely tokens that together have this probability; 1: among all.
    #[arg(long, value_name = "P", default_value_t = 0.95)]
    top_p: f64,
    /// Seed for the choices. The same seed gives the same text.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Always chooses the most likely token, as --temperature 0.
    #[arg(long)]
    greedy: bool,
    /// Prints a line of JSON for each text: its prompt, seed, continuation and number of new tokens.
    #[arg(long)]
    json: bool,
}

const EXAMPLE: &str = "\
Examples:
  neuroshard generate runs/books --prompt \"It was\" --temperature 0.7
  neuroshard generate runs/books --prompt \"It was\" --samples 8

Several texts are printed in order, each when it and those before it have ended.";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    args.check()?;
    let prompts = args.read_prompts()?;
    let saved = SavedModel::open(&args.saved)?;
    saved.check_has_tokenizer()?;
    let codec = saved.text()?;
    let encode = |prompt: &Prompt| prompt.encode(&saved, &codec);
    let tokens = prompts.iter().map(encode).collect::<Result<Vec<_>, _>>()?;
    let longest = tokens.iter().map(Vec::len).max().unwrap_or(0);
    let model = PackedModel::new(saved.kernels.as_ref(), saved.load(longest + args.tokens)?)?;
    let options = GenerateOptions {
        sampling: args.sampling(),
        count: args.tokens,
        stop_tokens: &saved.stop_tokens(&codec)?,
    };
    let (mut texts, mut starts) = (Vec::new(), Vec::new());
    for (prompt, tokens) in prompts.iter().zip(&tokens) {
        for seed in (0..args.samples as u64).map(|sample| args.seed.wrapping_add(sample)) {
            texts.push(WrittenText::new(prompt, tokens, seed, &codec)?);
            starts.push(TextStart { prompt: tokens, seed });
        }
    }
    // The texts alone go to stdout.
    print_to_stderr(format_args!("profile {}\n", saved.arithmetic()));
    let streams = args.prompts.is_none() && args.samples == 1 && !args.json;
    if streams {
        out.print(&args.prompt)?;
    }
    let (mut ended, mut printed) = (vec![false; texts.len()], 0);
    let kernels = saved.kernels.as_ref();
    let speed = continue_texts(kernels, &model, &starts, options, |text, token| {
        if let Some(token) = token {
            let new = texts[text].push(token, &codec)?;
            return if streams { out.print(new) } else { Ok(()) };
        }
        ended[text] = true;
        while ended.get(printed) == Some(&true) {
            match streams {
                true => out.line("")?,
                false => out.line(args.describe(&texts[printed]))?,
            }
            printed += 1;
        }
        Ok(())
    })?;
    if speed.tokens > 0 {
        let rate = speed.tokens as f64 / speed.duration.as_secs_f64();
        print_to_stderr(format_args!("{rate:.1} tokens/s after the first\n"));
    }
    Ok(CommandStatus::Done)
}

impl Args {
    fn check(&self) -> Result<(), Failure> {
        if !(self.temperature >= 0.0 && self.temperature.is_finite()) {
            return Err(
                format!("--temperature {}: use a number from 0 up", self.temperature).into()
            );
        }
        if !(self.top_p > 0.0 && self.top_p <= 1.0) {
            return Err(format!("--top-p {}: use a number above 0, at most 1", self.top_p).into());
        }
        if self.tokens > MAX_TOKENS {
            return Err(format!("--tokens {}: at most {MAX_TOKENS}", self.tokens).into());
        }
        if !(1..=MAX_SAMPLES).contains(&self.samples) {
            return Err(format!("--samples {}: from 1 to {MAX_SAMPLES}", self.samples).into());
        }
        Ok(())
    }

    fn sampling(&self) -> Sampling {
        let temperature = if self.greedy { 0.0 } else { self.temperature };
        Sampling { temperature, top_k: self.top_k, top_p: self.top_p }
    }

    fn read_prompts(&self) -> Result<Vec<Prompt>, Failure> {
        let Some(file) = &self.prompts else {
            return Ok(vec![Prompt {
                text: self.prompt.clone(),
                place: "--prompt".into(),
                line: 0,
            }]);
        };
        let shown = file.display();
        let text =
            fs::read_to_string(file).map_err(|error| format!("--prompts {shown}: {error}"))?;
        let prompt = |(text, line): (&str, usize)| {
            let (text, place) = (text.to_owned(), format!("{shown}, line {line}"));
            Prompt { text, place, line }
        };
        // Editors on Windows begin a file with a byte order mark.
        let prompts =
            text.trim_start_matches('\u{feff}').lines().zip(1..).map(prompt).collect::<Vec<_>>();
        match prompts.is_empty() {
            true => {
                Err(format!("--prompts {shown}: the file is empty; write a prompt a line").into())
            }
            false => Ok(prompts),
        }
    }

    /// A text as it is printed beside others.
    fn describe(&self, text: &WrittenText<'_>) -> String {
        let WrittenText { prompt, seed, continuation, .. } = text;
        if self.json {
            let (prompt, tokens) = (&prompt.text, text.new_tokens);
            return json!({
                "prompt": prompt, "seed": seed, "continuation": continuation, "tokens": tokens
            })
            .to_string();
        }
        let label = match (&self.prompts, self.samples) {
            (None, _) => format!("seed {seed}"),
            (_, 1) => format!("line {}", prompt.line),
            _ => format!("line {}, seed {seed}", prompt.line),
        };
        format!("[{label}] {}{continuation}", prompt.text)
    }
}

/// What a text begins with.
#[derive(Debug)]
struct Prompt {
    text: String,
    /// For errors.
    place: String,
    /// Its line in the file, from 1 on.
    line: usize,
}

impl Prompt {
    /// At least one token: without a text, a new document begins.
    fn encode(&self, saved: &SavedModel, codec: &TextCodec) -> Result<Vec<u32>, Failure> {
        let mut tokens =
            codec.encode(&self.text).map_err(|error| format!("{}: {error}", self.place))?;
        if tokens.is_empty() {
            tokens.push(codec.eos_token());
        }
        saved.check_tokens(&tokens, &self.place)?;
        Ok(tokens)
    }
}

/// A text that is being written.
struct WrittenText<'a> {
    prompt: &'a Prompt,
    seed: u64,
    stream: TextStream,
    new_tokens: usize,
    /// What is certain of the text after the prompt. A token may be a part of a character.
    continuation: String,
}

impl<'a> WrittenText<'a> {
    fn new(
        prompt: &'a Prompt,
        tokens: &[u32],
        seed: u64,
        codec: &TextCodec,
    ) -> Result<Self, Failure> {
        let stream = TextStream::new(codec, tokens)?;
        Ok(Self { prompt, seed, stream, new_tokens: 0, continuation: String::new() })
    }

    /// Adds a token. Returns the characters that are certain since then.
    fn push(&mut self, token: u32, codec: &TextCodec) -> Result<&str, Failure> {
        self.new_tokens += 1;
        let before = self.continuation.len();
        self.continuation.push_str(&self.stream.push(codec, token)?);
        Ok(&self.continuation[before..])
    }
}

/// A prompt may begin with a dash. But `--prompt $EMPTY --greedy` must not continue the text "--greedy".
fn parse_prompt(text: &str) -> Result<String, &'static str> {
    let name = text.strip_prefix("--").and_then(|rest| rest.split('=').next());
    let mut options = <Args as clap::Args>::augment_args(clap::Command::new("generate"));
    options.build();
    match name.is_some() && options.get_arguments().any(|option| option.get_long() == name) {
        true => Err("the text is missing; to continue the name of an option, use --prompts FILE"),
        false => Ok(text.to_owned()),
    }
}

/// Longer texts must be typing errors.
const MAX_TOKENS: usize = 1 << 20;
/// More texts must be typing errors.
const MAX_SAMPLES: usize = 1 << 16;
