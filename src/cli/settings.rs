//! Rejects a `--set` that would have no effect: the command does not read that setting, or one of
//! its flags decides the same thing. Config files are exempt, because commands share them.
//! `JobArgs` checks its own flags, because some of them stand for several settings.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory};
use neuroshard_base::shell::quote;
pub(super) use neuroshard_run::config::key_of;
use neuroshard_run::config::keys;

use super::Cli;

/// Commands (empty: all), a flag with or without a value (empty: always), and the keys that then
/// have no effect. A final `.` or `_` makes a key a prefix, and a leading `!` exempts a key.
const INEFFECTIVE: &[(&[&str], &str, &str)] = &[
    (&[], "", "run.parent"),
    (&["plan"], "memory", "parallel.memory_gib"),
    (&["plan"], "members", SINGLE_RUN),
    (&["plan"], "members", "train.stop_after aggregate."),
    (&["plan"], "mbit", SINGLE_RUN),
    (&["plan"], "mbit", "train.stop_after aggregate."),
    (&["federation create", "federation start", "join", "demo", "simulate"], "", SINGLE_RUN),
    (&["federation create", "federation start", "join", "demo"], "", "train.stop_after"),
    (&["federation start", "join"], "", "train.eval_sequences train.checkpoint_every metrics."),
    (&["federation start"], "only auditor", "numerics."),
    (&["join"], "threads", "device.threads"),
    (&["demo"], "", "parallel.stages"),
    (&["audit"], "", "numerics. run. metrics."),
    (&["bench"], "", "run. data. privacy. metrics. parallel.stages"),
    (&["bench"], "", SINGLE_RUN),
    (&["bench"], "", "train.steps train.tokens train.stop_after train.checkpoint_"),
    (&["bench"], "check", "model. train. optim. parallel."),
    (&["bench"], "shape", "model. train. optim. parallel."),
    (&["bench"], "decode", "train. !train.seq_len optim. parallel. numerics."),
    (&["simulate"], "", "train.checkpoint_every train.checkpoint_every_s train.wall_clock_s"),
    (&["simulate"], "", "device. !device.threads !device.level"),
    (&["simulate"], "seeds", "federation.seed"),
];

/// Stands for the settings whose fields say that only a plain run reads them.
const SINGLE_RUN: &str = "plain_runs_only";

/// Checks every `--set` of a parsed command line, and that no setting lacks its flag.
pub fn check(mut matches: &ArgMatches) -> Result<(), clap::Error> {
    let cli = Cli::command();
    let mut definition = &cli;
    let mut names = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        names.push(name);
        definition = definition.find_subcommand(name).unwrap_or(definition);
        matches = inner;
    }
    let command = names.join(" ");
    if command == "federation create" {
        check_no_setting_is_a_path(definition, matches)?;
    }
    let values = |flag: &str| {
        let arg = definition.get_arguments().find(|arg| arg.get_long() == Some(flag))?;
        given_values(arg, matches)
    };
    let has_flag = |flag: &str| match flag.split_once(' ') {
        Some((flag, value)) => values(flag).is_some_and(|all| all.iter().any(|it| it == value)),
        None => values(flag).is_some(),
    };
    for key in values("set").iter().flatten().map(|set| key_of(set)) {
        let rule = INEFFECTIVE.iter().find(|(commands, flag, keys)| {
            (commands.is_empty() || commands.contains(&command.as_str()))
                && (flag.is_empty() || has_flag(flag))
                && is_among(key, keys)
        });
        let place = match rule {
            Some((_, "", _)) => format!("in `neuroshard {command}`; remove it"),
            Some((_, flag, _)) => format!("together with --{flag}; remove one"),
            None => continue,
        };
        let message = format!("--set {key} has no effect {place}\n");
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
    }
    Ok(())
}

/// The values of `arg`, if it is on the command line.
fn given_values(arg: &clap::Arg, matches: &ArgMatches) -> Option<Vec<String>> {
    let id = arg.get_id().as_str();
    let values = matches.get_raw(id).into_iter().flatten();
    let is_given = matches.value_source(id) == Some(ValueSource::CommandLine);
    is_given.then(|| values.map(|value| value.to_string_lossy().into_owned()).collect())
}

/// Catches `--set a.b=1 c.d=2`, where the second setting would be taken for a file.
fn check_no_setting_is_a_path(
    command: &clap::Command,
    matches: &ArgMatches,
) -> Result<(), clap::Error> {
    for path in command.get_positionals().filter_map(|arg| given_values(arg, matches)).flatten() {
        if let Some((key, _)) = path.split_once('=')
            && key.contains('.')
            && !key.contains('/')
            && !std::path::Path::new(key).exists()
        {
            let path = quote(&path);
            let message = format!("{path} looks like a setting: write --set {path}, or ./{path}\n");
            return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
        }
    }
    Ok(())
}

/// Whether `keys`, an entry of [`INEFFECTIVE`], includes `key`.
fn is_among(key: &str, keys: &str) -> bool {
    if keys == SINGLE_RUN {
        return keys::is_for_plain_runs(key);
    }
    let is_exempt = keys.split(' ').any(|it| it.strip_prefix('!') == Some(key));
    let covers = |it: &str| key == it || it.ends_with(['.', '_']) && key.starts_with(it);
    !is_exempt && keys.split(' ').any(covers)
}

/// The device that `overrides` choose, and the other overrides. A genesis file has no `[device]`.
pub fn split_device_settings(
    overrides: &[String],
) -> Result<(crate::job::DeviceConfig, Vec<String>), super::Failure> {
    let (device, others): (Vec<_>, Vec<_>) =
        overrides.iter().cloned().partition(|set| key_of(set).starts_with("device."));
    Ok((crate::config::RunConfig::load(None, &device)?.device, others))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_names_commands_and_flags_that_exist() {
        let cli = Cli::command();
        let is_partial = !crate::cli::HAS_FEDERATION;
        for (commands, flag, _) in INEFFECTIVE {
            for name in *commands {
                let command = name.split(' ').try_fold(&cli, |it, word| it.find_subcommand(word));
                let Some(command) = command else {
                    assert!(is_partial, "no command `{name}`");
                    continue;
                };
                for flag in ["set"].into_iter().chain(flag.split_whitespace().take(1)) {
                    let has_flag = command.get_arguments().any(|arg| arg.get_long() == Some(flag));
                    assert!(has_flag || is_partial, "`{name}` has no --{flag}");
                }
            }
        }
    }
}
