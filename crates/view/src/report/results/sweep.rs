//! The chart of a sweep: the final score against the setting that varies.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::metrics::Metric;
use neuroshard_page::{Axis, Chart, Scale, Series};

use super::text::metric_name;
use super::{ResultRow, ResultsTable, common_metric};
use crate::report::settings;
use crate::report::settings::Variation;

impl ResultsTable {
    /// A chart for each text on which finished runs differ in a number.
    pub(in crate::report) fn sweep_charts(&self) -> Vec<Chart> {
        self.groups().filter_map(chart).collect()
    }
}

fn chart(rows: &[ResultRow]) -> Option<Chart> {
    let metric = common_metric(rows)?;
    let rows = Vec::from_iter(rows.iter().filter(|row| row.competes()));
    let variation = Variation::new(&Vec::from_iter(rows.iter().map(|row| &row.settings)));
    let number = |row: &ResultRow, key: &str| row.settings.get(key)?.as_f64();
    let distinct = |key: &str| {
        let values = rows.iter().map(|row| number(row, key).map(f64::to_bits));
        Option::<BTreeSet<_>>::from_iter(values).map_or(0, |values| values.len())
    };
    // The order of seeds means nothing.
    let numbers = variation.factors().iter().filter(|key| *key != "run.seed" && distinct(key) > 1);
    let varied = numbers.max_by_key(|key| distinct(key))?;
    let others = Vec::from_iter(variation.factors().iter().filter(|key| *key != varied).cloned());
    let mut lines = BTreeMap::<String, Vec<[f64; 2]>>::new();
    for row in &rows {
        let point = [number(row, varied)?, row.score.get(metric)?.value];
        lines.entry(settings::label(&row.settings, &others)).or_default().push(point);
    }
    let line = |(name, mut points): (String, Vec<[f64; 2]>)| {
        points.sort_by(|a, b| a[0].total_cmp(&b[0]));
        let name = if name.is_empty() { "finished runs".to_owned() } else { name };
        Series { name, points: points.into_iter().collect() }
    };
    let name = metric_name(metric);
    let unit = if metric == Metric::Loss { " (nats per token)" } else { "" };
    Some(Chart {
        title: format!("Final {name} on {} against {varied}", rows[0].text.name),
        x: Axis::new(varied, Scale::LogIfPositive),
        y: Axis::new(&format!("{name}{unit}"), Scale::LogIfPositive),
        series: lines.into_iter().map(line).collect(),
        ..Chart::default()
    })
}
