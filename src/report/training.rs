//! A run directory, and the charts of its metrics.

use std::path::{Path, PathBuf};

use neuroshard_base::bounded_toml;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::check_link;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::units::format_si;
use neuroshard_page::{Axis, Chart, Points, Scale, Series};
use neuroshard_train::train::{Disclosure, PrivacyConfig};
use toml::Table;

use super::diagnosis::Finding;
use super::difference::FlatSettings;
use super::steps::{Curves, Steps};
use super::{diagnosis, difference};

/// A run directory.
#[derive(Debug, Default)]
pub(super) struct TrainingRun {
    pub dir: PathBuf,
    /// Its name on the page.
    pub name: String,
    pub steps: Steps,
    /// The device it ran on.
    pub device: String,
    /// Whether it is a federation member's directory, whose steps are rounds.
    pub is_member: bool,
    /// The name of its settings file.
    pub file: String,
    /// The text of that file.
    pub text: Option<String>,
    /// The settings in it.
    pub settings: FlatSettings,
    /// Off for a member, whose metrics are about the public text.
    pub privacy: PrivacyConfig,
    /// Why they could not be read.
    settings_problem: Option<String>,
}

impl TrainingRun {
    /// A run whose settings have not been read yet; `name` is its display name.
    pub fn new(dir: &Path, name: String, steps: Steps) -> Self {
        Self { dir: dir.to_owned(), name, steps, ..Self::default() }
    }

    /// Reads the whole directory.
    pub fn read(dir: &Path, name: String) -> Result<Self, Diagnostic> {
        let mut run = Self::new(dir, name, Steps::default());
        run.read_settings();
        run.steps = Steps::read(&RunDir::new(dir).metrics(), run.privacy)?;
        Ok(run)
    }

    /// Reads the settings and the device.
    pub fn read_settings(&mut self) {
        let dir = RunDir::new(&self.dir);
        self.device = device(&dir);
        self.is_member = dir.is_member();
        let path = if self.is_member { dir.genesis() } else { dir.config() };
        self.file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let text = check_link(&path).and_then(|()| crate::config::read_text(&path));
        let table = text.as_ref().map_err(ToString::to_string);
        let table = table
            .and_then(|t| bounded_toml::from_str::<Table>(t).map_err(|e| e.message().to_owned()));
        self.settings = table.as_ref().map(difference::flatten).unwrap_or_default();
        let privacy = table.as_ref().ok().and_then(|it| it.get("privacy")?.clone().try_into().ok());
        self.privacy = privacy.filter(|_| !self.is_member).unwrap_or_default();
        self.settings_problem = table.err().map(|why| format!("{}: {why}", self.file));
        self.text = text.ok();
        if !self.privacy.may_depend_on_text(Disclosure::Provenance) {
            self.text = None;
            self.settings.retain(|key, _| !ABOUT_TEXT.iter().any(|start| key.starts_with(start)));
        }
    }

    /// What could not be read.
    pub fn file_problems(&self) -> impl Iterator<Item = &String> {
        self.steps.warnings.iter().chain(&self.settings_problem)
    }

    /// The value of a setting that is a count.
    pub fn number(&self, key: &str) -> Option<u64> {
        self.settings.get(key)?.parse().ok()
    }

    /// The last step that it has logged.
    pub fn step(&self) -> u64 {
        self.steps.steps.last().map_or(0, |(last, _)| last.step)
    }

    /// The training loss and the held-out loss, over tokens.
    pub fn losses(&self) -> [Series; 2] {
        let curves = &self.steps.curves;
        [
            Series { name: "training loss".into(), points: if_logged(&curves.loss) },
            Series { name: "held-out loss".into(), points: self.held_out_loss() },
        ]
    }

    /// Whether its page may show losses.
    pub fn shows_losses(&self) -> bool {
        self.privacy.may_depend_on_text(Disclosure::Losses)
    }

    fn held_out_loss(&self) -> Points {
        if self.shows_losses() {
            self.steps.curves.held_out_loss.clone()
        } else {
            Points::default()
        }
    }

    /// Describes each growth of its model, with the tokens until then.
    pub fn growths(&self) -> Vec<(String, f64)> {
        let describe = |parameters| format!("grown to {} parameters", format_si(parameters, ""));
        self.steps.curves.growths.iter().map(|point| (describe(point.y), point.x)).collect()
    }

    /// Suspected problems.
    pub fn diagnosis(&self) -> Vec<Finding> {
        // The remedies are settings of a run, which a member cannot change.
        if self.is_member {
            Vec::new()
        } else {
            diagnosis::diagnose(&self.dir, &self.steps, &self.settings)
        }
    }
}

/// The run's device, if its directory has a record of it.
fn device(dir: &RunDir) -> String {
    let device = dir.read_device().map(|record| record.device);
    device.filter(|words| !words.is_empty()).unwrap_or_else(|| difference::NONE.to_owned())
}

/// Returns a chart for every metric that at least one run has logged.
pub(super) fn charts(runs: &[TrainingRun]) -> Vec<Chart> {
    let chart = |title: &str, y: &Axis, series| Chart {
        title: title.to_owned(),
        x: Axis::new("tokens", Scale::Linear),
        y: y.clone(),
        series,
        ..Chart::default()
    };
    let of = |curve: fn(&Curves) -> &Points| -> Vec<_> {
        let points = |run: &TrainingRun| if_logged(curve(&run.steps.curves));
        runs.iter().map(|run| Series { name: run.name.clone(), points: points(run) }).collect()
    };
    let linear = |label: &str| Axis::new(label, Scale::Linear);
    let loss = Axis::new("loss (nats)", Scale::LogIfPositive);
    let norm = Axis::new("norm before clipping", Scale::Auto);
    let mut charts = vec![
        chart("Training loss over tokens", &loss, of(|it| &it.loss)),
        Chart {
            x: linear("seconds of training"),
            ..chart("Training loss over time", &loss, of(|it| &it.loss_over_time))
        },
        chart("Held-out loss over tokens", &loss, of(|it| &it.held_out_loss)),
        chart("Loss per dataset", &loss, runs.iter().flat_map(source_losses).collect()),
        chart("Learning rate", &linear("learning rate"), of(|it| &it.lr)),
        chart("Gradient norm", &norm, of(|it| &it.grad_norm)),
        chart("Speed", &linear("tokens per second"), of(|it| &it.tokens_per_s)),
        chart(
            "Model FLOP utilization",
            &linear("% of the device's peak"),
            of(|it| &it.mfu_percent),
        ),
        chart("Memory", &linear("memory").with_unit("B"), of(|it| &it.memory_bytes)),
    ];
    charts.retain(|chart| chart.series.iter().any(|s| !s.points.is_empty()));
    charts
}

/// A chart of those `lines` that have points.
pub(super) fn loss_over_tokens(title: &str, mut lines: Vec<Series>) -> Chart {
    lines.retain(|line| !line.points.is_empty());
    Chart {
        title: title.to_owned(),
        x: Axis::new("tokens", Scale::Linear),
        y: Axis::new(&format!("{} (nats per token)", title.to_lowercase()), Scale::LogIfPositive),
        series: lines,
        ..Chart::default()
    }
}

/// The `points` of a metric, or none if the run has never logged a value for it.
fn if_logged(points: &Points) -> Points {
    if points.iter().all(|point| point.y.is_nan()) { Points::default() } else { points.clone() }
}

fn source_losses(run: &TrainingRun) -> impl Iterator<Item = Series> {
    run.steps.curves.source_losses.iter().map(|(source, points)| Series {
        name: format!("{}, {source}", run.name),
        points: points.clone(),
    })
}

/// How the keys begin whose values name the text, or follow from its size.
const ABOUT_TEXT: [&str; 3] = ["data.", "privacy.delta", "privacy.noise"];
