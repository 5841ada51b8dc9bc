//! Generates a Slurm job script from `slurm/train.sbatch`.
//!
//! Only the resource requests and settings are generated. The commands are copied verbatim, so
//! there is a single script to read, test and maintain.

use std::fmt::Write;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::shell::quote;

use super::SbatchOption;

/// The requests and settings of a job.
#[derive(Clone, Debug)]
pub struct SlurmJob {
    /// The job name in `squeue`. The names of the job's files start with it.
    pub name: String,
    /// Number of hosts.
    pub nodes: usize,
    /// Number of ranks on each host.
    pub tasks_per_node: usize,
    /// Number of cores for each rank.
    pub cpus_per_task: usize,
    /// Number of GPUs on each host; 0: none.
    pub gpus_per_node: usize,
    /// Further options. They replace the job's own options of the same names.
    pub options: Vec<SbatchOption>,
    /// The time limit in Slurm's format: `30`, `12:00:00`, `2-00`.
    pub time: String,
    /// The container image in which the ranks run.
    pub container: Option<PathBuf>,
    /// What the ranks read, and the container must see. The script adds the paths in `arguments`.
    pub inputs: Vec<PathBuf>,
    /// Environment modules to load, in order.
    pub modules: Vec<String>,
    pub program: PathBuf,
    /// Directory of the run. A federation member's job has none.
    pub run_dir: Option<PathBuf>,
    /// The arguments of `slurm/train.sbatch`: those of `neuroshard train`, or `federation start`
    /// and its own.
    pub arguments: Vec<String>,
    /// Starts one run for each line of a file.
    pub job_array: Option<SlurmJobArray>,
}

/// A file that has the settings of one run on each line.
#[derive(Clone, Debug)]
pub struct SlurmJobArray {
    pub file: PathBuf,
    /// The lines to run, counted from 1.
    pub lines: RangeInclusive<usize>,
}

/// The text of the job's script. If Slurm would misread a value, the error names its option.
pub fn render_script(job: &SlurmJob) -> Result<String, Diagnostic> {
    let mut text = String::from("#!/usr/bin/env bash\n");
    let program = env!("CARGO_PKG_NAME");
    let version = env!("CARGO_PKG_VERSION");
    let _ = writeln!(text, "# Written by `{program} launch`, version {version}.\n");
    for option in sbatch_options(job)? {
        let _ = writeln!(text, "{}", option.directive());
    }
    text.push('\n');
    let settings = settings(job)?;
    for (name, line) in template_settings() {
        match settings.iter().find(|(own, _)| *own == name) {
            Some((_, value)) => _ = writeln!(text, "{name}={}", quote_on_one_line(value)),
            None => _ = writeln!(text, "{line}"),
        }
    }
    let arguments: Vec<_> = job.arguments.iter().map(|word| quote_on_one_line(word)).collect();
    let _ = writeln!(text, "set -- {} \"$@\"\n", arguments.join(" "));
    text.push_str(body());
    Ok(text)
}

/// sbatch refuses a script with DOS line endings, and looks for directives even within quotes.
fn quote_on_one_line(word: &str) -> String {
    let escape = |c: char| match c.is_ascii_control() {
        true => format!(r"'$'\x{:02x}''", u32::from(c)),
        false => c.to_string(),
    };
    quote(word).chars().map(escape).collect()
}

/// Names and lines of the settings in `slurm/train.sbatch`: `NAME=${NAME:-default}`.
fn template_settings() -> impl Iterator<Item = (&'static str, &'static str)> {
    let head = &TEMPLATE[..TEMPLATE.len() - body().len()];
    head.lines().filter_map(|line| {
        let (name, value) = line.split_once('=')?;
        value.strip_prefix("${")?.strip_prefix(name)?.starts_with(":-").then_some((name, line))
    })
}

/// The part of `slurm/train.sbatch` after its settings.
fn body() -> &'static str {
    let begin = TEMPLATE.find(BODY).unwrap_or(TEMPLATE.len());
    &TEMPLATE[begin..]
}

const TEMPLATE: &str = include_str!("../../slurm/train.sbatch");

/// The first line of the part that is copied verbatim.
const BODY: &str = "# ---- What runs.";

/// All options of the job.
pub(super) fn sbatch_options(job: &SlurmJob) -> Result<Vec<SbatchOption>, Diagnostic> {
    let mut options = vec![
        SbatchOption::new("job-name", word("the job's name", &job.name)?)?,
        SbatchOption::new("nodes", job.nodes)?,
        SbatchOption::new("ntasks-per-node", job.tasks_per_node)?,
        SbatchOption::new("cpus-per-task", job.cpus_per_task)?,
        SbatchOption::new("time", time(&job.time)?)?,
        SbatchOption::new("signal", "B:USR1@120")?,
        SbatchOption::flag("requeue"),
        SbatchOption::new("open-mode", "append")?,
    ];
    if job.gpus_per_node > 0 {
        options.push(SbatchOption::new("gpus-per-node", job.gpus_per_node)?);
    }
    let output = match &job.job_array {
        None => "%x-%j.out",
        Some(SlurmJobArray { lines, .. }) => {
            let range = format!("{}-{}", lines.start(), lines.end());
            options.push(SbatchOption::new("array", range)?);
            "%x-%A-%a.out"
        }
    };
    options.push(SbatchOption::new("output", output)?);
    options.retain(|own| !job.options.iter().any(|given| given.replaces(own)));
    options.extend(job.options.iter().cloned());
    Ok(options)
}

/// The settings of the template, by name.
fn settings(job: &SlurmJob) -> Result<Vec<(&'static str, String)>, Diagnostic> {
    let modules: Result<Vec<_>, _> = job.modules.iter().map(|m| word("--module", m)).collect();
    let path = |field, path: &Option<PathBuf>| match path {
        None => Ok(String::new()),
        Some(path) => utf8(field, path),
    };
    let job_array = job.job_array.as_ref().map(|job_array| job_array.file.clone());
    let binds = job.inputs.iter().filter(|_| job.container.is_some());
    // Each takes one line, and a directory above serves as well.
    let fits_line = |path: &&Path| !path.to_string_lossy().contains('\n');
    let binds = binds.filter_map(|input| input.ancestors().find(fits_line));
    let binds: Result<Vec<_>, _> = binds.map(|input| utf8("--container", input)).collect();
    Ok(vec![
        ("NEUROSHARD", utf8("the program's path", &job.program)?),
        // The arguments below contain the config file and its settings.
        ("CONFIG", String::new()),
        ("SETS", String::new()),
        ("RUN_DIR", path("run.dir", &job.run_dir)?),
        ("SWEEP", path("--array", &job_array)?),
        ("MODULES", modules?.join(" ")),
        ("CONTAINER", path("--container", &job.container)?),
        ("BINDS", binds?.join("\n")),
    ])
}

/// Checks that Slurm and the shell read a value unchanged.
fn word<'a>(field: &'static str, value: &'a str) -> Result<&'a str, Diagnostic> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "_-+./,:@%=".contains(c);
    if !value.is_empty() && value.chars().all(fits) && !value.starts_with('-') {
        return Ok(value);
    }
    Err(Diagnostic::new(format!("{field}: `{value}` is not allowed in a job script"))
        .with_remedy("use only letters, digits and _-+./,:@%="))
}

/// Checks a time limit in Slurm's format: minutes, minutes:seconds, hours:minutes:seconds, or
/// days-hours, optionally followed by minutes and seconds.
fn time(value: &str) -> Result<&str, Diagnostic> {
    let number = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    let (days, rest) = value.split_once('-').unwrap_or(("0", value));
    let parts: Vec<&str> = rest.split(':').collect();
    if number(days) && parts.len() <= 3 && parts.iter().all(|part| number(part)) {
        return Ok(value);
    }
    Err(Diagnostic::new(format!("--time: `{value}` is not a time limit"))
        .with_remedy("write minutes, H:MM:SS or D-HH, such as 90, 12:00:00 or 2-00"))
}

fn utf8(field: &'static str, path: &Path) -> Result<String, Diagnostic> {
    let invalid = || Diagnostic::new(format!("{field}: `{}` is not valid UTF-8", path.display()));
    path.to_str().map(str::to_owned).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_template_has_every_setting_and_request() {
        assert!(body().starts_with(BODY) && body().contains("scontrol requeue"));
        let job = SlurmJob {
            name: "a".into(),
            nodes: 2,
            tasks_per_node: 2,
            cpus_per_task: 1,
            gpus_per_node: 2,
            options: vec![SbatchOption::parse("partition=gpu").unwrap()],
            time: "01:00:00".into(),
            container: None,
            inputs: vec![],
            modules: vec![],
            program: "neuroshard".into(),
            run_dir: Some("runs/a".into()),
            arguments: vec![],
            job_array: None,
        };
        let found: Vec<_> = template_settings().map(|(name, _)| name).collect();
        for (name, _) in settings(&job).unwrap() {
            assert!(found.contains(&name), "{name}");
        }
        // Settings that the job does not have come from the environment.
        let script = render_script(&job).unwrap();
        assert!(script.contains("\nLAUNCH=${LAUNCH:-}\n"), "{script}");
        assert!(script.contains("\nON_STOP=${ON_STOP:-requeue}\n"), "{script}");
        // The job has its own name and directory.
        for option in sbatch_options(&job).unwrap().iter().skip(1) {
            assert!(TEMPLATE.contains(&format!("#SBATCH {option}\n")), "{option}");
        }
    }

    #[test]
    fn time_limits_use_slurm_formats() {
        for good in ["30", "30:00", "12:00:00", "2-00", "2-12:30", "2-12:30:15"] {
            assert_eq!(time(good).unwrap(), good);
        }
        for bad in ["", "1h", "-1", "2-", "1:2:3:4", "1 2", "1:"] {
            assert!(time(bad).unwrap_err().to_string().starts_with("--time: "), "{bad}");
        }
    }
}
