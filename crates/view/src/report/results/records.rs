//! The table of results for programs: JSON and CSV, which have the same columns.

use neuroshard_base::metrics::Metric;
use serde_json::{Map, Value, json};

use super::{ResultRow, ResultsTable};

impl ResultsTable {
    /// An array with an object for each row. Its key `settings` has those that differ, and
    /// `runs` has the row of each seed if there are several.
    pub fn to_json(&self) -> Value {
        let object = |row: &ResultRow| {
            let mut fields = Map::from_iter(row.fields());
            fields.insert("settings".into(), Map::from_iter(self.settings_of(row)).into());
            if !row.pooled.is_empty() {
                let run = |own: &ResultRow| Value::Object(Map::from_iter(own.fields()));
                fields.insert("runs".into(), row.pooled.iter().map(run).collect());
            }
            Value::Object(fields)
        };
        self.rows.iter().map(object).collect()
    }

    /// The same as RFC 4180, with a column for each of those settings. Numbers have all their
    /// digits, and what a spreadsheet would take for a formula begins with an apostrophe.
    pub fn to_csv(&self) -> String {
        let fields =
            |row: &ResultRow| Vec::from_iter(row.fields().into_iter().chain(self.settings_of(row)));
        let line = |cells: Vec<String>| cells.join(",") + "\r\n";
        let blank = ResultRow::new("", Default::default());
        let mut text = line(fields(&blank).iter().map(|(key, _)| text_cell(key)).collect());
        for row in &self.rows {
            text += &line(fields(row).iter().map(|(_, value)| cell(value)).collect());
        }
        text
    }

    /// Whether a file with this `start` is such a CSV file.
    pub fn is_csv(start: &[u8]) -> bool {
        start.starts_with(b"model,text,state,verdict,")
    }

    fn settings_of(&self, row: &ResultRow) -> Vec<(String, Value)> {
        let value =
            |key: &String| (key.clone(), row.settings.get(key).cloned().unwrap_or_default());
        self.variation.keys.iter().map(value).collect()
    }
}

impl ResultRow {
    /// Its columns, apart from the settings. What is unknown or not finite is null.
    fn fields(&self) -> Vec<(String, Value)> {
        let run = self.run.as_ref();
        let positive = |count: u64| (count > 0).then_some(count);
        let first = [
            ("model", json!(self.model)),
            ("text", json!(self.text.name)),
            ("state", json!(run.and_then(|run| run.state))),
            ("verdict", json!(run.map(|run| run.verdict.to_string()))),
            ("step", json!(self.score.step)),
            ("steps", json!(run.and_then(|run| run.steps))),
            ("parameters", json!(run.and_then(|run| run.parameters))),
        ];
        let mut fields = Vec::from(first.map(|(key, value)| (key.to_owned(), value)));
        for metric in METRICS {
            let estimate = self.score.get(metric);
            let error = estimate.and_then(|it| it.standard_error);
            fields.push((metric.name().to_owned(), json!(estimate.map(|it| it.value))));
            fields.push((format!("{}_se", metric.name()), json!(error)));
        }
        let best = self.to_best;
        let parent = run.and_then(|run| run.to_parent);
        let rest = [
            ("samples", json!(positive(self.score.count))),
            ("eval_tokens", json!(positive(self.score.tokens))),
            ("epsilon", json!(run.and_then(|run| run.epsilon))),
            ("is_best", json!(self.is_best)),
            ("difference", json!(best.map(|it| it.value))),
            ("difference_se", json!(best.and_then(|it| it.standard_error))),
            ("difference_metric", json!(best.map(|it| it.metric.name()))),
            ("is_paired", json!(best.map(|it| it.is_paired))),
            ("within_noise", json!(best.and_then(|it| it.exceeds_noise()).map(|it| !it))),
            ("parent_difference", json!(parent.map(|it| it.value))),
            ("parent_difference_se", json!(parent.and_then(|it| it.standard_error))),
            ("parent_difference_metric", json!(parent.map(|it| it.metric.name()))),
            ("parent_within_noise", json!(parent.and_then(|it| it.exceeds_noise()).map(|it| !it))),
        ];
        fields.extend(rest.map(|(key, value)| (key.to_owned(), value)));
        fields.push(("left_out_tokens".into(), self.score.left_out_tokens.into()));
        fields.push(("is_unchecked".into(), self.score.is_unchecked.into()));
        fields.push(("seeds".into(), self.seeds().into()));
        for metric in METRICS {
            fields.push((format!("{}_sd", metric.name()), json!(self.deviation(metric))));
        }
        fields
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::String(text) => text_cell(text),
        Value::Array(_) | Value::Object(_) => text_cell(&value.to_string()),
    }
}

fn text_cell(text: &str) -> String {
    let mut cell = String::new();
    // Some spreadsheets split at a semicolon or a tab instead, and then ignore the quotes.
    let mut may_start = true;
    for c in text.chars() {
        if may_start && "=+-@＝＋－＠".contains(c) {
            cell.push('\'');
        }
        may_start = ";\t\r\n".contains(c) || may_start && (c.is_whitespace() || c == '"');
        cell.push(if c.is_control() && !"\t\n".contains(c) {
            char::REPLACEMENT_CHARACTER
        } else {
            c
        });
    }
    match cell.contains([',', '"', ';', '\t', '\n']) {
        true => format!("\"{}\"", cell.replace('"', "\"\"")),
        false => cell,
    }
}

pub(super) const METRICS: [Metric; 4] =
    [Metric::Loss, Metric::BitsPerByte, Metric::Accuracy, Metric::NormalizedAccuracy];
