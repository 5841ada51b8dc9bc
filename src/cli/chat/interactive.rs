//! `chat` on a terminal: reads messages with a line editor, and streams the answers.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustyline::DefaultEditor;
use rustyline::error::ReadlineError;
use signal_hook::consts::SIGINT;

use super::{Args, ReasoningPrinter};
use crate::cli::output::{Stdout, print_to_stderr};
use crate::cli::{CommandStatus, Failure, error_text};
use crate::job::{AnswerEnding, Conversation, ConversationEvent, ConversationOptions};

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut options = ConversationOptions {
        format: args.format(),
        max_tokens: args.tokens,
        sampling: None,
        seed: args.seed,
    };
    let mut model = args.model.open(args.tokens.map(|_| options.max_context()))?;
    options.sampling = Some(args.sampling(&model)?);
    let name = model.name();
    print_to_stderr(format_args!("Loading {name} on {}\n", model.device()));
    let mut conversation = model.conversation(&options)?;
    let help = match conversation.is_chat() {
        true => format!("This is a chat model: type a message.\n{CHAT_KEYS}\n"),
        false => format!("{}\n{TEXT_KEYS}\n", args.why_text_is_continued()),
    };
    print_to_stderr(format_args!("{help}\n"));

    // Until here, Ctrl-C ends the program. At the prompt, the editor reads it as a key.
    let interrupted = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGINT, interrupted.clone())?;
    let unreadable =
        |error: ReadlineError| Failure::from_error(&error).at("cannot read from the terminal");
    let mut editor = DefaultEditor::new().map_err(unreadable)?;
    loop {
        let line = match editor.readline(">>> ") {
            Ok(line) => line,
            Err(ReadlineError::Eof) => break,
            Err(ReadlineError::Interrupted) => {
                print_to_stderr("(Ctrl-D or /bye exits)\n");
                continue;
            }
            Err(error) => {
                return Err(unreadable(error));
            }
        };
        editor.add_history_entry(&line).map_err(unreadable)?;
        match line.trim() {
            "/bye" => break,
            "/clear" => {
                conversation.clear();
                print_to_stderr("(forgot the earlier turns)\n");
            }
            word if is_command(word) => print_to_stderr(&help),
            "" if conversation.is_chat() => {}
            _ => answer(&mut conversation, &line, &interrupted, out)?,
        }
    }
    Ok(CommandStatus::Done)
}

/// Whether a line is meant as a command, such as `/help`. A path or a comment is a message.
fn is_command(line: &str) -> bool {
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphabetic() || c == '?');
    line.strip_prefix('/').is_some_and(is_name)
}

/// Streams the answer to `message`. An error of the model is printed, and the conversation goes on.
fn answer(
    conversation: &mut Conversation<'_>,
    message: &str,
    interrupted: &AtomicBool,
    out: &mut Stdout,
) -> Result<(), Failure> {
    interrupted.store(false, Ordering::Relaxed);
    let context = conversation.context_length();
    let mut echo = if conversation.is_chat() { "" } else { message };
    let mut printed = Ok(());
    let mut reasoning = ReasoningPrinter::default();
    let answer = conversation.send(message, |event| {
        match event {
            ConversationEvent::Forgot(turns) => print_to_stderr(format_args!(
                "(the context of {context} tokens is full: forgot the oldest {})\n",
                if turns == 1 { "turn".to_owned() } else { format!("{turns} turns") }
            )),
            ConversationEvent::Reasoning(text) => reasoning.print(text),
            ConversationEvent::Text(text) => {
                reasoning.close_before(text);
                printed = out.print_data(&format!("{}{text}", std::mem::take(&mut echo)));
            }
        }
        let stops = printed.is_err() || interrupted.load(Ordering::Relaxed);
        if stops { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    printed?;
    out.print("\n")?;
    let more = if conversation.is_chat() { "" } else { "; press Enter for more" };
    print_to_stderr(match answer.map(|answer| answer.ending) {
        Ok(AnswerEnding::Finished) => "\n".to_owned(),
        Ok(AnswerEnding::Interrupted) => format!("(stopped{more})\n\n"),
        Ok(AnswerEnding::TokenLimit) => format!("(stopped at the limit of --tokens{more})\n\n"),
        Ok(AnswerEnding::ContextFull) => {
            format!("(stopped at the end of the context of {context} tokens{more})\n\n")
        }
        Err(error) => format!("error: {}\n", error_text(&error.into(), &[])),
    });
    Ok(())
}

const CHAT_KEYS: &str =
    "Ctrl-C stops an answer, /clear forgets the earlier turns, and Ctrl-D or /bye exits.";
const TEXT_KEYS: &str =
    "An empty line asks for more, Ctrl-C stops the text, and Ctrl-D or /bye exits.";
