//! The command line: one file per subcommand.
//!
//! Results go to stdout, progress and errors to stderr. An error is printed with the chain of its
//! causes, one line each. The only module that chooses a device.

mod agreed_model;
mod answer;
mod arithmetic;
mod audit;
mod bench;
mod checkpoint;
mod config;
mod continuation;
mod continue_texts;
mod data;
mod device;
mod difference;
mod doctor;
mod eval;
mod export;
mod federated;
mod federated_job;
mod federated_jobs;
mod generate;
mod genesis;
mod genesis_plan;
mod genesis_rounds;
mod grow;
mod import;
mod join;
mod judge;
mod launch;
mod ledger;
mod lie;
mod localnet;
mod logits;
mod machine;
mod missing;
mod model;
mod next;
mod node;
mod output;
mod plan;
mod planned_growth;
mod privacy;
mod progress;
mod proxy;
mod ranks;
mod receipt;
mod replayed_run;
mod report;
mod saved_model;
mod serve;
mod served_model;
mod shell;
mod simulate;
mod speed;
mod start;
mod summary;
mod trace;
mod train;
mod troubleshooting;
mod warnings;
mod watch;

use std::error::Error;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, Parser, Subcommand};
use rustix::process::Signal;
use rustix::process::set_parent_process_death_signal;

use crate::collective;
use crate::error_chain;
use output::Stdout;
use warnings::LastLine;

/// Trains a NeuroLLM from random weights, with the same bits on every device.
#[derive(Debug, Parser)]
#[command(name = "neuroshard", version, about, after_help = AFTER_HELP)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Stops when the process that has started this one ends, however it ends.
    #[arg(long, global = true, hide = true)]
    with_parent: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Trains a model; without a run file, a small one on generated little stories.
    Train(train::Args),
    /// Runs a whole federation on this machine: members that train one model together, and one that lies.
    Localnet(localnet::Args),
    /// Runs the node of a federation's member.
    Node(node::Args),
    /// Makes, checks and shows the file on which a federation agrees before it begins.
    #[command(subcommand)]
    Genesis(genesis::Command),
    /// Shows and moves the money of a federation, and checks its chain.
    #[command(subcommand)]
    Ledger(ledger::Command),
    /// Makes token shards from text; shows, verifies and proves them.
    #[command(subcommand)]
    Data(data::Command),
    /// Trains many clusters in one process over a made-up network, with faults and attackers.
    Simulate(simulate::Args),
    /// Prints a model's shapes, parameters, FLOPs and memory.
    Model(model::Args),
    /// Prints where a training's layers go, what each rank needs and what a step costs.
    Plan(plan::Args),
    /// Says how much noise in a training protects a single sequence (differential privacy).
    #[command(subcommand)]
    Privacy(privacy::Command),
    /// Shows, hashes, verifies or compares checkpoints.
    #[command(subcommand)]
    Checkpoint(checkpoint::Command),
    /// Computes a part of a training again, and compares it with the training's receipts.
    Audit(audit::Args),
    /// Decides which of two machines has computed an operation of a training right.
    Judge(judge::Args),
    /// Shows or checks the receipts of a training, without computing anything again.
    #[command(subcommand)]
    Receipt(receipt::Command),
    /// Measures loss and perplexity of a checkpoint on held-out data.
    Eval(eval::Args),
    /// Continues a text with a checkpoint's model.
    Generate(generate::Args),
    /// Serves a model to programs that know OpenAI's interface, such as chat clients.
    Serve(serve::Args),
    /// Asks the model that another machine serves, encrypted, as if it were on this one.
    Proxy(proxy::Args),
    /// Computes an answer of `serve` again, and says whether the model has written it.
    #[command(subcommand)]
    Answer(answer::Command),
    /// Prints a checkpoint's logits as JSON, to compare with other tools.
    Logits(logits::Args),
    /// Writes a checkpoint's model as a folder for Hugging Face's transformers.
    Export(export::Args),
    /// Makes a run of a Hugging Face folder, to ask or to train on.
    Import(import::Args),
    /// Makes a run with a larger model of a trained one, which gives the same answers and learns on.
    Grow(grow::Args),
    /// Shows a run as it goes: losses, speed, time to the end. q quits.
    Watch(watch::Args),
    /// Shows runs and simulations as one page of HTML.
    Report(report::Args),
    /// Prints what this machine has and how fast it is, and what each missing thing costs.
    Doctor(doctor::Args),
    /// Writes and submits jobs for a cluster's scheduler.
    #[command(subcommand)]
    Launch(launch::Command),
    /// Measures the operations on a device, and compares their bits.
    #[command(subcommand)]
    Bench(bench::Command),
    /// Prints every setting that there is, or those in force.
    #[command(subcommand)]
    Config(config::Command),
    /// Prints completions of this command line for a shell.
    Completions(shell::CompletionsArgs),
    /// Writes manual pages, one for each command.
    Man(shell::ManArgs),
}

/// How a command ended that did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandStatus {
    /// With everything done.
    Done,
    /// Stopped by a signal, with a checkpoint to resume from.
    Stopped,
    /// With a failure that has been told, or with a difference that was found.
    Failed,
    /// Without an answer: what the command line names cannot be used. The reason has been told.
    Unusable,
}

/// Why a command failed; its sources say more.
type Failure = Box<dyn Error + Send + Sync>;

/// Runs the command line of this process.
pub fn run() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(refusal) => {
            // Help and version are refusals too, to clap; they go to stdout with code 0.
            let _ = refusal.print();
            if !refusal.use_stderr() {
                return ExitCode::SUCCESS;
            }
            output::print_to_stderr(settings_hint(&refusal));
            collective::skip_kill_timeout_at_exit();
            return ExitCode::from(USAGE);
        }
    };
    warnings::print_to_stderr(match cli.command {
        Command::Train(_) | Command::Data(_) => LastLine::ProgressBar,
        _ => LastLine::Text,
    });
    if cli.with_parent {
        // Where the system has no such signal, the process stays until somebody stops it.
        _ = set_parent_process_death_signal(Some(Signal::TERM));
    }
    let out = &mut Stdout::new();
    let outcome = match cli.command {
        Command::Train(args) => train::run(&args, out),
        Command::Localnet(args) => localnet::run(&args, out),
        Command::Node(args) => node::run(&args, out),
        Command::Genesis(command) => genesis::run(&command, out),
        Command::Ledger(command) => ledger::run(&command, out),
        Command::Data(command) => data::run(&command, out),
        Command::Simulate(args) => simulate::run(&args, out),
        Command::Model(args) => model::run(&args, out),
        Command::Plan(args) => plan::run(&args, out),
        Command::Privacy(command) => privacy::run(&command, out),
        Command::Checkpoint(command) => checkpoint::run(&command, out),
        Command::Audit(args) => exit_with_answer(audit::run(&args, out)),
        Command::Judge(args) => exit_with_answer(judge::run(&args, out)),
        Command::Receipt(command) => receipt::run(&command, out),
        Command::Eval(args) => eval::run(&args, out),
        Command::Generate(args) => generate::run(&args, out),
        Command::Serve(args) => serve::run(&args, out),
        Command::Proxy(args) => proxy::run(&args, out),
        Command::Answer(command) => exit_with_answer(answer::run(&command, out)),
        Command::Logits(args) => logits::run(&args, out),
        Command::Export(args) => export::run(&args, out),
        Command::Import(args) => import::run(&args, out),
        Command::Grow(args) => grow::run(&args, out),
        Command::Watch(args) => watch::run(&args, out),
        Command::Report(args) => report::run(&args, out),
        Command::Doctor(args) => doctor::run(&args, out),
        Command::Launch(command) => launch::run(&command, out),
        Command::Bench(command) => bench::run(&command, out),
        Command::Config(command) => config::run(&command, out),
        Command::Completions(args) => shell::completions(&args, out),
        Command::Man(args) => shell::man(&args, out),
    };
    let code = match outcome {
        Ok(CommandStatus::Done) => return ExitCode::SUCCESS,
        Ok(CommandStatus::Stopped) => STOPPED,
        Ok(CommandStatus::Failed) => FAILED,
        Ok(CommandStatus::Unusable) => USAGE,
        // Whoever reads our output has had enough, as `head` does.
        Err(error) if output::is_broken_pipe(error.as_ref()) => return ExitCode::SUCCESS,
        Err(error) => {
            output::print_to_stderr(error_lines(error.as_ref()));
            FAILED
        }
    };
    collective::skip_kill_timeout_at_exit();
    ExitCode::from(code)
}

/// For commands where [`FAILED`] is an answer: an error must not look like one.
fn exit_with_answer(outcome: Result<CommandStatus, Failure>) -> Result<CommandStatus, Failure> {
    match outcome {
        Err(error) if !output::is_broken_pipe(error.as_ref()) => {
            output::print_to_stderr(error_lines(error.as_ref()));
            Ok(CommandStatus::Unusable)
        }
        other => other,
    }
}

/// How to write a setting that was given as a flag, such as `--steps 100`. Empty if it was none.
fn settings_hint(refusal: &clap::Error) -> String {
    let mut words = std::env::args().skip(1);
    let (cli, name) = (Cli::command(), words.next().unwrap_or_default());
    let command = cli.find_subcommand(name);
    if !command.is_some_and(|c| c.get_arguments().any(|arg| arg.get_long() == Some("set"))) {
        return String::new();
    }
    let flag = match (refusal.kind(), refusal.get(ContextKind::InvalidArg)) {
        (ErrorKind::UnknownArgument, Some(ContextValue::String(flag))) => flag,
        _ => return String::new(),
    };
    let key = flag.trim_start_matches('-').replace('-', "_");
    let lines = crate::config::settings_named(&key).into_iter();
    lines.map(|setting| format!("It is a setting of a run: --set {setting}=VALUE\n")).collect()
}

/// An error and its causes as the words of another error.
fn error_text(error: &(dyn Error + 'static)) -> String {
    let text = error_lines(error);
    text.strip_prefix("error: ").unwrap_or(&text).trim_end().to_owned()
}

/// An error and its causes, one line each. What a message already says is not repeated. Then the page
/// about such errors, if there is one. A part may be text of a file or of another node, which must not control the terminal.
fn error_lines(error: &(dyn Error + 'static)) -> String {
    let page = troubleshooting::section(error).map_or(String::new(), |at| format!("  see {at}\n"));
    let messages = output::printable(&error_chain::messages(error).join("\n  caused by: "));
    format!("error: {messages}\n{page}")
}

/// Something went wrong; stderr says what.
const FAILED: u8 = 1;

/// The command line could not be understood.
const USAGE: u8 = 2;

/// Training stopped on a signal after writing a checkpoint: resume it with `--resume`.
const STOPPED: u8 = 85;

const AFTER_HELP: &str = "\
First steps:
  neuroshard doctor
  neuroshard train runs/first --set train.steps=200
  neuroshard watch runs/first                      # in another terminal
  neuroshard generate runs/first

`neuroshard COMMAND --help` explains a command, `neuroshard config reference` every setting.

Warnings go to stderr. The variable RUST_LOG changes what is reported: `RUST_LOG=error` leaves
warnings out, `RUST_LOG=neuroshard=info` also tells what is decided by measuring.

Exit codes:
  0   done
  1   failed; stderr says why, one cause a line
  2   the command line could not be understood
  85  stopped by SIGTERM, SIGUSR1, SIGINT or SIGHUP after writing a checkpoint: requeue, with --resume";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn errors_do_not_control_the_terminal() {
        let error = std::io::Error::other("no model \u{1b}[2J\u{9b}2J;\n\tname another");
        assert_eq!(error_text(&error), "no model \u{fffd}[2J\u{fffd}2J;\n\tname another");
    }
}
