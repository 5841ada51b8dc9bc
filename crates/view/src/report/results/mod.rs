//! The one table of results, with a row for each model and text.
//!
//! This file decides which rows are compared, and which is best. `seeds` pools the runs that repeat
//! each other. `records` turns the rows into JSON and CSV, `text` into cells and sentences, and
//! `sweep` into a chart.

mod records;
mod seeds;
mod sweep;
mod text;

use std::collections::BTreeMap;
use std::ops::Range;

use neuroshard_base::metrics::{Difference, Metric, TextScore};
use neuroshard_run::job::Replicate;
use serde_json::Value;

pub(super) use self::text::list;
use super::judgment::Verdict;
use super::settings::{DATA, DATA_HASH, FlatSettings, Variation};
use super::texts::{HELD_OUT, NamedText, distinct_names};
use super::training::TrainingRun;

/// The score of one model on one text.
#[derive(Clone, Debug)]
pub struct ResultRow {
    model: String,
    text: NamedText,
    score: TextScore,
    settings: FlatSettings,
    /// `None` for a model that was evaluated on its own.
    run: Option<RunFacts>,
    replicate: Option<Replicate>,
    /// The rows that this one is the mean of, if there are several.
    pooled: Vec<Self>,
    /// Whether it has the best score, and the seeds do not speak against calling it the best.
    is_best: bool,
    /// Whether it has the best score.
    is_leading: bool,
    /// Its score minus the best one, if it competes with that.
    to_best: Option<Difference>,
}

/// What a row says about the run that it is from.
#[derive(Clone, Debug)]
struct RunFacts {
    state: Option<&'static str>,
    verdict: Verdict,
    is_finished: bool,
    steps: Option<u64>,
    parameters: Option<u64>,
    epsilon: Option<f64>,
    to_parent: Option<Difference>,
}

impl ResultRow {
    /// The row of a model. It is compared with those whose text has the same name.
    pub fn new(model: impl Into<String>, score: TextScore) -> Self {
        Self {
            model: model.into(),
            text: NamedText::by_name(score.text.as_deref().unwrap_or(HELD_OUT)),
            score,
            settings: FlatSettings::new(),
            run: None,
            replicate: None,
            pooled: Vec::new(),
            is_best: false,
            is_leading: false,
            to_best: None,
        }
    }

    /// Adds a setting, which becomes a column if rows differ in it.
    #[must_use]
    pub fn with_setting(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.settings.insert(key.to_owned(), value.into());
        self
    }

    /// Says what its text is, such as by a hash. It is then compared with the rows that have the
    /// same `identity`, whatever their text is called.
    #[must_use]
    pub fn with_text_identity(mut self, identity: impl Into<String>) -> Self {
        self.text.identity = identity.into();
        self
    }

    /// Says which experiment its model repeats, so that it is pooled with those of other seeds.
    #[doc(hidden)]
    #[must_use]
    pub fn with_replicate(self, replicate: Option<Replicate>) -> Self {
        Self { replicate, ..self }
    }

    /// The rows of a run, whose data is called `data`. It has one even without a score.
    fn from_run(run: &TrainingRun, data: String) -> Vec<Self> {
        let mut settings = run.settings.clone();
        settings.entry(DATA.to_owned()).and_modify(|own| *own = data.into());
        let verdict = run.judgment().verdict;
        let row = |score: &TextScore| Self {
            text: of_passages(run.texts.scored(score.text.as_deref()), run, score),
            replicate: run.replicate.clone(),
            settings: settings.clone(),
            run: Some(RunFacts {
                state: run.state(),
                verdict,
                is_finished: run.is_finished(),
                steps: run.number("train.steps"),
                parameters: run.condition.parameters,
                epsilon: run.condition.epsilon.or_else(|| run.steps.evals.last()?.epsilon),
                to_parent: run.difference_to_parent(score.text.as_deref()),
            }),
            ..Self::new(run.name.clone(), score.clone())
        };
        // A text that the latest evaluation has left out has no current score.
        let latest = run.scores.values().map(|[_, last]| last.step).max();
        let scores = run.scores.values().map(|[_, last]| last).filter(|it| Some(it.step) == latest);
        let rows = Vec::from_iter(scores.map(row));
        if rows.is_empty() {
            vec![row(&TextScore { step: run.step(), ..Default::default() })]
        } else {
            rows
        }
    }

    /// The least bad of several diverged runs is nothing to recommend.
    fn is_sound(&self) -> bool {
        self.run.as_ref().is_none_or(|run| run.verdict != Verdict::Diverged)
    }

    /// Whether its score is final, and so can be ranked.
    fn competes(&self) -> bool {
        let value = self.score.acc_norm.or(self.score.loss).map_or(f64::NAN, |it| it.value);
        let is_final = |run: &RunFacts| run.is_finished && Some(self.score.step) >= run.steps;
        value.is_finite()
            && !self.score.is_on_trained_text()
            && self.run.as_ref().is_none_or(is_final)
    }
}

/// Runs that leave out other passages of a `text` have not scored the same text.
fn of_passages(mut text: NamedText, run: &TrainingRun, score: &TextScore) -> NamedText {
    let is_trained = |name: &&String| name.ends_with(TextScore::TRAINED_TEXT);
    // The loss of a mixture is without those of its corpora that are trained text.
    let trained = run.scores.keys().flatten().filter(is_trained);
    text.identity
        .extend(trained.filter(|name| score.text.is_none() && run.texts.is_corpus(name)).cloned());
    if score.left_out_tokens > 0 {
        text.identity += &format!(" {} without {}", score.tokens, score.left_out_tokens);
    }
    text
}

/// Scores side by side, with the settings in which their models differ.
#[derive(Debug)]
pub struct ResultsTable {
    rows: Vec<ResultRow>,
    /// The rows of each text.
    groups: Vec<Range<usize>>,
    variation: Variation,
}

impl ResultsTable {
    /// Groups the rows by their text, and compares those of each text.
    pub fn new(rows: Vec<ResultRow>) -> Self {
        let mut rows = seeds::pool(rows);
        let names = distinct_names(&Vec::from_iter(rows.iter().map(|row| &row.text)));
        let mut order = BTreeMap::new();
        for (row, name) in rows.iter_mut().zip(names) {
            row.text.name = name;
            let next = order.len();
            order.entry(row.text.identity.clone()).or_insert(next);
        }
        rows.sort_by_key(|row| order[&row.text.identity]);
        let mut groups = Vec::new();
        let mut start = 0;
        for group in rows.chunk_by_mut(|a, b| a.text.identity == b.text.identity) {
            rank(group);
            groups.push(start..start + group.len());
            start += group.len();
        }
        let variation = Variation::new(&Vec::from_iter(rows.iter().map(|row| &row.settings)));
        Self { rows, groups, variation }
    }

    /// The latest scores of `runs`.
    pub fn from_runs<'a>(runs: impl IntoIterator<Item = &'a TrainingRun>) -> Self {
        let runs = Vec::from_iter(runs);
        let data = Vec::from_iter(runs.iter().map(|run| run.texts.training_data()));
        let names = distinct_names(&Vec::from_iter(&data));
        let rows = runs.iter().zip(names).flat_map(|(run, data)| ResultRow::from_run(run, data));
        Self::new(rows.collect())
    }

    /// Whether it has more than one row.
    pub fn has_several_rows(&self) -> bool {
        self.rows.len() > 1 || self.rows.iter().any(|row| !row.pooled.is_empty())
    }

    /// The best model on the first text that has one. Of several seeds, it is the first.
    pub fn best_model(&self) -> Option<&str> {
        let best = self.rows.iter().find(|row| row.is_best)?;
        Some(&best.pooled.first().unwrap_or(best).model)
    }

    /// The settings that were varied on purpose.
    pub(super) fn factors(&self) -> &[String] {
        self.variation.factors()
    }

    fn groups(&self) -> impl Iterator<Item = &[ResultRow]> {
        self.groups.iter().map(|group| &self.rows[group.clone()])
    }
}

/// Marks the best of the rows of one text, and compares the others with it.
fn rank(rows: &mut [ResultRow]) {
    let Some(metric) = common_metric(rows).filter(|_| rows.len() > 1) else { return };
    let badness = |row: &ResultRow| {
        let value = row.score.get(metric).map_or(f64::NAN, |estimate| estimate.value);
        if metric.is_lower_better() { value } else { -value }
    };
    let candidates = rows.iter().enumerate().filter(|(_, row)| row.competes() && row.is_sound());
    let best = candidates.min_by(|a, b| badness(a.1).total_cmp(&badness(b.1)));
    let Some((best, leader)) = best.map(|(index, row)| (index, row.clone())) else { return };
    let spread = seeds::Spread::new(rows, metric);
    for (index, row) in rows.iter_mut().enumerate() {
        row.is_leading = index == best;
        if index != best && row.competes() {
            let by_text = row.score.compare_by(&leader.score, metric);
            row.to_best =
                by_text.map(|it| spread.map_or(it, |spread| spread.widen(it, row, &leader)));
        }
    }
    let is_clear = |row: &ResultRow| row.to_best.is_none_or(|it| it.exceeds_noise() == Some(true));
    rows[best].is_best = spread.is_none() || rows.iter().all(is_clear);
}

/// What the competing rows of one text are ranked by, if there is a metric that is fair to all.
fn common_metric(rows: &[ResultRow]) -> Option<Metric> {
    let rows = Vec::from_iter(rows.iter().filter(|row| row.competes()));
    let first = rows.first()?;
    let all_have = |metric| rows.iter().all(|row| row.score.get(metric).is_some());
    if all_have(Metric::NormalizedAccuracy) {
        return Some(Metric::NormalizedAccuracy);
    }
    // A loss is per token, so it compares only models that cut the text into the same tokens.
    let tokens_per_byte = |it: &TextScore| Some(it.bits_per_byte?.value / it.loss?.value);
    let has_same_tokens = |row: &&ResultRow| {
        let is_paired = row.score.compare(&first.score).is_some_and(|it| it.is_paired);
        is_paired
            || match tokens_per_byte(&row.score).zip(tokens_per_byte(&first.score)) {
                Some((own, other)) => (own / other - 1.0).abs() < 1e-9,
                None => row.settings.get(DATA_HASH) == first.settings.get(DATA_HASH),
            }
    };
    if all_have(Metric::Loss) && rows.iter().all(has_same_tokens) {
        return Some(Metric::Loss);
    }
    all_have(Metric::BitsPerByte).then_some(Metric::BitsPerByte)
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::Hash;
    use neuroshard_base::metrics::{Samples, SequenceLosses};

    use super::*;

    /// Eight sequences of 40 bytes, from easy to hard, each with `tokens` and `more` nats.
    fn row(model: &str, tokens: u64, more: impl Fn(u32) -> f64) -> ResultRow {
        let sequences =
            (0..8).map(|i| (f64::from(10 + 5 * i) + more(i), tokens as _, 40)).collect();
        let id = Hash([tokens as u8; 32]);
        let samples = Samples::Sequences(vec![SequenceLosses { id, weight: 1.0, sequences }]);
        let score = TextScore {
            text: Some("wiki".into()),
            count: 8,
            loss: samples.estimate(Metric::Loss),
            bits_per_byte: samples.estimate(Metric::BitsPerByte),
            samples: Some(samples),
            ..TextScore::default()
        };
        ResultRow::new(model, score)
    }

    #[test]
    fn paired_sequences_tell_a_real_difference_from_noise() {
        let table = ResultsTable::new(vec![
            row("worse", 10, |i| 0.1 + 0.01 * f64::from(i)),
            row("best", 10, |_| 0.0),
            row("close", 10, |i| if i % 2 == 0 { 1.4 } else { -1.0 }),
        ]);
        let json = table.to_json();
        let column = |key: &str| Value::from_iter((0..3).map(|index| json[index][key].clone()));
        assert_eq!(column("is_best"), serde_json::json!([false, true, false]));
        assert_eq!(column("within_noise"), serde_json::json!([false, null, true]));
        let text = table.lines().join("\n");
        assert!(
            text.contains("best has the lowest loss") && text.contains("to close is within"),
            "{text}"
        );
    }

    #[test]
    fn seeds_are_one_row_and_must_support_the_best() {
        let table = |nats: [[f64; 3]; 2]| {
            let run = |(experiment, seed): (usize, usize)| {
                let replicate = Replicate {
                    experiment: Hash([experiment as u8; 32]),
                    seeds: vec![seed as u64],
                };
                let model = format!("{experiment}-{seed}");
                row(&model, 10, |_| nats[experiment][seed]).with_replicate(Some(replicate))
            };
            ResultsTable::new((0..6).map(|index| run((index % 2, index / 2))).collect())
        };
        let close = table([[0.0, 1.0, 2.0], [0.5, 1.5, 2.5]]);
        let json = close.to_json();
        assert_eq!((json.as_array().unwrap().len(), &json[0]["seeds"]), (2, &3.into()));
        assert!((json[0]["loss"].as_f64().unwrap() - 2.85).abs() < 1e-12);
        assert!((json[0]["loss_sd"].as_f64().unwrap() - 0.1).abs() < 1e-12);
        assert_eq!((close.best_model(), &json[1]["within_noise"]), (None, &true.into()));
        assert_eq!(table([[5.0, 6.0, 7.0], [0.5, 1.5, 2.5]]).best_model(), Some("1-0"));
    }

    #[test]
    fn other_tokenizers_are_ranked_by_bits_per_byte_and_other_texts_not_at_all() {
        // Its loss per token is far lower, but only because its tokens are shorter.
        let short_tokens = row("short", 30, |_| 9.0);
        let table = ResultsTable::new(vec![short_tokens.clone(), row("long", 10, |_| 0.0)]);
        assert_eq!(table.best_model(), Some("long"));
        assert_eq!(table.to_json()[0]["difference_metric"], "bits_per_byte");
        let other = short_tokens.with_text_identity("another text");
        let table = ResultsTable::new(vec![other, row("long", 10, |_| 0.0)]);
        assert_eq!(table.best_model(), None);
        assert_eq!(table.to_json()[1]["text"], "wiki (2)");
    }

    #[test]
    fn a_spreadsheet_reads_no_name_or_setting_as_a_formula() {
        let rows = [("=1+1", "@a"), (" -2,\"b\"", "c;=d\n+e")]
            .map(|(model, value)| row(model, 10, |_| 0.0).with_setting("=key", value));
        let csv = ResultsTable::new(rows.into()).to_csv();
        assert!(ResultsTable::is_csv(csv.as_bytes()));
        let mut reader = csv::Reader::from_reader(csv.as_bytes());
        assert_eq!(reader.headers().unwrap().iter().next_back(), Some("'=key"));
        let ends =
            |record: csv::StringRecord| [0, record.len() - 1].map(|it| record[it].to_owned());
        let cells = Vec::from_iter(reader.records().map(|record| ends(record.unwrap())));
        assert_eq!(cells, [["'=1+1", "'@a"], [" '-2,\"b\"", "c;'=d\n'+e"]]);
    }
}
