//! Answers a command or a flag that does not exist with the one that does the job.

use std::ffi::OsString;

use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use neuroshard_base::nearest::nearest;

use super::Cli;
use super::output::{print_to_stderr, printable};

/// The error message for `arguments`, if they start with a likely guess.
pub fn advice_on_command(arguments: &[OsString]) -> Option<String> {
    let words = Vec::from_iter(arguments.iter().map_while(|word| word.to_str()));
    let words = words.strip_prefix(&["help"]).unwrap_or(&words);
    let first = words.first()?;
    if !super::HAS_FEDERATION && NEED_FEDERATION.contains(first) {
        return Some(needs_federation(first));
    }
    (1..=words.len().min(2)).rev().find_map(|count| {
        let typed = words[..count].join(" ");
        let (_, command) = COMMANDS.iter().find(|(names, _)| names.contains(&typed.as_str()))?;
        Some(format!("error: there is no command `{typed}`; use\n  neuroshard {command}\n"))
    })
}

/// Prints a usage error, or better advice if the flag is a likely guess or the name of a setting.
pub fn print_usage_error(error: &clap::Error, arguments: &[OsString]) {
    // clap quotes an argument as it is, and a shell's `*` may have put any name there.
    if arguments.iter().map(|word| word.to_string_lossy()).any(|word| printable(&word) != word)
        && error.use_stderr()
    {
        return print_to_stderr(error.render());
    }
    let flag = match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::UnknownArgument, Some(ContextValue::String(flag))) => flag,
        _ => return error.print().unwrap_or_default(),
    };
    let cli = Cli::command();
    let mut command = &cli;
    for word in arguments {
        let Some(inner) = command.find_subcommand(word) else { break };
        command = inner;
    }
    match advice_on_flag(command, flag) {
        Some(advice) => print_to_stderr(advice),
        None => _ = error.print(),
    }
}

fn advice_on_flag(command: &clap::Command, flag: &str) -> Option<String> {
    let name = command.get_name();
    if name == "bench" && !flag.starts_with('-') {
        return Some(format!("error: `bench` takes its operations after a flag: --op {flag}\n"));
    }
    let problem = format!("error: `{name}` has no flag {flag}");
    if !super::HAS_FEDERATION && NEED_FEDERATION.contains(&flag) {
        return Some(needs_federation(flag));
    }
    let known = FLAGS.iter().find(|(commands, flags, _)| {
        commands.contains(&name) && flags.split(' ').any(|known| known == flag)
    });
    if let Some((_, _, remedy)) = known {
        return Some(format!("{problem}; {remedy}\n"));
    }
    if name == "launch" {
        let own = || command.get_arguments().filter_map(clap::Arg::get_long);
        let option = flag.strip_prefix("--").filter(|it| nearest(it, own()).is_none())?;
        return Some(format!(
            "{problem}; if it is an option of sbatch, write --sbatch {option}=VALUE\n"
        ));
    }
    let set = command.get_arguments().find(|argument| argument.get_long() == Some("set"))?;
    // The commands that run a model take few settings.
    if set.get_value_names()?.iter().any(|name| name.starts_with("device.")) {
        return None;
    }
    let key = flag.strip_prefix("--")?.replace('-', "_");
    let settings = crate::config::settings_named(&key).into_iter();
    let uses = Vec::from_iter(settings.map(|setting| format!("--set {setting}=VALUE")));
    (!uses.is_empty()).then(|| format!("{problem}; this is a setting: {}\n", uses.join(" or ")))
}

fn needs_federation(word: &str) -> String {
    format!(
        "error: `{word}` needs the cargo feature `federation`, which this build lacks; rebuild \
         without --no-default-features: cargo build --release\n"
    )
}

/// The commands and flags that a build without the feature `federation` lacks.
const NEED_FEDERATION: &[&str] = &[
    "demo",
    "federation",
    "join",
    "ledger",
    "pool",
    "proxy",
    "simulate",
    "--encrypted",
    "--price",
    "--charge-all",
];

/// Likely guesses and the commands of similar programs, with what to use instead. Two words take
/// precedence over one.
const COMMANDS: &[(&[&str], &str)] = &[
    (&["quickstart"], "demo"),
    (&["pretrain", "fit"], "train DATA"),
    (&["finetune", "fine-tune", "tune", "sft", "lora"], "train DATA --from MODEL --lora 16"),
    (&["resume", "continue"], "train --resume RUN    (for a volunteer: federation resume)"),
    (&["estimate"], "plan --size 7b"),
    (&["federation plan"], "plan --members 4 --mbit 100"),
    (&["tokenize", "dataset", "preprocess"], "prepare INPUT --out DATASET"),
    (&["slurm", "submit", "sbatch", "srun"], "launch --nodes 2 train DATA"),
    (
        &["cluster", "distributed", "mpi", "mpirun"],
        "train DATA    (under mpirun; for Slurm: launch)",
    ),
    (&["sample", "complete", "infer", "ask", "prompt"], "chat MODEL PROMPT"),
    (&["run", "talk"], "chat MODEL"),
    (&["pull", "download"], "chat OWNER/MODEL    (a model is downloaded when it is first used)"),
    (&["server", "api"], "serve MODEL"),
    (&["evaluate", "test", "perplexity"], "eval MODEL DATA"),
    (&["convert", "quantize", "merge", "gguf", "save"], "export MODEL OUT"),
    (&["create", "init", "new", "federate"], "federation create DATA"),
    (&["federation init", "federation new"], "federation create DATA"),
    (&["start", "federation run"], "federation start DIR"),
    (&["invite"], "federation invite DIR"),
    (&["host"], "federation invite DIR --volunteer NAME"),
    (&["propose"], "federation propose DIR"),
    (&["vote"], "federation vote DIR"),
    (&["leave"], "federation leave DIR"),
    (&["federation join", "connect"], "join INVITATION"),
    (&["balance", "wallet", "credits"], "ledger show DIR"),
    (&["transfer", "pay"], "ledger transfer DIR TO AMOUNT"),
    (&["list", "ls", "ps", "runs", "models"], "status"),
    (&["show", "info", "inspect", "logs", "monitor", "dashboard"], "status PATH"),
    (&["federation status", "federation members"], "status DIR"),
    (&["peers", "members", "nodes"], "status DIR"),
    (&["pause", "suspend", "snooze"], "federation pause    (for a volunteer; others: Ctrl-C)"),
    (&["unpause"], "federation resume"),
    (&["service", "install", "daemon"], "join ADDRESS --service"),
    (&["uninstall"], "federation leave    (an invited member cannot undo this)"),
    (&["rollback", "federation rollback"], "federation propose DIR --rollback ROUND"),
    (
        &["stop", "kill", "quit", "federation stop"],
        "status    (it shows what is running; Ctrl-C or SIGTERM stops it)",
    ),
    (&["plot"], "status RUN --out report.html"),
    (&["compare", "diff"], "status RUN RUN --out report.html"),
    (&["tensorboard"], "train DATA --set metrics.tensorboard=true"),
    (&["check", "validate"], "verify PATH"),
    (&["replay"], "audit PATH"),
    (&["keygen"], "key PATH"),
    (&["benchmark", "profile", "kernels"], "bench"),
    (&["version"], "--version"),
];

const TRAINING: &[&str] = &["train", "plan"];
const INFERENCE: &[&str] = &["chat", "serve", "eval"];

/// Commands, flags that they lack, and what to do instead.
const FLAGS: &[(&[&str], &str, &str)] = &[
    (&["train", "plan", "create"], "--data --dataset --input", "write the files without a flag"),
    (&["train", "plan", "create"], "--model --base", "use --from MODEL, or --size for a new model"),
    (TRAINING, "--output --output-dir --name -o", "use --out DIR"),
    (TRAINING, "--batch-size", "use --batch"),
    (TRAINING, "--learning-rate", "use --lr"),
    (&["train"], "--dry-run", "`neuroshard plan` takes the same arguments, and trains nothing"),
    (
        &["train", "chat", "serve", "eval"],
        "--device --gpu --cpu",
        "use --set device.kind=cpu or cuda",
    ),
    (INFERENCE, "--model", "write the model without a flag"),
    (&["eval"], "--data", "write the data after the model, without a flag"),
    (&["chat"], "--prompt -p", "write the prompt after the model, without a flag"),
    (&["chat"], "--max-tokens", "use --tokens"),
    (&["serve"], "--port --host", "use --address HOST:PORT, such as 127.0.0.1:8000"),
    (&["export"], "--out --output -o", "write the output after the model; .gguf selects GGUF"),
    (&["join"], "--hours --schedule --night", "use --when 22-7, in local time"),
    (&["join"], "--idle --only-idle --when-idle", "use --when idle"),
    (&["join"], "--plugged-in --battery --no-battery --mains --ac", "use --when plugged-in"),
    (&["join"], "--data --data-cap --quota --traffic", "use --monthly-data 20GB"),
    (&["join"], "--daemon --background --detach --install -d", "use --service"),
    (&["join"], "--uninstall --no-service --stop", "use `neuroshard federation leave`"),
    (&["join"], "--pause --resume", "use `neuroshard federation pause` or `resume`"),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::help::find;

    fn advice(line: &str) -> Option<String> {
        advice_on_command(&Vec::from_iter(line.split(' ').map(OsString::from)))
    }

    #[test]
    fn the_longest_known_name_decides() {
        assert!(advice("federation status x").unwrap().ends_with("neuroshard status DIR\n"));
        assert!(advice("start x").unwrap().ends_with("neuroshard federation start DIR\n"));
        assert!(advice("help ask").unwrap().contains("neuroshard chat"));
        assert_eq!(advice("audit runs/a"), None);
    }

    #[test]
    fn a_guess_at_what_the_program_can_do_points_to_it() {
        assert!(advice("compare a b").unwrap().contains("neuroshard status RUN RUN"));
        assert!(advice("slurm").unwrap().contains("neuroshard launch"));
        let advice = advice_on_flag(find(&Cli::command(), "bench").unwrap(), "rmsnorm");
        assert!(advice.unwrap().contains("--op rmsnorm"));
    }

    #[test]
    fn every_advice_names_a_real_command_and_real_flags_and_hides_none() {
        let cli = Cli::command();
        for (names, line) in COMMANDS.iter().filter(|(_, line)| *line != "--version") {
            assert!(names.iter().all(|name| find(&cli, name).is_none()), "{names:?}");
            let words = Vec::from_iter(line.split(' '));
            let mut candidates = (1..=words.len()).rev().map(|count| words[..count].join(" "));
            let command = candidates.find_map(|name| find(&cli, &name)).expect(line);
            for flag in words.iter().filter_map(|word| word.strip_prefix("--")) {
                assert!(command.get_arguments().any(|it| it.get_long() == Some(flag)), "{line}");
            }
        }
    }

    #[test]
    fn a_guessed_flag_is_explained_or_matched_to_a_setting() {
        let cli = Cli::command();
        let advice = |flag| advice_on_flag(find(&cli, "train").unwrap(), flag);
        assert!(advice("--model").unwrap().contains("--from MODEL"));
        assert!(advice("--threads").unwrap().contains("--set device.threads=VALUE"));
        assert_eq!(advice("--stpes"), None, "clap suggests the nearest flag");
    }
}
