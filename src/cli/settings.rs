//! Rejects a `--set` that would have no effect: the command does not read that setting, or one of
//! its flags decides the same thing. Config files are exempt, because commands share them.

use std::path::PathBuf;

use clap::ArgMatches;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use neuroshard_base::shell::quote;

/// Command, flag (empty: always) with or without a value, and the keys that then have no effect. A
/// final `.` or `_` makes a key a prefix.
const INEFFECTIVE: &[(&str, &str, &str)] = &[
    ("", "", "run.parent"),
    ("audit federation", "", "numerics. run. metrics."),
    ("bench", "", "run. data. parallel. train. optim. privacy. metrics. numerics.profile"),
    ("bench equal", "", "model."),
    ("bench kernels", "model", "model."),
    ("federation", "", SINGLE_RUN),
    ("federation", "", "train.stop_after"),
    ("federation create", "mbit", "outer.inner_steps"),
    ("federation create", "size", "model.preset"),
    ("federation create", "tokens", "train.tokens train.steps federation.tokens"),
    ("federation create", "lora", "model.lora_rank"),
    ("federation start", "", MEMBER),
    ("federation start", "only auditor", "numerics."),
    ("join", "", SINGLE_RUN),
    ("join", "", MEMBER),
    ("join", "threads", "device.threads"),
    ("genesis", "", SINGLE_RUN),
    ("genesis", "", "train.stop_after"),
    ("genesis plan", "", "aggregate."),
    ("import", "out", "run.dir"),
    ("localnet", "", SINGLE_RUN),
    ("localnet", "", "train.stop_after parallel.stages"),
    ("model", "preset", "model.preset"),
    ("plan", "preset", "model.preset"),
    ("plan", "memory", "parallel.memory_gib"),
    ("plan", "stages", "parallel.stages"),
    ("plan", "zero", "parallel.zero"),
    ("simulate", "", SINGLE_RUN),
    ("simulate", "", "train.checkpoint_every train.checkpoint_every_s train.wall_clock_s"),
    ("simulate", "seeds", "federation.seed"),
];

/// Settings that only the training loop of a single cluster reads.
const SINGLE_RUN: &str =
    "train.eval_every train.sample_every train.keep_ train.receipt_every train.export_every";

/// Further settings that a member's trainer does not read.
const MEMBER: &str = "train.stop_after train.eval_sequences train.checkpoint_every metrics.";

/// Checks every `--set` of a parsed command line, and that no setting lacks its flag.
pub fn check(mut matches: &ArgMatches) -> Result<(), clap::Error> {
    let mut names = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        names.push(name);
        matches = inner;
    }
    let command = names.join(" ");
    let has_flag = |flag: &str| {
        let (flag, value) = flag.split_once(' ').unwrap_or((flag, ""));
        matches.ids().any(|id| id.as_str() == flag)
            && matches.value_source(flag) == Some(ValueSource::CommandLine)
            && (value.is_empty()
                || matches.get_raw(flag).into_iter().flatten().any(|it| it == value))
    };
    if let Ok(Some(run)) = matches.try_get_one::<PathBuf>("run")
        && let Some((key, _)) = run.to_string_lossy().split_once('=')
        && key.contains('.')
        && !key.contains('/')
    {
        let run = quote(run);
        let message = format!("{run} looks like a setting: write --set {run}, or ./{run}\n");
        return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
    }
    let overrides = matches.try_get_many::<String>("overrides").ok().flatten();
    for key in overrides.into_iter().flatten().map(|set| key_of(set)) {
        let rule = INEFFECTIVE.iter().find(|(name, flag, prefixes)| {
            command.starts_with(name)
                && (flag.is_empty() || has_flag(flag))
                && prefixes
                    .split(' ')
                    .any(|it| key == it || it.ends_with(['.', '_']) && key.starts_with(it))
        });
        let place = match rule {
            Some((_, "", _)) => format!("in `neuroshard {command}`; remove it"),
            Some((_, flag, _)) => format!("together with --{}; remove one", flag.replace('_', "-")),
            None => continue,
        };
        let message = format!("--set {key} has no effect {place}\n");
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
    }
    Ok(())
}

/// The key of `section.key=value`.
pub fn key_of(set: &str) -> &str {
    set.split_once('=').map_or(set, |(key, _)| key).trim()
}
