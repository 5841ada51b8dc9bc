//! The training section of the report.

use std::path::Path;

use neuroshard_base::bounded_toml;
use neuroshard_base::files::check_link;
use neuroshard_base::metrics::{EvalRecord, RunDir, StepRecord};
use neuroshard_base::plot::{Axis, Chart, Scale, Series};
use rayon::prelude::*;
use toml::Table;

use super::difference::FlatSettings;
use super::page::Page;
use super::steps::Steps;
use super::{Error, diagnosis, difference, run_table};

/// A run directory.
#[derive(Debug)]
pub(super) struct TrainingRun {
    /// Its name on the page.
    pub name: String,
    pub steps: Steps,
    /// The device it ran on.
    pub device: String,
    /// Whether it is a federation member's directory, whose steps are rounds.
    is_member: bool,
    /// The name of its settings file.
    file: String,
    /// The text of that file.
    text: Option<String>,
    /// The settings in it.
    pub settings: FlatSettings,
    warnings: Vec<String>,
}

impl TrainingRun {
    /// Reads the directory; `name` is its display name.
    pub fn read(path: &Path, name: String) -> Result<Self, Error> {
        let dir = RunDir::new(path);
        let steps = Steps::read(&dir.metrics())?;
        let mut warnings: Vec<String> =
            steps.warnings.iter().map(|why| format!("{name}: {why}")).collect();
        let is_member = dir.is_member();
        let path = if is_member { dir.genesis() } else { dir.config() };
        let file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let text = check_link(&path).and_then(|()| crate::config::read_text(&path));
        let table = text.as_ref().map_err(ToString::to_string);
        let table = table
            .and_then(|t| bounded_toml::from_str::<Table>(t).map_err(|e| e.message().to_owned()));
        let settings = match table {
            Ok(table) => difference::flatten(&table),
            Err(why) => {
                warnings.push(format!("{name}: {file}: {why}"));
                FlatSettings::new()
            }
        };
        let device = device(&dir);
        Ok(Self { name, steps, device, file, is_member, text: text.ok(), settings, warnings })
    }

    /// Suspected problems, each with the name of the run.
    pub fn diagnosis(&self) -> Vec<String> {
        // The remedies are settings of a run, which a member cannot change.
        if self.is_member {
            return Vec::new();
        }
        let all = diagnosis::diagnose(&self.steps, &self.settings);
        all.iter().map(|what| format!("{}: {what}", self.name)).collect()
    }
}

/// The run's device, if its directory has a record of it.
fn device(dir: &RunDir) -> String {
    let device = dir.read_device().map(|record| record.device);
    device.filter(|words| !words.is_empty()).unwrap_or_else(|| difference::NONE.to_owned())
}

/// A column of the steps; NaN where there is no value.
type Column = fn(&StepRecord) -> f64;

/// Writes the section that covers all runs.
pub(super) fn show(runs: &[TrainingRun], page: &mut Page) {
    page.heading(if runs.len() == 1 { "Training" } else { "Training runs" });
    let warnings: Vec<String> = runs.iter().flat_map(|r| r.warnings.clone()).collect();
    page.warnings(&warnings);
    let settings: Vec<&FlatSettings> = runs.iter().map(|run| &run.settings).collect();
    let mut varying = difference::varying(&settings);
    varying.retain(|key| key != "run.dir");
    run_table::show(runs, &varying, page);
    page.warnings(&runs.iter().flat_map(TrainingRun::diagnosis).collect::<Vec<_>>());
    let figures: Vec<String> = charts(runs).par_iter().map(Chart::figure).collect();
    page.figures(&figures);
    page.subheading("Settings");
    for run in runs.iter().take(MAX_TEXTS) {
        if let Some(text) = &run.text {
            page.file(
                &format!("{}: {}, BLAKE3 {}", run.name, run.file, blake3::hash(text.as_bytes())),
                text,
            );
        }
    }
}

/// Returns a chart for every metric that at least one run has logged.
fn charts(runs: &[TrainingRun]) -> Vec<Chart> {
    let max_points = (40_000 / (runs.len() * 9).max(1)).clamp(60, 400);
    let chart = |title: &str, y: &Axis, series| Chart {
        title: title.to_owned(),
        x: Axis::new("tokens", Scale::Linear),
        y: y.clone(),
        series,
        max_points,
        ..Chart::default()
    };
    let of = |column: Column| series(runs, |run| run.steps.over_tokens(column));
    let linear = |label: &str| Axis::new(label, Scale::Linear);
    let loss = Axis::new("loss (nats)", Scale::LogIfPositive);
    let norm = Axis::new("norm before clipping", Scale::Auto);
    let over_time = series(runs, |run| run.steps.over_time(|l| l.loss));
    let mfu = of(|l| l.mfu.map_or(f64::NAN, |fraction| 100.0 * fraction));
    let mut charts = vec![
        chart("Training loss over tokens", &loss, of(|l| l.loss)),
        Chart {
            x: linear("seconds of training"),
            ..chart("Training loss over time", &loss, over_time)
        },
        chart("Held-out loss over tokens", &loss, evaluations(runs)),
        chart("Loss per dataset", &loss, runs.iter().flat_map(source_losses).collect()),
        chart("Learning rate", &linear("learning rate"), of(|l| l.lr)),
        chart("Gradient norm", &norm, of(|l| l.grad_norm)),
        chart("Speed", &linear("tokens per second"), of(|l| l.tokens_per_s)),
        chart("Model FLOP utilization", &linear("% of the device's peak"), mfu),
        chart("Memory", &linear("memory").with_unit("B"), of(memory_bytes)),
    ];
    charts.retain(|chart| chart.series.iter().any(|s| !s.points.is_empty()));
    charts
}

/// The training and held-out losses of all runs in one chart.
pub(super) fn loss_chart(runs: &[TrainingRun], title: &str) -> Chart {
    let named = |mut all: Vec<Series>, what: &str| {
        for line in &mut all {
            line.name =
                if runs.len() == 1 { what.to_owned() } else { format!("{}, {what}", line.name) };
        }
        all
    };
    let mut lines = named(series(runs, |run| run.steps.over_tokens(|l| l.loss)), "training loss");
    lines.extend(named(evaluations(runs), "held-out loss"));
    lines.retain(|line| !line.points.is_empty());
    Chart {
        title: title.to_owned(),
        x: Axis::new("tokens", Scale::Linear),
        y: Axis::new("loss (nats per token)", Scale::LogIfPositive),
        series: lines,
        ..Chart::default()
    }
}

/// One line for each run.
fn series(runs: &[TrainingRun], of: impl Fn(&TrainingRun) -> Vec<[f64; 2]>) -> Vec<Series> {
    let line = |run: &TrainingRun| Series { name: run.name.clone(), points: of(run) };
    runs.iter().map(line).collect()
}

fn evaluations(runs: &[TrainingRun]) -> Vec<Series> {
    series(runs, |run| {
        let point = |(line, tokens, _): &(EvalRecord, f64, f64)| [*tokens, line.loss];
        run.steps.evals.iter().map(point).collect()
    })
}

fn source_losses(run: &TrainingRun) -> impl Iterator<Item = Series> {
    run.steps.sources.iter().map(|(source, points)| Series {
        name: format!("{}, {source}", run.name),
        points: points.clone(),
    })
}

fn memory_bytes(step: &StepRecord) -> f64 {
    step.memory_bytes.map_or(f64::NAN, |bytes| bytes as f64)
}

/// The maximum number of settings files shown.
const MAX_TEXTS: usize = 20;
