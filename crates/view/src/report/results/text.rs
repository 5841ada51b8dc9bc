//! The table of results for people: its cells, and what follows from them.

use neuroshard_base::metrics::{Difference, Metric};
use neuroshard_base::units::format_number;
use neuroshard_page::{PageBlock, Table};
use unicode_width::UnicodeWidthStr;

use super::records::METRICS;
use super::{ResultRow, ResultsTable};
use crate::report::judgment::format_nats;
use crate::report::settings;
use crate::report::settings::NONE;

impl ResultsTable {
    /// The table with aligned columns, and below it what follows from it.
    pub fn lines(&self) -> Vec<String> {
        let Table { head, mut rows } = self.cells();
        rows.insert(0, head);
        // A name must not begin a row of its own.
        rows.iter_mut().flatten().for_each(|cell| *cell = one_line(cell));
        let width = |column: usize| rows.iter().map(|row| row[column].width()).max().unwrap_or(0);
        let widths = Vec::from_iter((0..rows[0].len()).map(width));
        let line = |row: &Vec<String>| {
            let pad =
                |(cell, width): (&String, &usize)| cell.clone() + &" ".repeat(width - cell.width());
            Vec::from_iter(row.iter().zip(&widths).map(pad)).join("  ").trim_end().to_owned()
        };
        let mut lines = Vec::from_iter(rows.iter().map(line));
        let notes = self.notes();
        lines.extend((!notes.is_empty()).then(String::new));
        lines.extend(notes.iter().map(|note| one_line(note)));
        lines
    }

    /// The same for a page.
    pub(in crate::report) fn blocks(&self) -> Vec<PageBlock> {
        let notes = self.notes();
        let notes = (!notes.is_empty()).then(|| PageBlock::Text(notes.join(" ")));
        [PageBlock::Table(self.cells())].into_iter().chain(notes).collect()
    }

    /// For each text that has one, a sentence that names the best model, and one on the noise.
    pub(in crate::report) fn conclusions(&self) -> impl Iterator<Item = String> {
        self.groups().filter_map(conclude)
    }

    /// Columns that are empty in all rows are left out.
    fn cells(&self) -> Table {
        let mut columns = Vec::new();
        let mut add = |head: &str, cell: &dyn Fn(&ResultRow) -> Option<String>| {
            let cells = Vec::from_iter(self.rows.iter().map(cell));
            if cells.iter().any(Option::is_some) {
                columns.push((head.to_owned(), cells));
            }
        };
        add("model", &|row| Some(row.model.clone()));
        add("text", &|row| Some(row.text.name.clone()));
        for key in self.shown_settings() {
            add(key, &|row| Some(settings::text(row.settings.get(key))));
        }
        add("state", &|row| row.run.as_ref()?.state.map(str::to_owned));
        add("verdict", &|row| Some(row.run.as_ref()?.verdict.to_string()));
        add("step", &describe_step);
        for metric in METRICS {
            add(metric_name(metric), &|row| {
                let estimate = row.score.get(metric)?;
                Some(match row.deviation(metric) {
                    Some(spread) => {
                        format!("{} (sd {})", format_nats(estimate.value), format_nats(spread))
                    }
                    None => with_error(format_nats(estimate.value), estimate.standard_error),
                })
            });
        }
        add("seeds", &|row| (row.seeds() > 1).then(|| row.seeds().to_string()));
        add("trained text", &|row| row.score.describe_overlap());
        add("epsilon", &|row| row.run.as_ref()?.epsilon.map(|epsilon| format_number(epsilon, 3)));
        add("against the best", &|row| match row.is_best {
            true => Some("best".to_owned()),
            false if row.is_leading => Some("leads, within the noise".to_owned()),
            false => row.to_best.map(describe_difference),
        });
        add("against its parent", &|row| row.run.as_ref()?.to_parent.map(describe_difference));
        let row = |index: usize| {
            let cell =
                |cells: &[Option<String>]| cells[index].clone().unwrap_or_else(|| NONE.into());
            columns.iter().map(|(_, cells)| cell(cells)).collect()
        };
        let rows = (0..self.rows.len()).map(row).collect();
        Table { head: columns.into_iter().map(|(head, _)| head).collect(), rows }
    }

    fn shown_settings(&self) -> &[String] {
        let count = self.factors().len().clamp(FEW_SETTINGS, MAX_SETTINGS);
        &self.variation.keys[..count.min(self.variation.keys.len())]
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::from_iter(self.conclusions());
        let scored = self.groups().filter(|rows| rows.iter().any(ResultRow::competes)).count();
        let has_several_models = self.rows.iter().any(|row| row.model != self.rows[0].model);
        if notes.is_empty() && scored > 1 && has_several_models {
            notes.push("Scores on different texts are not compared.".to_owned());
        }
        let hidden = &self.variation.keys[self.shown_settings().len()..];
        if !hidden.is_empty() {
            let hidden = list(&Vec::from_iter(hidden.iter().map(String::as_str)), MAX_SETTINGS);
            notes.push(format!("JSON and CSV also have the other settings that differ: {hidden}."));
        }
        if self.rows.iter().any(|row| row.score.is_on_trained_text()) {
            notes.push("Scores on trained text are not ranked.".to_owned());
        }
        if self.rows.iter().any(|row| row.seeds() > 1) {
            let note = "sd is the standard deviation over seeds. ± is a standard error, which for \
                        a difference to the best includes the seeds of that text's rows.";
            notes.push(note.to_owned());
        } else if self
            .rows
            .iter()
            .any(|row| row.to_best.is_some_and(|it| it.standard_error.is_some()))
        {
            let note = "± is a standard error over the text. Other seeds would add to the noise.";
            notes.push(note.to_owned());
        }
        notes
    }
}

fn conclude(rows: &[ResultRow]) -> Option<String> {
    let best = rows.iter().find(|row| row.is_leading)?;
    let start = format!("On {}, model {}", best.text.name, best.model);
    let Some(metric) = rows.iter().find_map(|row| Some(row.to_best?.metric)) else {
        return Some(format!("{start} is the only one with a final score."));
    };
    let value = format_nats(best.score.get(metric)?.value);
    let extreme = if metric.is_lower_better() { "lowest" } else { "highest" };
    let mut text = format!("{start} has the {extreme} {}, {value}.", metric_name(metric));
    let models = |exceeds: Option<bool>| {
        let has = |row: &&ResultRow| row.to_best.is_some_and(|it| it.exceeds_noise() == exceeds);
        let models = Vec::from_iter(rows.iter().filter(has).map(|row| row.model.as_str()));
        (!models.is_empty()).then(|| list(&models, MAX_NAMES))
    };
    if let Some(close) = models(Some(false)) {
        text += &format!(" Its difference to {close} is within the noise.");
    }
    if !best.is_best {
        text += " So the seeds show no best model.";
    }
    if let Some(unknown) = models(None) {
        text += &format!(" Its difference to {unknown} has no standard error.");
    }
    Some(text)
}

fn describe_step(row: &ResultRow) -> Option<String> {
    let step = row.score.step;
    match &row.run {
        None => (step > 0).then(|| step.to_string()),
        Some(run) => Some(match run.steps.filter(|steps| *steps != step) {
            Some(steps) => format!("{step} of {steps}"),
            None => step.to_string(),
        }),
    }
}

fn describe_difference(difference: Difference) -> String {
    let sign = if difference.value >= 0.0 { "+" } else { "" };
    let value = format!("{sign}{}", format_nats(difference.value));
    let unit = if difference.metric == Metric::BitsPerByte { " bits per byte" } else { "" };
    let noise = if difference.exceeds_noise() == Some(false) { ", within the noise" } else { "" };
    format!("{}{unit}{noise}", with_error(value, difference.standard_error))
}

fn with_error(value: String, standard_error: Option<f64>) -> String {
    standard_error.map(|error| format!("{value} ± {}", format_nats(error))).unwrap_or(value)
}

pub(super) fn metric_name(metric: Metric) -> &'static str {
    if metric == Metric::BitsPerByte { "bits per byte" } else { metric.name() }
}

/// `a, b and c`, with at most `max` of the names.
pub(in crate::report) fn list(names: &[&str], max: usize) -> String {
    match names {
        _ if names.len() > max => {
            format!("{} and {} more", names[..max].join(", "), names.len() - max)
        }
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

fn one_line(text: &str) -> String {
    text.replace(['\n', '\r', '\t'], " ")
}

/// Settings that follow from others get a column only while there are no more than these.
const FEW_SETTINGS: usize = 4;
const MAX_SETTINGS: usize = 12;
const MAX_NAMES: usize = 5;
