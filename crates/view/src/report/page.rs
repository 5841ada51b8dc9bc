//! Describes one run, or a comparison of runs, as a [`Page`].

use std::time::SystemTime;

use neuroshard_base::units::{format_duration, format_si};
use neuroshard_page::{
    Chart, Fact, Page, PageBlock, PageProgress, PageSection, SampleLog, Severity, format_count,
};
use neuroshard_run::job::RunState;

use super::advice::Advice;
use super::charts::RunCharts;
use super::diagnosis::{Finding, diagnose};
use super::results::ResultsTable;
use super::training::TrainingRun;
use super::{answers, cost_table, settings};

/// The page of a single run.
pub(super) fn of_run(run: &TrainingRun, title: &str) -> Page {
    let runs = &[run];
    let judgment = run.judgment();
    let findings = diagnose(run, judgment.verdict);
    let action = answers::action(run, &Advice::new(run, judgment.verdict), &findings);
    let unmentioned = findings.iter().filter(|finding| !action.detail.contains(&finding.text));
    let warnings = warnings(run, unmentioned);
    let samples = SampleLog::read(&run.dir);
    let missing_samples =
        PageSection::for_missing_samples(&samples, answers::command_for("chat", run));
    let results = section("Results", ResultsTable::from_runs([run]).blocks());
    Page {
        title: title.to_owned(),
        summary: summary(run),
        time: now(),
        answers: vec![answers::learning(run, &judgment), answers::trust(run), action],
        progress: progress(run),
        loss: RunCharts::new(runs).both_losses(),
        samples,
        sections: vec![missing_samples, warning_section(warnings)],
        details: [results].into_iter().chain(details(runs)).collect(),
        ..Page::default()
    }
}

/// The page that compares runs. A member's directory counts as a run whose steps are rounds.
pub(super) fn of_comparison(runs: &[TrainingRun], title: &str) -> Page {
    let results = ResultsTable::from_runs(runs);
    let of_run = |run: &TrainingRun| {
        let findings = diagnose(run, run.judgment().verdict);
        answers::trouble(run).into_iter().chain(warnings(run, findings.iter()))
    };
    let warnings = Vec::from_iter(runs.iter().flat_map(of_run));
    // A chart emphasizes its first line, and has no room for the last of very many.
    let mut ranked = Vec::from_iter(runs);
    let loss =
        |run: &TrainingRun| run.steps.evals.last().map_or(f64::MAX, |it| it.loss.min(f64::MAX));
    ranked.sort_by(|a, b| loss(a).total_cmp(&loss(b)));
    let best = results.best_model();
    ranked.sort_by_key(|run| (Some(run.name.as_str()) != best, !run.is_finished()));
    let factors = &results.factors()[..results.factors().len().min(MAX_LABEL_SETTINGS)];
    let name = |run: &TrainingRun| match factors {
        [] => run.name.clone(),
        _ => format!("{}: {}", run.name, settings::label(&run.settings, factors)),
    };
    let mut blocks = results.blocks();
    blocks.extend(chart_block(results.sweep_charts()));
    Page {
        title: title.to_owned(),
        summary: match runs {
            [run] => format!("The training curves of {}.", run.name),
            _ => format!("A comparison of {} runs.", format_count(runs.len() as u64)),
        },
        time: now(),
        answers: answers::of_comparison(&ranked, &results, &warnings),
        loss: RunCharts::new(&ranked).compared_losses(name),
        sections: vec![section("Results", blocks), warning_section(warnings)],
        details: details(&ranked).into(),
        ..Page::default()
    }
}

fn summary(run: &TrainingRun) -> String {
    let model = match run.condition.parameters {
        Some(count) => format!("A language model with {} parameters", format_si(count as f64, "")),
        None => "A language model".to_owned(),
    };
    if run.steps.steps.is_empty() {
        return format!("{model} has taken no step in this run.");
    }
    let seen = run.tokens().map(|it| format!("has seen {} tokens", format_si(it as f64, "")));
    let state = match run.condition.state {
        Some(RunState::Running(_)) => "is training",
        Some(RunState::Finished) => "has finished training",
        Some(RunState::Stopped) if run.condition.failure.is_some() => "has failed",
        Some(RunState::Stopped) => "has stopped before its last step",
        None => "has begun training",
    };
    format!("{model} {state}{}.", seen.map(|seen| format!(", and {seen}")).unwrap_or_default())
}

fn progress(run: &TrainingRun) -> Option<PageProgress> {
    let steps = run.number("train.steps").filter(|steps| *steps > 0)?;
    let (last, seconds) = run.steps.steps.last()?;
    let mut text = format!("Step {} of {}", format_count(last.step), format_count(steps));
    if run.condition.is_running() {
        let recent = run.steps.steps.len().saturating_sub(RECENT_STEPS);
        let (earlier, earlier_seconds) = &run.steps.steps[recent];
        let per_step = (seconds - earlier_seconds) / last.step.saturating_sub(earlier.step) as f64;
        let pause = run.number("train.stop_after").filter(|it| (1..steps).contains(it));
        let left = per_step * pause.unwrap_or(steps).saturating_sub(last.step) as f64;
        if left.is_finite() && left >= 1.0 {
            text += &format!(", about {} left", format_duration(left.round()));
            text.extend(
                pause.map(|step| format!(" until it stops after step {}", format_count(step))),
            );
        }
    } else if *seconds > 0.0 {
        text += &format!(", in {}", format_duration(*seconds));
    }
    let own = |step: u64| step.saturating_sub(run.first_step()) as f64;
    Some(PageProgress { fraction: own(last.step) / own(steps), text })
}

/// The `findings`, and the problems with the run's files.
fn warnings<'a>(run: &TrainingRun, findings: impl Iterator<Item = &'a Finding>) -> Vec<Fact> {
    let advice = findings.map(|it| Fact::new(&run.name, it.headline).detail(&it.text));
    let files = run.file_problems().map(|why| Fact::new(&run.name, why));
    advice.chain(files).map(|fact| fact.with_severity(Severity::Warning)).collect()
}

fn warning_section(warnings: Vec<Fact>) -> PageSection {
    section(
        "Warnings",
        Vec::from_iter((!warnings.is_empty()).then_some(PageBlock::Facts(warnings))),
    )
}

fn details(runs: &[&TrainingRun]) -> [PageSection; 2] {
    let charts = chart_block(RunCharts::new(runs).all());
    let costs = [cost_table::block(runs)].into_iter().chain(charts).collect();
    let mut blocks = Vec::new();
    for run in runs.iter().take(MAX_SETTINGS_FILES) {
        if let Some(file) = &run.settings_file {
            let lines = run.settings.iter().map(|(key, value)| format!("{key} = {value}\n"));
            blocks.push(PageBlock::Text(format!("{}: {file}", run.name)));
            blocks.push(PageBlock::Code(lines.collect()));
        }
    }
    [section("Learning rate, speed and other charts", costs), section("Settings", blocks)]
}

fn chart_block(charts: Vec<Chart>) -> Option<PageBlock> {
    (!charts.is_empty()).then_some(PageBlock::Charts(charts))
}

fn section(title: &str, blocks: Vec<PageBlock>) -> PageSection {
    PageSection { title: title.to_owned(), blocks }
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs())
}

/// The time left is estimated from this many of the latest steps that were kept.
const RECENT_STEPS: usize = 100;
const MAX_SETTINGS_FILES: usize = 20;
/// The settings in the legend of a chart.
const MAX_LABEL_SETTINGS: usize = 3;
