//! Groups simulations that differ only in their seed, and finds the baseline of each group.

use std::collections::BTreeMap;

use super::difference;
use super::difference::FlatSettings;
use super::simulation::{ATTACK, ATTACKERS, CLUSTERS, HONEST, SEED, SimulationRun};
use crate::plot::Series;

/// Runs of one setting.
#[derive(Debug)]
pub(super) struct RunGroup<'a> {
    /// Its runs, by seed.
    pub runs: Vec<&'a SimulationRun>,
    /// Their settings.
    pub settings: &'a FlatSettings,
}

/// The mean, minimum and maximum over seeds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct MeanMinMax {
    pub mean: f64,
    pub least: f64,
    pub greatest: f64,
}

impl MeanMinMax {
    /// Returns `None` for no values.
    pub fn from_values(values: impl Iterator<Item = f64>) -> Option<Self> {
        let (mut sum, mut count) = (0.0, 0);
        let (mut least, mut greatest) = (f64::INFINITY, f64::NEG_INFINITY);
        for x in values {
            (sum, count) = (sum + x, count + 1);
            (least, greatest) = (least.min(x), greatest.max(x));
        }
        (count > 0).then(|| Self { mean: sum / f64::from(count), least, greatest })
    }
}

/// The groups of all runs, sorted by the values of the keys, and the keys in which groups differ.
pub(super) fn group_runs(runs: &[SimulationRun]) -> (Vec<RunGroup<'_>>, Vec<String>) {
    let settings: Vec<&FlatSettings> = runs.iter().map(|run| &run.settings).collect();
    let mut keys = difference::varying(&settings);
    keys.retain(|key| !is_name(key));
    // Together they are the attack's column.
    keys.sort_by_key(|key| {
        (key != ATTACK, key != ATTACKERS, key != CLUSTERS, !is_rule(key), key.clone())
    });
    let mut places: BTreeMap<Vec<&str>, usize> = BTreeMap::new();
    let mut groups: Vec<RunGroup<'_>> = Vec::new();
    for run in runs {
        let values = keys.iter().map(|key| difference::value(&run.settings, key)).collect();
        let place = *places.entry(values).or_insert(groups.len());
        match groups.get_mut(place) {
            Some(group) => group.runs.push(run),
            None => groups.push(RunGroup { runs: vec![run], settings: &run.settings }),
        }
    }
    let by = |a: &RunGroup<'_>, b: &RunGroup<'_>| {
        let one = |key: &String| {
            let of = |group: &RunGroup<'_>| difference::value(group.settings, key).to_owned();
            difference::compare_values(&of(a), &of(b))
        };
        keys.iter().map(one).find(|o| o.is_ne()).unwrap_or(std::cmp::Ordering::Equal)
    };
    groups.sort_by(by);
    (groups, keys)
}

/// Whether a key only names a run.
fn is_name(key: &str) -> bool {
    [SEED, "scenario.name", "run.dir", "run.seed"].contains(&key)
}

/// Whether a key configures aggregation.
pub(super) fn is_rule(key: &str) -> bool {
    key.starts_with("aggregate.")
}

/// Whether a key is about attackers, or how many there are.
pub(super) fn is_attack(key: &str) -> bool {
    [ATTACK, ATTACKERS, CLUSTERS, "protocol.byzantine_fraction"].contains(&key)
}

impl RunGroup<'_> {
    /// The final loss over the seeds; `None` if no run has one.
    pub fn final_loss(&self) -> Option<MeanMinMax> {
        MeanMinMax::from_values(self.runs.iter().filter_map(|run| run.final_loss()))
    }

    /// Whether no exchange of any run moved the outer weights.
    pub fn never_stepped(&self) -> bool {
        let never = |run: &&SimulationRun| {
            let rounds = &run.rounds;
            !rounds.exchanges.is_empty() && rounds.skipped == rounds.exchanges.len()
        };
        self.runs.iter().all(never)
    }

    /// A column over another, as a mean over seeds with a band. Seeds are aligned by exchange.
    pub fn series(&self, name: String, of: impl Fn(&SimulationRun) -> Vec<[f64; 2]>) -> Series {
        let all: Vec<Vec<[f64; 2]>> = self.runs.iter().map(|run| of(run)).collect();
        if let [only] = all.as_slice() {
            return Series { name, points: only.clone(), band: Vec::new() };
        }
        let longest = all.iter().map(Vec::len).max().unwrap_or(0);
        let (mut points, mut band) = (Vec::with_capacity(longest), Vec::with_capacity(longest));
        for i in 0..longest {
            let here = || all.iter().filter_map(|points| points.get(i));
            let Some(x) = MeanMinMax::from_values(here().map(|p| p[0])) else { continue };
            let y = MeanMinMax::from_values(here().map(|p| p[1]));
            let y = y.filter(|y| y.mean.is_finite());
            points.push([x.mean, y.map_or(f64::NAN, |y| y.mean)]);
            band.extend(y.map(|y| [x.mean, y.least, y.greatest]));
        }
        // As many corners as a line can show.
        let step = band.len().div_ceil(400).max(1);
        let last = band.len().saturating_sub(1);
        let band = band.into_iter().enumerate();
        let band = band.filter(|(i, _)| i % step == 0 || *i == last).map(|(_, b)| b).collect();
        Series { name, points, band }
    }

    /// The all-honest baseline of this group: identical except for attackers and rule. Prefers the
    /// same number of honest clusters over the same total, and the mean over this group's rule.
    pub fn baseline<'b>(
        &self,
        groups: &'b [RunGroup<'b>],
        keys: &[String],
    ) -> Option<&'b RunGroup<'b>> {
        let value =
            |group: &RunGroup<'_>, key: &str| difference::value(group.settings, key).to_owned();
        let others = keys.iter().filter(|key| !is_attack(key) && !is_rule(key));
        let others: Vec<&String> = others.collect();
        let rules: Vec<&String> = keys.iter().filter(|key| is_rule(key)).collect();
        let honest = |group: &RunGroup<'_>| group.runs[0].peers[0] - group.runs[0].peers[1];
        let worth = |group: &&RunGroup<'_>| -> Option<[bool; 3]> {
            let is_mean = difference::value(group.settings, "aggregate.rule") == "mean";
            let same_rule = rules.iter().all(|key| value(group, key) == value(self, key));
            let fits = value(group, ATTACK) == HONEST
                && others.iter().all(|key| value(group, key) == value(self, key))
                && (is_mean || same_rule)
                && group.final_loss().is_some_and(|loss| loss.mean.is_finite());
            let same = [honest(group) == honest(self), group.runs[0].peers == self.runs[0].peers];
            fits.then_some([
                is_mean,
                same[0],
                same[1] || group.runs[0].peers[0] == self.runs[0].peers[0],
            ])
        };
        let worthy = groups.iter().filter_map(|group| Some((worth(&group)?, group)));
        // The first of the best.
        worthy.reduce(|a, b| if b.0 > a.0 { b } else { a }).map(|(_, group)| group)
    }
}
