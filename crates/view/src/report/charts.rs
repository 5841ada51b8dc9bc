//! The charts of runs. Each has a line for every run, so a run has the same color in all of them.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::units::format_si;
use neuroshard_page::{Axis, Chart, Points, Scale, Series};

use super::steps::Curves;
use super::training::TrainingRun;

type CurvesByText = BTreeMap<String, Points>;

/// Draws runs over the tokens since the first of them began.
pub(super) struct RunCharts<'a> {
    runs: &'a [&'a TrainingRun],
    /// The tokens that every run has inherited. They would only push all curves to the right.
    inherited: f64,
}

impl<'a> RunCharts<'a> {
    pub fn new(runs: &'a [&'a TrainingRun]) -> Self {
        let inherited = runs.iter().map(|run| run.steps.inherited_tokens).min();
        Self { runs, inherited: inherited.unwrap_or(0) as f64 }
    }

    /// The held-out loss and the training loss of the first run.
    pub fn both_losses(&self) -> Chart {
        let run = self.runs[0];
        let curves = &run.steps.curves;
        let line = |name: &str, points| Series { name: name.into(), points: self.shift(points) };
        let mut lines =
            vec![line("held-out loss", &curves.held_out_loss), line("training loss", &curves.loss)];
        lines.retain(|line| !line.points.is_empty());
        let shifted = growths(run).into_iter().map(|(name, x)| (name, x - self.inherited));
        Chart { vertical_lines: shifted.collect(), ..self.loss_chart("Loss", lines) }
    }

    /// The held-out loss of each run under the name that `name` gives it or, if none has one yet,
    /// the training loss.
    pub fn compared_losses(&self, name: impl Fn(&TrainingRun) -> String) -> Chart {
        let mut title = "Held-out loss";
        let mut lines = self.lines(|it| &it.held_out_loss);
        if lines.iter().all(|line| line.points.is_empty()) {
            title = "Training loss";
            lines = self.lines(|it| &it.loss);
        }
        for (line, run) in lines.iter_mut().zip(self.runs) {
            line.name = name(run);
        }
        self.loss_chart(title, lines)
    }

    /// A chart for every metric that at least one run has logged.
    pub fn all(&self) -> Vec<Chart> {
        let chart = |title: &str, y: Axis, curve: fn(&Curves) -> &Points| {
            self.chart(title, y, self.lines(curve))
        };
        let linear = |label: &str| Axis::new(label, Scale::Linear);
        let over_time = |run: &&TrainingRun| Series {
            name: run.name.clone(),
            points: if_logged(&run.steps.curves.loss_over_time).cloned().unwrap_or_default(),
        };
        let over_time = self.runs.iter().map(over_time).collect();
        let mut charts = vec![
            chart("Training loss over tokens", loss_axis(), |it| &it.loss),
            Chart {
                x: linear("seconds of training"),
                ..self.chart("Training loss over time", loss_axis(), over_time)
            },
            chart("Held-out loss over tokens", loss_axis(), |it| &it.held_out_loss),
            chart("Learning rate", linear("learning rate"), |it| &it.lr),
            chart("Gradient norm", Axis::new("norm before clipping", Scale::Auto), |it| {
                &it.grad_norm
            }),
            chart("Speed", linear("tokens per second"), |it| &it.tokens_per_s),
            chart("Model FLOP utilization", linear("% of the device's peak"), |it| &it.mfu_percent),
            chart("Memory", linear("memory").with_unit("B"), |it| &it.memory_bytes),
        ];
        charts.extend(self.per_text("Loss", &loss_axis(), |it| &it.source_losses));
        charts.extend(self.per_text("Accuracy", &linear("acc_norm"), |it| &it.accuracies));
        charts.retain(|chart| chart.series.iter().any(|line| !line.points.is_empty()));
        charts
    }

    /// A chart of the `metric` for each corpus of a mixture and for each evaluation text.
    fn per_text(&self, metric: &str, y: &Axis, logged: fn(&Curves) -> &CurvesByText) -> Vec<Chart> {
        let by_name = |run: &&TrainingRun| {
            let mut curves = CurvesByText::new();
            // A resumed run may also have an earlier release's label for the same text.
            for (label, points) in logged(&run.steps.curves) {
                let curve = curves.entry(run.texts.scored(Some(label)).name).or_default();
                let mut all = [curve.to_vec(), self.shift(points).to_vec()].concat();
                all.sort_by(|a, b| a.x.total_cmp(&b.x));
                *curve = all.into_iter().collect();
            }
            curves
        };
        let all = Vec::from_iter(self.runs.iter().map(by_name));
        let chart = |text: &String| {
            let line = |(run, curves): (&&TrainingRun, &CurvesByText)| Series {
                name: format!("{}, {text}", run.name),
                points: curves.get(text).cloned().unwrap_or_default(),
            };
            let lines = self.runs.iter().zip(&all).map(line).collect();
            self.chart(&format!("{metric} on {text}"), y.clone(), lines)
        };
        BTreeSet::from_iter(all.iter().flat_map(BTreeMap::keys)).into_iter().map(chart).collect()
    }

    fn lines(&self, curve: fn(&Curves) -> &Points) -> Vec<Series> {
        let line = |run: &&TrainingRun| Series {
            name: run.name.clone(),
            points: self.shift(curve(&run.steps.curves)),
        };
        self.runs.iter().map(line).collect()
    }

    fn shift(&self, points: &Points) -> Points {
        let mut shifted = Points::default();
        for mut point in if_logged(points).into_iter().flat_map(|it| it.iter().copied()) {
            point.x -= self.inherited;
            shifted.add(point);
        }
        shifted
    }

    fn loss_chart(&self, title: &str, lines: Vec<Series>) -> Chart {
        let label = format!("{} (nats per token)", title.to_lowercase());
        self.chart(title, Axis::new(&label, Scale::LogIfPositive), lines)
    }

    fn chart(&self, title: &str, y: Axis, series: Vec<Series>) -> Chart {
        let mut chart = Chart { title: title.to_owned(), y, series, ..Chart::default() };
        chart.x = Axis::new("tokens", Scale::Linear);
        if self.inherited > 0.0 {
            let inherited = format_si(self.inherited, "");
            chart.note = format!("Tokens are counted after the {inherited} that were inherited.");
        }
        chart
    }
}

/// Describes each growth of a run's model, with the tokens until then.
pub(super) fn growths(run: &TrainingRun) -> Vec<(String, f64)> {
    let describe = |parameters| format!("grown to {} parameters", format_si(parameters, ""));
    run.steps.curves.growths.iter().map(|point| (describe(point.y), point.x)).collect()
}

fn loss_axis() -> Axis {
    Axis::new("loss (nats)", Scale::LogIfPositive)
}

/// The `points` of a metric, unless the run has never logged a value for it.
fn if_logged(points: &Points) -> Option<&Points> {
    points.iter().any(|point| !point.y.is_nan()).then_some(points)
}
