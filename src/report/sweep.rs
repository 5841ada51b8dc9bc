//! The simulation section of the report: summary, attack heatmaps, curves, utilization, scenarios.

use std::collections::BTreeMap;

use super::difference::FlatSettings;
use super::groups::{MeanMinMax, RunGroup, group_runs, is_attack, is_rule};
use super::heatmap::Heatmap;
use super::page::Page;
use super::rounds::Exchange;
use super::simulation::{ATTACK, ATTACKERS, CLUSTERS, HONEST, SimulationRun};
use super::{difference, heatmap, page};
use crate::plot::{Axis, Chart, Scale, Series, format_duration, format_number, format_si};

/// Writes the simulation section.
pub(super) fn show(runs: &[SimulationRun], page: &mut Page) {
    page.heading(if runs.len() == 1 { "Simulation" } else { "Simulations" });
    let warnings: Vec<String> = runs.iter().flat_map(|run| run.warnings.clone()).collect();
    page.warnings(&warnings);
    let (groups, keys) = group_runs(runs);
    maps(&groups, &keys, page);
    summary(&groups, &keys, page);
    curves(&groups, &keys, page);
    utilization(&groups, &keys, page);
    scenarios(runs, page);
}

fn summary(groups: &[RunGroup<'_>], keys: &[String], page: &mut Page) {
    page.subheading("Summary");
    let shown = &keys[..keys.len().min(MAX_COLUMNS)];
    let mut head = vec!["final loss", "± seeds", "vs. honest"];
    head.extend(shown.iter().map(|key| difference::short(key)));
    head.extend([
        "seeds",
        "tokens",
        "virtual time",
        "sent",
        "bits per weight",
        "utilization",
        "refused",
        "no step",
    ]);
    let row = |group: &RunGroup<'_>| {
        let value = |key| page::Cell::words(difference::value(group.settings, key));
        let mut row = numbers(group, group.baseline(groups, keys));
        row.splice(NUM_LOSSES..NUM_LOSSES, shown.iter().map(|key| value(key)));
        row
    };
    let open = if groups.len() <= MAX_OPEN { " open" } else { "" };
    let plural = if groups.len() == 1 { "" } else { "s" };
    page.raw(&format!("<details{open}><summary>{} setting{plural}</summary>\n", groups.len()));
    page.table(&head, &groups.iter().map(row).collect::<Vec<_>>());
    page.raw("</details>\n");
    if keys.len() > shown.len() {
        page.text(&format!("The runs differ in {} settings; the first are shown.", keys.len()));
    }
}

fn numbers(group: &RunGroup<'_>, baseline: Option<&RunGroup<'_>>) -> Vec<page::Cell> {
    let mean = |of: &dyn Fn(&SimulationRun) -> Option<f64>| {
        MeanMinMax::from_values(group.runs.iter().filter_map(|run| of(run)))
            .map(|spread| spread.mean)
    };
    let last = |of: fn(&Exchange) -> f64| mean(&|run| run.rounds.exchanges.last().map(of));
    let loss = group.final_loss();
    let half = loss.map(|loss| (loss.greatest - loss.least) / 2.0);
    let excess =
        loss.zip(baseline.and_then(RunGroup::final_loss)).map(|(l, b)| l.mean / b.mean - 1.0);
    let shown = |x: Option<f64>, of: &dyn Fn(f64) -> String| match x {
        Some(x) if x.is_infinite() => page::Cell::number("diverged"),
        Some(x) if x.is_finite() => page::Cell::number(of(x)),
        _ => page::Cell::number(difference::NONE),
    };
    vec![
        shown(loss.map(|loss| loss.mean), &|x| format_number(x, 5)),
        shown(half.filter(|_| group.runs.len() > 1), &|x| format_number(x, 2)),
        shown(excess, &|x| format!("{:+.2}%", 100.0 * x)),
        page::Cell::number(group.runs.len().to_string()),
        shown(last(|e| e.tokens), &|x| format_si(x, "")),
        shown(last(|e| e.seconds), &format_duration),
        shown(last(|e| e.bytes), &|x| format_si(x, "B")),
        shown(mean(&|run| run.summary.get("bits_per_weight")?.as_f64()), &|x| format_number(x, 3)),
        shown(mean(&|run| run.rounds.utilization()), &|x| format!("{:.1}%", 100.0 * x)),
        shown(mean(&|run| Some(run.rounds.rejected)), &|x| format_number(x, 4)),
        shown(mean(&|run| Some(run.rounds.skipped as f64)), &|x| format_number(x, 4)),
    ]
}

/// Heatmaps of attacks by rule, one per combination of the other varying settings.
fn maps(groups: &[RunGroup<'_>], keys: &[String], page: &mut Page) {
    let attacked = groups.iter().any(|c| difference::value(c.settings, ATTACK) != HONEST);
    if groups.len() < 2 || !attacked || groups.iter().all(|c| c.settings.is_empty()) {
        return;
    }
    // Without an honest run a map would be of question marks only.
    if groups.iter().all(|group| group.baseline(groups, keys).is_none()) {
        return;
    }
    let of = |keep: &dyn Fn(&str) -> bool| -> Vec<String> {
        keys.iter().filter(|key| keep(key)).cloned().collect()
    };
    let (rules, others) = (of(&is_rule), of(&|key| !is_rule(key) && !is_attack(key)));
    let mut maps: BTreeMap<String, Heatmap> = BTreeMap::new();
    for group in groups {
        let title = difference::label(group.settings, &others);
        let map = maps.entry(title.clone()).or_default();
        map.title = if title.is_empty() { "Attacks by rule".to_owned() } else { title };
        let (row, column) = (map.row(attack(group, keys)), map.column(rule(group, &rules)));
        let baseline = group.baseline(groups, keys).and_then(RunGroup::final_loss);
        let excess = match (group.final_loss(), baseline) {
            _ if group.never_stepped() => heatmap::NO_STEP,
            (Some(loss), _) if loss.mean.is_infinite() => f64::INFINITY,
            (Some(loss), Some(base)) => loss.mean / base.mean - 1.0,
            _ => f64::NAN,
        };
        map.cells.push((row, column, excess));
    }
    page.subheading("Final loss by attack and rule");
    page.text(
        "Mean over seeds, relative to the all-honest baseline with otherwise identical settings: \
         under the mean if that was run, otherwise under the same rule. ?: no baseline. no step: \
         the rule produced no aggregate in any round.",
    );
    page.raw(&heatmap::legend());
    maps.values().take(MAX_MAPS).for_each(|map| page.raw(&map.figure()));
    if maps.len() > MAX_MAPS {
        page.text(&format!("{} more heatmaps are not shown.", maps.len() - MAX_MAPS));
    }
}

/// `alie tuned, 2 of 8`.
fn attack(group: &RunGroup<'_>, keys: &[String]) -> String {
    let value = |key| difference::value(group.settings, key);
    let mut words = value(ATTACK).to_owned();
    if keys.iter().any(|key| [ATTACKERS, CLUSTERS].contains(&key.as_str())) {
        words.push_str(&format!(", {} of {}", value(ATTACKERS), value(CLUSTERS)));
    }
    if keys.iter().any(|key| key == "protocol.byzantine_fraction") {
        words.push_str(&format!(", f = {}", value("protocol.byzantine_fraction")));
    }
    words
}

/// `geometric_median nearest`, from what varies of the rule.
fn rule(group: &RunGroup<'_>, keys: &[String]) -> String {
    let words = |key: &String| match difference::short(key) {
        "rule" | "mix" | "clip" => difference::value(group.settings, key).to_owned(),
        name => format!("{name}={}", difference::value(group.settings, key)),
    };
    let order = |key: &&String| {
        ["rule", "mix", "clip"].iter().position(|k| *k == difference::short(key)).unwrap_or(3)
    };
    let mut keys: Vec<&String> = keys.iter().collect();
    keys.sort_by_key(order);
    let all: Vec<String> = keys.into_iter().map(words).collect();
    if all.is_empty() {
        difference::value(group.settings, "aggregate.rule").to_owned()
    } else {
        all.join(" ")
    }
}

/// Loss over tokens, time and bytes; many groups are divided by their attack.
fn curves(groups: &[RunGroup<'_>], keys: &[String], page: &mut Page) {
    // A single final held-out loss is not a curve.
    let has_curve = |run: &SimulationRun| {
        let count = |loss: fn(&Exchange) -> Option<f64>| {
            run.rounds.exchanges.iter().filter_map(loss).count()
        };
        count(|e| e.eval_loss) >= count(|e| e.train_loss).clamp(1, 2)
    };
    let is_held_out = groups.iter().flat_map(|group| &group.runs).any(|run| has_curve(run));
    page.subheading(if is_held_out { "Held-out loss" } else { "Training loss" });
    let y = if is_held_out {
        (|e: &Exchange| e.eval_loss) as fn(&Exchange) -> Option<f64>
    } else {
        |e: &Exchange| e.train_loss
    };
    let by: Option<&String> = if groups.len() <= MAX_LINES {
        None
    } else {
        keys.iter().find(|key| *key == ATTACK).or(keys.first())
    };
    let mut parts: Vec<(String, Vec<&RunGroup<'_>>)> = Vec::new();
    for group in groups {
        let name = by.map_or(String::new(), |key| {
            difference::label(group.settings, std::slice::from_ref(key))
        });
        match parts.iter_mut().find(|part| part.0 == name) {
            Some(part) => part.1.push(group),
            None => parts.push((name, vec![group])),
        }
    }
    let max_points = (30_000 / (3 * groups.len()).max(1)).clamp(40, 400);
    for (i, (name, groups)) in parts.iter().enumerate() {
        if parts.len() > 1 {
            let open = if i == 0 { " open" } else { "" };
            page.raw(&format!(
                "<details{open}><summary>{}</summary>\n",
                crate::plot::escape_html(name)
            ));
        }
        // Within a part fewer settings differ.
        let settings: Vec<&FlatSettings> = groups.iter().map(|group| group.settings).collect();
        let mut keys = keys.to_vec();
        keys.retain(|key| difference::varying(&settings).contains(key));
        let figures = ["tokens", "time", "bytes"].map(|x| curve(x, groups, &keys, y, max_points));
        page.figures(&figures);
        if groups.len() > MAX_DRAWN {
            page.text(&format!("{} more lines are not drawn.", groups.len() - MAX_DRAWN));
        }
        if parts.len() > 1 {
            page.raw("</details>\n");
        }
    }
}

fn curve(
    over: &str,
    groups: &[&RunGroup<'_>],
    keys: &[String],
    y: fn(&Exchange) -> Option<f64>,
    max_points: usize,
) -> String {
    let (title, label, x): (_, _, fn(&Exchange) -> f64) = match over {
        "tokens" => ("Loss over tokens", "tokens, total of all clusters", |e| e.tokens),
        "time" => ("Loss over virtual time", "virtual seconds", |e| e.seconds),
        _ => ("Loss over bytes", "sent, total of all clusters", |e| e.bytes),
    };
    let points = |run: &SimulationRun| -> Vec<[f64; 2]> {
        let all = run.rounds.exchanges.iter();
        let mut points: Vec<_> = all.filter_map(|e| Some([x(e), y(e)?])).collect();
        // A diverged run shows where it diverged.
        if run.final_loss() == Some(f64::INFINITY) {
            points.extend(run.rounds.exchanges.last().map(|e| [x(e), f64::NAN]));
        }
        points
    };
    let named = |group: &&RunGroup<'_>| {
        let name = difference::label(group.settings, keys);
        let name = if name.is_empty() { group.runs[0].name.clone() } else { name };
        group.series(name, points)
    };
    let floor = groups.iter().find_map(|c| c.runs[0].summary.get("entropy_floor")?.as_f64());
    Chart {
        title: title.to_owned(),
        x: Axis::new(label, Scale::Linear).with_unit(if over == "bytes" { "B" } else { "" }),
        y: Axis::new("loss (nats)", Scale::LogIfPositive),
        series: groups.iter().take(MAX_DRAWN).map(named).collect(),
        horizontal_lines: floor
            .map(|floor| ("entropy of the language".to_owned(), floor))
            .into_iter()
            .collect(),
        max_points,
        ..Chart::default()
    }
    .figure()
}

/// Utilization against bandwidth, where bandwidths vary.
fn utilization(groups: &[RunGroup<'_>], keys: &[String], page: &mut Page) {
    let bandwidth = keys.iter().find(|key| key.ends_with("up_mbit"));
    let bandwidth = bandwidth.or_else(|| keys.iter().find(|key| key.ends_with("_mbit")));
    let Some(bandwidth) = bandwidth else { return };
    let others: Vec<String> = keys.iter().filter(|key| !key.ends_with("_mbit")).cloned().collect();
    let mut lines: Vec<Series> = Vec::new();
    for group in groups {
        let Ok(x) = difference::value(group.settings, bandwidth).parse::<f64>() else { continue };
        let used =
            MeanMinMax::from_values(group.runs.iter().filter_map(|run| run.rounds.utilization()));
        let Some(used) = used else { continue };
        let label = difference::label(group.settings, &others);
        let name = if label.is_empty() { "utilization".to_owned() } else { label };
        let place = lines.iter().position(|line| line.name == name).unwrap_or(lines.len());
        if place == lines.len() {
            lines.push(Series { name, ..Series::default() });
        }
        lines[place].points.push([x, 100.0 * used.mean]);
        lines[place].band.push([x, 100.0 * used.least, 100.0 * used.greatest]);
    }
    for line in &mut lines {
        line.points.sort_by(|a, b| a[0].total_cmp(&b[0]));
        line.band.sort_by(|a, b| a[0].total_cmp(&b[0]));
    }
    lines.truncate(MAX_DRAWN);
    page.subheading("Utilization");
    let chart = Chart {
        title: "Compute utilization over bandwidth".to_owned(),
        x: Axis::new(&format!("{} (Mbit/s)", bandwidth.trim_end_matches("_mbit")), Scale::Log),
        y: Axis::new("utilization (%)", Scale::Linear),
        series: lines,
        ..Chart::default()
    };
    page.figures(&[chart.figure()]);
}

fn scenarios(runs: &[SimulationRun], page: &mut Page) {
    page.subheading("Scenarios");
    let row = |run: &SimulationRun| {
        let hash = run.hash().unwrap_or_else(|| difference::NONE.to_owned());
        let loss = match run.final_loss() {
            Some(loss) if loss.is_finite() => format_number(loss, 6),
            Some(_) => "diverged".to_owned(),
            None => difference::NONE.to_owned(),
        };
        vec![
            page::Cell::words(&run.name),
            page::Cell::words(run.seed()),
            page::Cell::number(loss),
            page::Cell::words(hash),
        ]
    };
    page.raw("<details><summary>All runs, with the hash of each scenario</summary>\n");
    let rows: Vec<_> = runs.iter().map(row).collect();
    page.table(&["run", "seed", "final loss", "scenario"], &rows);
    page.raw("</details>\n");
    for run in runs.iter().filter(|run| run.text.is_some()).take(MAX_TEXTS) {
        let hash = run.hash().unwrap_or_default();
        page.file(
            &format!("{}: scenario.toml, {hash}", run.name),
            run.text.as_deref().unwrap_or(""),
        );
    }
}

/// Rows of a summary that is not folded away, at most.
const MAX_OPEN: usize = 24;
/// The number of loss columns, which precede the settings.
const NUM_LOSSES: usize = 3;
/// Columns of settings at most.
const MAX_COLUMNS: usize = 10;
/// Maps at most.
const MAX_MAPS: usize = 24;
/// The maximum lines per chart; more are split over several charts.
const MAX_LINES: usize = 12;
/// Lines of a chart at most.
const MAX_DRAWN: usize = 32;
/// Scenario files shown at most.
const MAX_TEXTS: usize = 12;
