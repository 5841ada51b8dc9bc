//! `neuroshard bench --sweep`: autotunes launch parameters and writes a tuning file.
//!
//! It first tries every value of every parameter on short steps, and times only the operation that
//! the parameter belongs to. Each winner must then prove itself in whole steps.

use std::collections::BTreeSet;
use std::path::Path;

use neuroshard_base::files::StagedFile;
use neuroshard_kernels::backend::tuning::{
    LAUNCH_PARAMS, LaunchParam, LaunchScope, Launches, Tuning,
};
use neuroshard_kernels::cases::Selection;
use neuroshard_train::bench::{
    Effort, SchedulerTimes, Timing, Variant, check_variants, fastest_variant, time_variants,
};

use super::subject::Subject;
use super::table::format_ratio;
use super::timing::warn_of_busy_machine;
use crate::cli::Failure;
use crate::cli::output::Stdout;

/// The file that a sweep will write.
pub struct TuningFile<'a> {
    path: &'a Path,
    staged: StagedFile,
}

impl<'a> TuningFile<'a> {
    pub fn stage(path: &'a Path) -> Result<Self, Failure> {
        let is_tuning =
            |start: &[u8]| String::from_utf8_lossy(start).lines().any(|line| line == "[launch]");
        Ok(Self { path, staged: StagedFile::replacing(path, is_tuning)? })
    }
}

/// Tunes the parameters of the operations `ops`, or of all, and writes them to `file`.
pub fn run(
    subject: &Subject,
    ops: &[String],
    effort: Effort,
    file: TuningFile<'_>,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let scope = match subject.decoded_sequences {
        _ if subject.kernels.is_gpu() => LaunchScope::Gpu,
        Some(_) => LaunchScope::CpuDecoding,
        None => LaunchScope::CpuTraining,
    };
    let params = LAUNCH_PARAMS.iter().filter(|param| param.scope == scope);
    let tunable = BTreeSet::from_iter(params.clone().map(|param| param.op));
    if let Some(op) = ops.iter().find(|op| !tunable.contains(op.as_str())) {
        let tunable = Vec::from_iter(tunable).join(", ");
        return Err(format!("--op: `{op}` has no parameters here; choose from {tunable}").into());
    }
    let is_chosen = |param: &&LaunchParam| ops.is_empty() || ops.iter().any(|op| op == param.op);
    let params = Vec::from_iter(params.filter(is_chosen));
    out.line("\neach operation's time with other values, divided by that with the first:")?;
    let before = SchedulerTimes::now();
    let winners = screen(subject, &params, effort.divided(2 * params.len()), out)?;

    let mut launch = subject.launches;
    if !winners.is_empty() {
        out.line("\nthe time of a whole step with each gain, divided by that without it:")?;
        let mut workload = subject.workload()?;
        for &(key, value) in &winners {
            let values = [launch.get(key).unwrap_or_default(), value];
            let variants = variants(subject, launch, key, &values);
            let effort = effort.divided(2 * winners.len());
            let ratios = time_variants(workload.as_mut(), &variants, None, effort)?;
            let is_kept = fastest_variant(&ratios).is_some();
            let verdict = if is_kept { "kept" } else { "not kept" };
            out.line(format_args!(
                "{:30}{}  {verdict}",
                variants[1].name,
                format_ratio(ratios[1])
            ))?;
            if is_kept {
                launch = launch.with_value(key, value);
            }
        }
    }
    if before.has_been_busy(effort) {
        warn_of_busy_machine();
    }
    save(subject, launch, file, out)
}

fn save(
    subject: &Subject,
    launch: Launches,
    file: TuningFile<'_>,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let version = env!("CARGO_PKG_VERSION").into();
    let tuning = Tuning { device: subject.kernels.describe(), version, launch };
    file.staged.write(tuning.to_toml()?.as_bytes())?;
    let file = file.path.display();
    let result = match launch == subject.launches {
        true => format!("None was faster, so {file} has those that the sweep began with"),
        false => format!("Use --set device.tuning={file}"),
    };
    out.line(format_args!("\nAll values gave the same bits. {result}"))
}

/// The parameters that have a value with which their operation is faster, with that value. Each is
/// tried together with the winners before it.
fn screen(
    subject: &Subject,
    params: &[&LaunchParam],
    effort: Effort,
    out: &mut Stdout,
) -> Result<Vec<(&'static str, usize)>, Failure> {
    let mut workload = subject.short_workload()?;
    let calls = workload.step(&subject.kernels, Timing::Calls)?.calls;
    let mut launch = subject.launches;
    let mut winners = Vec::new();
    let mut tried = Vec::new();
    for param in params.iter().filter(|param| calls.keys().any(|kind| kind.op == param.op)) {
        let mut values = param.values.to_vec();
        values.sort_by_key(|&value| Some(value) != launch.get(param.key));
        let variants = variants(subject, launch, param.key, &values);
        let ratios = time_variants(workload.as_mut(), &variants, Some(param.op), effort)?;
        out.line(&variants[0].name)?;
        for (value, ratio) in values.iter().zip(&ratios).skip(1) {
            out.line(format_args!("{value:8}  {}", format_ratio(*ratio)))?;
        }
        if let Some(fastest) = fastest_variant(&ratios) {
            launch = launch.with_value(param.key, values[fastest]);
            winners.push((param.key, values[fastest]));
        }
        tried.push((param.op, variants));
    }

    // Training steps never repeat, so single calls of their shapes are compared. These need the
    // memory of the model.
    let precisions = vec![workload.precision()];
    let has_compared_results = workload.result().is_some();
    drop(workload);
    for (op, variants) in tried.iter().filter(|_| !has_compared_results) {
        let shaped = calls.keys().filter(|kind| kind.op == *op && !kind.shape.is_empty());
        let shapes = BTreeSet::from_iter(shaped.map(|kind| kind.shape.clone()));
        let selection = Selection {
            ops: vec![(*op).into()],
            precisions: precisions.clone(),
            shapes: super::shapes(&Vec::from_iter(shapes))?,
            ..Selection::default()
        };
        selection.cases()?.iter().try_for_each(|case| check_variants(case, variants))?;
    }
    Ok(winners)
}

/// The kernels of `launch` with each of these `values` for `key`.
fn variants(subject: &Subject, launch: Launches, key: &str, values: &[usize]) -> Vec<Variant> {
    let variant = |&value: &usize| Variant {
        name: format!("{key} = {value}"),
        kernels: (subject.kernels_with)(launch.with_value(key, value)),
    };
    values.iter().map(variant).collect()
}
