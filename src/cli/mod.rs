//! The command line: one file per subcommand.
//!
//! Flags and printing only: the application logic is in [`crate::job`]. Results go to stdout,
//! progress and errors to stderr. An error is printed with its causes, one per line.

mod audit;
mod bench;
mod checkpoint;
mod completion;
mod config;
mod data;
mod device;
mod doctor;
mod eval;
mod export;
#[cfg(feature = "federation")]
mod federation;
mod generate;
mod help;
mod import;
mod launch;
mod limits;
mod logits;
mod machine;
mod model;
mod model_args;
mod next;
mod output;
mod parent;
mod plan;
mod preparations;
mod privacy;
mod progress;
mod ranks;
mod report;
mod segment_receipts;
mod serve;
mod settings;
mod shell;
mod summary;
mod train;
mod troubleshooting;
mod values;
mod warnings;

use std::error::Error;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
#[cfg(feature = "federation")]
use federation::member_config;
use neuroshard_base::error_chain;
use output::Stdout;
use warnings::LastLine;

/// Decentralized, verifiable LLM training: DiLoCo across clusters, Byzantine-robust aggregation,
/// and bitwise deterministic steps that anyone can audit by replay.
#[derive(Debug, Parser)]
#[command(name = "neuroshard", version, after_help = AFTER_HELP)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Stop when the parent process exits, for whatever reason.
    #[arg(long, global = true, hide = true)]
    with_parent: bool,
}

/// The top-level commands. `help::GROUPS` puts each under a heading.
#[derive(Debug, Subcommand)]
enum Command {
    /// Train a model; by default a small one on synthetic stories.
    Train(train::Args),
    #[cfg(feature = "federation")]
    #[command(flatten)]
    Federation(federation::Command),
    /// Tokenize text into shards; inspect, verify and prove datasets.
    #[command(subcommand)]
    Data(data::Command),
    /// Print a model's shapes, parameter count, FLOPs and memory.
    Model(model::Args),
    /// Estimate layer placement, memory per rank and cost per step.
    Plan(plan::Args),
    /// Compute differential privacy budgets for DP-SGD.
    #[command(subcommand)]
    Privacy(privacy::Command),
    /// Inspect, hash or verify checkpoints; print logits.
    #[command(subcommand)]
    Checkpoint(checkpoint::Command),
    /// Verify a run, federation or completion by bitwise deterministic replay.
    Audit(AuditArgs),
    /// Measure a checkpoint's loss and perplexity on any text or dataset.
    Eval(eval::Args),
    /// Generate text from a checkpoint.
    Generate(generate::Args),
    /// Serve a model over an OpenAI-compatible HTTP API.
    Serve(serve::Args),
    /// Export a checkpoint in the Hugging Face format.
    Export(export::Args),
    /// Import a Hugging Face model for inference or further training.
    Import(import::Args),
    /// Write an HTML report of training runs.
    Report(report::Args),
    /// Check this machine's hardware, speed and missing dependencies.
    Doctor(doctor::Args),
    /// Write and submit jobs for a cluster scheduler.
    #[command(subcommand)]
    Launch(launch::Command),
    /// Benchmark kernels and check that devices agree bitwise.
    #[command(subcommand)]
    Bench(bench::Command),
    /// List all settings, or show those in effect.
    #[command(subcommand)]
    Config(config::Command),
    /// Print a shell completion script.
    Completions(shell::CompletionsArgs),
}

/// `audit RUN`, or one of the subcommands.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
struct AuditArgs {
    #[command(subcommand)]
    command: Option<AuditCommand>,
    #[command(flatten)]
    replay: Option<audit::Args>,
}

#[derive(Debug, Subcommand)]
enum AuditCommand {
    /// Verify a run's receipt log, without replaying any step.
    #[command(subcommand)]
    Receipts(segment_receipts::Command),
    /// Replay a completion from `serve` and compare every token.
    Completion(completion::Args),
    /// Replay spans of a federation from an archive, offline.
    #[cfg(feature = "federation")]
    Federation(federation::audit::ArchiveArgs),
    /// Check a fraud proof offline, and say who computed what wrongly.
    #[cfg(feature = "federation")]
    Verify(federation::verify::Args),
}

impl AuditArgs {
    fn run(self, out: &mut Stdout) -> Result<CommandStatus, Failure> {
        exit_with_verdict(match (self.command, self.replay) {
            (Some(AuditCommand::Receipts(command)), _) => {
                return segment_receipts::run(&command, out);
            }
            (Some(AuditCommand::Completion(args)), _) => completion::run(&args, out),
            #[cfg(feature = "federation")]
            (Some(AuditCommand::Federation(args)), _) => federation::audit::run(&args, out),
            #[cfg(feature = "federation")]
            (Some(AuditCommand::Verify(args)), _) => federation::verify::run(&args, out),
            (None, Some(args)) => audit::run(&args, out),
            (None, None) => unreachable!("clap requires RUN unless there is a subcommand"),
        })
    }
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
    #[cfg(feature = "federation")]
    Unhealthy(u8),
}

/// Why a command failed; its sources are the causes.
type Failure = Box<dyn Error + Send + Sync>;

/// Runs the command line of this process.
pub fn run() -> ExitCode {
    if neuroshard_data::run_worker() {
        return ExitCode::SUCCESS;
    }
    let matches = help::grouped(Cli::command()).try_get_matches();
    let matches = matches.and_then(|matches| settings::check(&matches).map(|()| matches));
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        // To clap, --help and --version are errors too; they go to stdout with code 0.
        Err(error) if !error.use_stderr() => {
            let _ = error.print();
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            help::print_usage_error(&error);
            return ExitCode::from(USAGE);
        }
    };
    warnings::print_to_stderr(match cli.command {
        Command::Train(_) | Command::Data(_) => LastLine::ProgressBar,
        #[cfg(feature = "federation")]
        Command::Federation(ref command) if command.is_daemon() => LastLine::Log,
        _ => LastLine::Text,
    });
    limits::adapt();
    if cli.with_parent {
        parent::stop_with_parent();
    }
    let code = match dispatch(cli.command, &mut Stdout::new()) {
        Ok(CommandStatus::Done) => return ExitCode::SUCCESS,
        Ok(CommandStatus::Stopped) => STOPPED,
        Ok(CommandStatus::Failed) => FAILED,
        Ok(CommandStatus::Unusable) => USAGE,
        #[cfg(feature = "federation")]
        Ok(CommandStatus::Unhealthy(code)) => code,
        // The reader closed the pipe, as `head` does.
        Err(error) if output::is_broken_pipe(error.as_ref()) => return ExitCode::SUCCESS,
        Err(error) => {
            output::print_to_stderr(error_lines(error.as_ref()));
            FAILED
        }
    };
    ExitCode::from(code)
}

fn dispatch(command: Command, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {
        Command::Train(args) => train::run(&args, out),
        #[cfg(feature = "federation")]
        Command::Federation(command) => federation::run(command, out),
        Command::Data(command) => data::run(&command, out),
        Command::Model(args) => model::run(&args, out),
        Command::Plan(args) => plan::run(&args, out),
        Command::Privacy(command) => privacy::run(&command, out),
        Command::Checkpoint(command) => checkpoint::run(&command, out),
        Command::Audit(args) => args.run(out),
        Command::Eval(args) => eval::run(&args, out),
        Command::Generate(args) => generate::run(&args, out),
        Command::Serve(args) => serve::run(&args, out),
        Command::Export(args) => export::run(&args, out),
        Command::Import(args) => import::run(&args, out),
        Command::Report(args) => report::run(&args, out),
        Command::Doctor(args) => doctor::run(&args, out),
        Command::Launch(command) => launch::run(&command, out),
        Command::Bench(command) => bench::run(&command, out),
        Command::Config(command) => config::run(&command, out),
        Command::Completions(args) => shell::completions(&args, out),
    }
}

#[cfg(not(feature = "federation"))]
fn member_config(
    _dir: &std::path::Path,
    _file: Option<&std::path::Path>,
    _overrides: &[String],
) -> Result<crate::config::RunConfig, Failure> {
    Err("--node: this program was built without the feature `federation`".into())
}

/// For commands where [`FAILED`] is a verdict: an error must not look like one.
fn exit_with_verdict(outcome: Result<CommandStatus, Failure>) -> Result<CommandStatus, Failure> {
    match outcome {
        Err(error) if !output::is_broken_pipe(error.as_ref()) => {
            output::print_to_stderr(error_lines(error.as_ref()));
            Ok(CommandStatus::Unusable)
        }
        other => other,
    }
}

/// An error and its causes, one per line and without repetition, then its troubleshooting page, if
/// any. Control characters are replaced, since a message may quote a file or another node.
fn error_text(error: &(dyn Error + 'static)) -> String {
    let page = troubleshooting::section(error).map_or(String::new(), |at| format!("\n  see {at}"));
    output::printable(&error_chain::messages(error).join("\n  caused by: ")) + &page
}

/// Formats an error, with a remedy if the operating system has refused something.
fn error_lines(error: &(dyn Error + 'static)) -> String {
    let text = error_text(error);
    let remedy = neuroshard_base::limits::remedy(&text)
        .map_or(String::new(), |remedy| format!("  {remedy}\n"));
    format!("error: {text}\n{remedy}")
}

/// An error; details are on stderr.
const FAILED: u8 = 1;

/// A usage error.
const USAGE: u8 = 2;

/// Training stopped on a signal after writing a checkpoint: resume it with `--resume`.
const STOPPED: u8 = 85;

const AFTER_HELP: &str = "\
First steps:
  neuroshard doctor
  neuroshard train runs/first --set train.steps=200
  neuroshard report runs/first --out report.html
  neuroshard generate runs/first

`neuroshard COMMAND --help` explains a command, `neuroshard config reference` every setting.

Warnings go to stderr. `RUST_LOG=error` silences them.

Exit codes:
  0   done
  1   failed; stderr lists the causes
  2   usage error; for `audit`, also a claim that cannot be checked
  3   `node status`: the node is not running; 4: it is unhealthy
  85  stopped by SIGTERM, SIGUSR1, SIGINT or SIGHUP after a checkpoint; continue with --resume.
      Also a federation's trainer that had nothing to do; start it again later";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn audit_takes_a_run_or_a_subcommand() {
        let parse = |line: &str| match Cli::try_parse_from(line.split(' ')).ok()?.command {
            Command::Audit(args) => Some((args.command.is_some(), args.replay.is_some())),
            _ => None,
        };
        assert_eq!(parse("neuroshard audit runs/a"), Some((false, true)));
        assert!(matches!(parse("neuroshard audit receipts verify runs/a"), Some((true, _))));
        assert_eq!(parse("neuroshard audit"), None);
    }

    #[test]
    fn errors_cannot_inject_terminal_escapes() {
        let error = std::io::Error::other("no model \u{1b}[2J\u{9b}2J;\n\tname another");
        assert_eq!(error_text(&error), "no model \u{fffd}[2J\u{fffd}2J;\n\tname another");
    }
}
