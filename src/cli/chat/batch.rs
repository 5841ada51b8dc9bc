//! `chat` with prompts: answers them as one batch, and prints only the text to stdout.

use neuroshard_data::OutputParser;
use neuroshard_run::job::DEFAULT_CONTEXT;
use serde_json::json;

use super::input::read_prompts;
use super::{Args, ReasoningPrinter};
use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::{CommandStatus, Failure};
use crate::job::{Completion, DecodingRequest, GenerateOptions, Model, ModelError};

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let prompts = read_prompts(args)?;
    // The tokenizer is not loaded yet. A token has at least one byte.
    let longest = prompts.iter().map(String::len).max().unwrap_or(0);
    let mut model = args.model.open(Some(longest + args.tokens.unwrap_or(DEFAULT_CONTEXT)))?;
    let (requests, mut outputs) = prepare(args, &model, &prompts)?;
    let Some(first) = outputs.first() else { return Err(NO_PROMPT.into()) };
    let mut header = String::new();
    if args.verbose {
        header += &format!("profile {} on {}\n", model.profile(), model.device());
    }
    if first.parser.is_none() && !args.raw {
        header += &format!("{}\n", args.why_text_is_continued());
    }
    let context = model.context_length()?;
    let parsers = outputs.iter().map(|output| output.parser.clone());
    let mut generation = model.stream_batch(requests)?.with_parsers(parsers);
    print_to_stderr(header);
    let streams = args.prompts.is_none() && args.samples == 1 && !args.json;
    if streams {
        out.print_data(first.echo())?;
    }
    let mut printed = 0;
    let mut reasoning = ReasoningPrinter::default();
    for event in &mut generation {
        let event = event?;
        outputs[event.index].completion.push(&event);
        outputs[event.index].is_finished = event.token.is_none();
        if streams {
            reasoning.print(&event.reasoning);
            reasoning.close_before(&event.text);
            out.print_data(&event.text)?;
            if event.token.is_none() {
                out.print("\n")?;
            }
            continue;
        }
        while let Some(output) = outputs.get(printed).filter(|output| output.is_finished) {
            out.print_data(&(output.describe(args) + "\n"))?;
            printed += 1;
        }
    }
    if let Some(cut) = outputs.iter().find(|output| args.tokens.is_none() && output.is_cut()) {
        print_to_stderr(format_args!(
            "stopped after {} tokens, in a context of {context}; --tokens N sets another limit\n",
            cut.max_tokens
        ));
    }
    if let Some(rate) = generation.tokens_per_second().filter(|_| args.verbose) {
        print_to_stderr(format_args!("{rate:.1} tokens/s after the first\n"));
    }
    Ok(CommandStatus::Done)
}

/// One request and one empty output per prompt and seed.
fn prepare<'a>(
    args: &Args,
    model: &Model,
    prompts: &'a [String],
) -> Result<(Vec<DecodingRequest>, Vec<Output<'a>>), Failure> {
    let encoder = model.prompt_encoder(&args.format())?;
    let sampling = args.sampling(model)?;
    let context = model.context_length()?;
    let generation = model.generation_config()?;
    let mut requests = Vec::new();
    let mut outputs = Vec::new();
    for (line, prompt) in (1..).zip(prompts) {
        let place = match &args.prompts {
            Some(file) => format!("{}, line {line}: ", file.display()),
            None => String::new(),
        };
        let tokens = encoder.encode(&[], prompt).map_err(|error| format!("{place}{error}"))?;
        let max_tokens = match (args.tokens, context.saturating_sub(tokens.len())) {
            (Some(max_tokens), _) => max_tokens,
            (None, 0) => {
                let error = ModelError::PromptTooLong(tokens.len(), context);
                return Err(format!("{place}{error}, or pass --tokens N to go beyond it").into());
            }
            (None, room) => room.min(DEFAULT_CONTEXT).min(generation.max_tokens(tokens.len())),
        };
        let parser = encoder.parser(&tokens)?;
        for seed in (0..args.samples as u64).map(|sample| args.seed.wrapping_add(sample)) {
            requests.push(GenerateOptions { max_tokens, sampling, seed }.request(tokens.clone()));
            outputs.push(Output {
                prompt,
                parser: parser.clone(),
                line,
                seed,
                max_tokens,
                completion: Completion::default(),
                is_finished: false,
            });
        }
    }
    Ok((requests, outputs))
}

/// One completion of the batch.
struct Output<'a> {
    prompt: &'a str,
    /// Set in a chat.
    parser: Option<OutputParser>,
    /// The prompt's line in the file, from 1.
    line: usize,
    seed: u64,
    max_tokens: usize,
    completion: Completion,
    is_finished: bool,
}

impl Output<'_> {
    /// What is printed before the completion: the text that it continues.
    fn echo(&self) -> &str {
        if self.parser.is_some() { "" } else { self.prompt }
    }

    fn is_cut(&self) -> bool {
        self.completion.tokens.len() == self.max_tokens
    }

    /// The completion with its label, or as JSON.
    fn describe(&self, args: &Args) -> String {
        let Self { prompt, line, seed, completion: Completion { text, reasoning, tokens }, .. } =
            self;
        if args.json {
            let mut record = json!({
                "prompt": prompt, "seed": seed, "continuation": text, "tokens": tokens.len(),
                "finish_reason": if self.is_cut() { "length" } else { "stop" },
            });
            if !reasoning.is_empty() {
                record["reasoning_content"] = json!(reasoning);
            }
            return record.to_string();
        }
        let echo = self.echo();
        match (&args.prompts, args.samples) {
            (None, _) => format!("[seed {seed}] {echo}{text}"),
            (_, 1) => format!("[line {line}] {echo}{text}"),
            _ => format!("[line {line}, seed {seed}] {echo}{text}"),
        }
    }
}

const NO_PROMPT: &str = "there is no PROMPT, and stdin is empty and not a terminal; write a \
                         prompt after the model, or \"\" to let it begin a new text";
