//! Pools the rows of runs that differ only in their seeds, and measures the noise of a seed.

use std::collections::HashMap;

use neuroshard_base::metrics::{Difference, Estimate, Metric, Samples, TextScore};

use super::ResultRow;
use super::records::METRICS;
use super::text::list;
use crate::report::judgment::Verdict;

/// Replaces the final scores of each experiment on each text with one row, at the first's place.
pub(super) fn pool(rows: Vec<ResultRow>) -> Vec<ResultRow> {
    let mut groups: Vec<Vec<ResultRow>> = Vec::new();
    let mut places = HashMap::new();
    for row in rows {
        let replicate = row.replicate.as_ref().filter(|_| row.competes());
        let key = replicate.map(|it| (it.experiment, row.text.identity.clone()));
        let place = key.map(|key| *places.entry(key).or_insert(groups.len()));
        // A copy of a run is no further seed.
        let is_new =
            |group: &&mut Vec<ResultRow>| group.iter().all(|it| it.replicate != row.replicate);
        match place.and_then(|place| groups.get_mut(place)).filter(is_new) {
            Some(group) => group.push(row),
            None => groups.push(vec![row]),
        }
    }
    groups.into_iter().filter_map(ResultRow::from_seeds).collect()
}

impl ResultRow {
    fn from_seeds(mut rows: Vec<Self>) -> Option<Self> {
        let [first, _, ..] = &rows[..] else { return rows.pop() };
        let mean = |metric| {
            let all = Option::<Vec<_>>::from_iter(rows.iter().map(|row| row.score.get(metric)))?;
            let value = all.iter().map(|it| it.value).sum::<f64>() / all.len() as f64;
            // They have scored the same text, so its error does not shrink.
            let errors = Option::<Vec<_>>::from_iter(all.iter().map(|it| it.standard_error));
            let standard_error = errors.map(|it| it.iter().sum::<f64>() / it.len() as f64);
            Some(Estimate { value, standard_error })
        };
        let [loss, bits_per_byte, acc, acc_norm] = METRICS.map(mean);
        let samples = mean_samples(&rows);
        let score =
            TextScore { loss, bits_per_byte, acc, acc_norm, samples, ..first.score.clone() };
        let mut pooled = Self { score, ..first.clone() };
        pooled.model = list(&Vec::from_iter(rows.iter().map(|row| row.model.as_str())), 3);
        pooled.settings.retain(|key, own| rows.iter().all(|it| it.settings.get(key) == Some(own)));
        if let Some(run) = &mut pooled.run {
            let verdicts = rows.iter().filter_map(|row| Some(row.run.as_ref()?.verdict));
            let gravity = |it: &Verdict| (*it == Verdict::Diverged, it.is_bad());
            run.verdict = verdicts.max_by_key(gravity).unwrap_or(run.verdict);
            run.to_parent = None;
        }
        Some(Self { pooled: rows, ..pooled })
    }

    pub(super) fn seeds(&self) -> usize {
        self.pooled.len().max(1)
    }

    /// The standard deviation of `metric` over its seeds, if it has several.
    pub(super) fn deviation(&self, metric: Metric) -> Option<f64> {
        let mean = self.score.get(metric)?.value;
        let square = |row: &Self| Some((row.score.get(metric)?.value - mean).powi(2));
        let squares = self.pooled.iter().map(square).sum::<Option<f64>>()?;
        (self.seeds() > 1).then(|| (squares / (self.seeds() - 1) as f64).sqrt())
    }
}

/// The mean loss of each sequence, if all `rows` have scored the same ones.
fn mean_samples(rows: &[ResultRow]) -> Option<Samples> {
    let first = rows.first()?.score.samples.as_ref()?;
    let Samples::Sequences(mut mean) = first.clone() else { return None };
    for (earlier, row) in rows.iter().enumerate().skip(1) {
        let own = row.score.samples.as_ref().filter(|own| own.is_paired_with(first))?;
        let Samples::Sequences(own) = own else { return None };
        let sequences = mean.iter_mut().flat_map(|text| &mut text.sequences);
        for (mean, own) in sequences.zip(own.iter().flat_map(|text| &text.sequences)) {
            mean.0 += (own.0 - mean.0) / (earlier + 1) as f64;
        }
    }
    Some(Samples::Sequences(mean))
}

/// How much a score varies with the seed, which is taken to be alike in all rows of one text.
#[derive(Clone, Copy)]
pub(super) struct Spread {
    variance: f64,
    degrees_of_freedom: u64,
}

impl Spread {
    /// `None` unless one of the `rows` has several seeds. Those that have diverged do not count.
    pub fn new(rows: &[ResultRow], metric: Metric) -> Option<Self> {
        let mut squares = 0.0;
        let mut degrees_of_freedom = 0;
        for row in rows.iter().filter(|row| row.is_sound()) {
            let further = row.seeds() - 1;
            squares += row.deviation(metric).unwrap_or(0.0).powi(2) * further as f64;
            degrees_of_freedom += further as u64;
        }
        let variance = squares / degrees_of_freedom as f64;
        (degrees_of_freedom > 0).then_some(Self { variance, degrees_of_freedom })
    }

    /// The `difference` of two rows, with the noise of their seeds added to that of the text.
    pub fn widen(
        self,
        difference: Difference,
        first: &ResultRow,
        second: &ResultRow,
    ) -> Difference {
        let shares = 1.0 / first.seeds() as f64 + 1.0 / second.seeds() as f64;
        let of_seeds = self.variance * shares;
        let of_text = difference.standard_error.unwrap_or(0.0).powi(2);
        // Welch and Satterthwaite.
        let part = |variance: f64, degrees: u64| variance * variance / degrees.max(1) as f64;
        let parts =
            part(of_seeds, self.degrees_of_freedom) + part(of_text, difference.degrees_of_freedom);
        let degrees_of_freedom = ((of_seeds + of_text).powi(2) / parts).round() as u64;
        let standard_error = Some((of_seeds + of_text).sqrt());
        Difference { standard_error, degrees_of_freedom, ..difference }
    }
}
