//! The command line: one file per subcommand.
//!
//! Flags and printing only: the application logic is in [`crate::job`]. Results go to stdout,
//! progress and errors to stderr. An error is printed with its causes, one per line. Commands that
//! train print a log, or on a terminal events and a status line (`terminal`).

mod audit;
mod bench;
mod chat;
mod completions;
mod dataset_report;
mod dataset_summary;
mod doctor;
mod eval;
mod events;
mod export;
mod flags;
mod guesses;
mod help;
mod hub_args;
mod interrupt;
mod job_args;
mod key;
mod launch;
mod limits;
mod model_args;
mod next;
mod output;
mod parent;
mod plan;
mod preparations;
mod prepare;
mod progress;
mod prove;
mod ranks;
mod run_args;
mod serve;
mod settings;
mod settings_reference;
mod status;
mod summary;
mod terminal;
mod text_args;
mod train;
mod values;
mod verify;
mod volunteer_dir;
mod warnings;

cfg_select! {
    feature = "federation" => {
        mod federation;
        #[cfg(test)]
        mod documented;
        /// Whether this build has the commands of federations.
        const HAS_FEDERATION: bool = true;
    }
    _ => {
        #[path = "no_federation.rs"]
        mod federation;
        const HAS_FEDERATION: bool = false;
    }
}

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use federation::member_config;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::event::Level;
use output::Stdout;
use terminal::OutputMode;
use warnings::WarningStyle;

/// Train and use language models, alone or together with labs that need not trust each other.
#[derive(Debug, Parser)]
#[command(name = "neuroshard", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Print all details, and on a terminal the full log.
    #[arg(long, global = true, display_order = 1000)]
    verbose: bool,
    /// Stop when the parent process exits, for whatever reason.
    #[arg(long, global = true, hide = true)]
    with_parent: bool,
}

/// The top-level commands. `help.rs` puts each under a heading.
#[derive(Debug, Subcommand)]
enum Command {
    /// Train a model on your text, or fine-tune one.
    Train(Box<train::Args>),
    #[command(flatten)]
    Federation(federation::Command),
    /// Tokenize a large corpus once, for many runs.
    Prepare(Box<prepare::Args>),
    /// Prove that a dataset contains a sequence.
    Prove(prove::Args),
    /// See how long a run would take, and whether it fits.
    Plan(Box<plan::Args>),
    /// Show how a run, model, dataset, member or pool is doing.
    Status(status::Args),
    /// Check hashes, signatures and proofs, without training.
    Verify(verify::Args),
    /// Replay the work of a run, a federation or a completion.
    Audit(audit::Args),
    /// Measure how well a model predicts a text.
    Eval(eval::Args),
    /// Chat with a model, or let it continue a text.
    Chat(chat::Args),
    /// Serve a model over an OpenAI-compatible HTTP API.
    Serve(serve::Args),
    /// Write a model for transformers, llama.cpp or PEFT.
    Export(export::Args),
    /// Check whether this machine can train, and how fast.
    Doctor(doctor::Args),
    /// Submit training to a Slurm cluster.
    Launch(Box<launch::Args>),
    /// See where a step's time goes, and tune the kernels.
    Bench(bench::Args),
    /// List every setting, with its default.
    Settings(settings_reference::Args),
    /// Print a public key, and create the key if there is none.
    Key(key::Args),
    /// Print a shell completion script.
    Completions(completions::Args),
}

/// The outcome of a command that returned no error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandStatus {
    Done,
    /// Stopped by a signal, with a checkpoint to resume from.
    Stopped,
    /// A failure that has already been reported, or a mismatch.
    Failed,
    /// No verdict, because the inputs are unusable. The reason has been reported.
    Unusable,
    /// A health check has failed, with this exit code.
    Unhealthy(u8),
}

/// Why a command failed.
type Failure = Diagnostic;

/// Runs the command line of this process.
pub fn run() -> ExitCode {
    flags::use_in_messages();
    if crate::job::run_worker() {
        return ExitCode::SUCCESS;
    }
    let cli = match parse(&Vec::from_iter(std::env::args_os())) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    terminal::choose_mode(cli.output_mode());
    warnings::print_to_stderr(match cli.command {
        Command::Federation(ref command) if command.is_daemon() => WarningStyle::Daemon,
        _ => WarningStyle::Once,
    });
    limits::adapt();
    if cli.with_parent {
        parent::stop_with_parent();
    }
    if cli.writes_drafts() {
        interrupt::clean_up_on_signal();
    }
    let code = match dispatch(cli.command, &mut Stdout::new()) {
        Ok(CommandStatus::Done) => return ExitCode::SUCCESS,
        Ok(CommandStatus::Stopped) => STOPPED,
        Ok(CommandStatus::Failed) => FAILED,
        Ok(CommandStatus::Unusable) => USAGE,
        Ok(CommandStatus::Unhealthy(code)) => code,
        // The reader closed the pipe, as `head` does.
        Err(error) if output::is_broken_pipe(&error) => return ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error, &[]);
            if error.is_from_other_release() { USAGE } else { FAILED }
        }
    };
    ExitCode::from(code)
}

impl Cli {
    /// Whether the command has drafts or scratch files, and no use of its own for signals.
    fn writes_drafts(&self) -> bool {
        match &self.command {
            Command::Prepare(_) | Command::Prove(_) | Command::Export(_) | Command::Key(_) => true,
            Command::Status(_) | Command::Verify(_) | Command::Audit(_) => true,
            Command::Bench(_) | Command::Eval(_) => true,
            Command::Federation(command) => command.writes_drafts(),
            _ => false,
        }
    }

    /// What the command prints if it has a terminal.
    fn output_mode(&self) -> OutputMode {
        match &self.command {
            _ if self.verbose => OutputMode::Log,
            Command::Train(_) => OutputMode::Live,
            Command::Federation(command) if command.is_live() => OutputMode::Live,
            _ => OutputMode::Progress,
        }
    }
}

/// Parses a command line. For help and for a usage error, prints it and returns the exit code.
fn parse(line: &[OsString]) -> Result<Cli, ExitCode> {
    let arguments = line.get(1..).unwrap_or_default();
    if arguments == ["help", "advanced"] {
        _ = help::advanced(Cli::command()).print_help();
        return Err(ExitCode::SUCCESS);
    }
    if let Some(advice) = guesses::advice_on_command(arguments) {
        output::print_to_stderr(advice);
        return Err(ExitCode::from(USAGE));
    }
    let matches = help::grouped(Cli::command()).try_get_matches_from(line);
    let matches = matches.and_then(|matches| settings::check(&matches).map(|()| matches));
    matches.and_then(|matches| Cli::from_arg_matches(&matches)).map_err(|error| {
        // To clap, --help and --version are errors too; they go to stdout.
        guesses::print_usage_error(&error, arguments);
        if error.use_stderr() { ExitCode::from(USAGE) } else { ExitCode::SUCCESS }
    })
}

fn dispatch(command: Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Train(args) => train::run(&args, out),
        Command::Federation(command) => federation::run(command, out),
        Command::Prepare(args) => prepare::run(&args, out),
        Command::Prove(args) => prove::run(&args, out),
        Command::Plan(args) => plan::run(&args, out),
        Command::Status(args) => status::run(&args, out),
        Command::Verify(args) => exit_with_verdict(verify::run(&args, out)),
        Command::Audit(args) => exit_with_verdict(audit::run(&args, out)),
        Command::Eval(args) => eval::run(&args, out),
        Command::Chat(args) => chat::run(&args, out),
        Command::Serve(args) => serve::run(&args, out),
        Command::Export(args) => export::run(&args, out),
        Command::Doctor(args) => doctor::run(&args, out),
        Command::Launch(args) => launch::run(&args, out),
        Command::Bench(args) => exit_with_verdict(bench::run(&args, out)),
        Command::Settings(_) => settings_reference::run(out),
        Command::Key(args) => key::run(&args, out),
        Command::Completions(args) => completions::run(&args, out),
    }
}

/// For commands whose exit code is a verdict: an error must look like none. Nor must a reader that
/// closes the pipe before there is a verdict.
fn exit_with_verdict(outcome: Result<CommandStatus, Failure>) -> Result<CommandStatus, Failure> {
    outcome.or_else(|error| {
        if !output::is_broken_pipe(&error) {
            print_error(&error, &[]);
        }
        Ok(CommandStatus::Unusable)
    })
}

/// Returns `status` after its report was `printed`. A closed pipe must not hide a verdict.
fn keep_verdict(
    printed: Result<(), Failure>,
    status: CommandStatus,
) -> Result<CommandStatus, Failure> {
    match printed {
        Err(error) if !output::is_broken_pipe(&error) => Err(error),
        _ => Ok(status),
    }
}

/// Prints a failure, followed by `notes`.
fn print_error(failure: &Failure, notes: &[&str]) {
    events::print_message(Level::Error, &error_text(failure, notes));
}

/// The lines of a failure.
fn error_text(failure: &Failure, notes: &[&str]) -> String {
    let notes: String = notes.iter().map(|note| format!("\n  {note}")).collect();
    failure.report() + &notes
}

/// An error; details are on stderr.
const FAILED: u8 = 1;

/// A usage error.
const USAGE: u8 = 2;

/// Training stopped on a signal after writing a checkpoint: resume it with `--resume`.
const STOPPED: u8 = 85;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn errors_cannot_inject_terminal_escapes() {
        let error = Failure::new("no model \u{1b}[2J\u{9b}2J;\n\tname another");
        let text = events::render_message(Level::Error, &error_text(&error, &[]), "");
        assert_eq!(text, "error: no model \\u001b[2J\\u009b2J;\n\tname another\n");
    }
}
