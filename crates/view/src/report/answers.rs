//! The three answers for one run, and for a comparison of runs. They only word its judgment.

use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_page::{Answer, Fact, Severity, format_count, format_loss};
use neuroshard_run::job::command_line;

use super::advice::Advice;
use super::diagnosis::Finding;
use super::judgment::{Judgment, Verdict};
use super::results::{ResultsTable, list};
use super::training::TrainingRun;

/// Answers "Is it learning?".
pub(super) fn learning(run: &TrainingRun, judgment: &Judgment) -> Answer {
    let verdict = match judgment.verdict {
        Verdict::Learning => {
            let loss = run.steps.evals.last().map_or(f64::NAN, |eval| eval.loss);
            &format!("Yes: held-out loss {}", format_loss(loss))
        }
        Verdict::Overfitting => "No longer: it is overfitting",
        Verdict::Diverged => "No: it has diverged",
        Verdict::Stalled => "No: it has stalled",
        Verdict::Failed => "No: it has failed",
        Verdict::Stopped => "Not now: it has stopped",
        Verdict::TooEarly => "Too early to tell",
        Verdict::Unmeasured => "It is unmeasured",
    };
    answer(LEARNING, verdict, &judgment.evidence, severity(judgment.verdict))
}

fn severity(verdict: Verdict) -> Severity {
    match verdict {
        Verdict::Learning => Severity::Good,
        Verdict::Stopped | Verdict::TooEarly | Verdict::Unmeasured => Severity::Waiting,
        Verdict::Overfitting | Verdict::Stalled => Severity::Warning,
        Verdict::Diverged | Verdict::Failed => Severity::Critical,
    }
}

/// Answers "Can I trust it?". A run leaves no record of audits, so this never claims one.
pub(super) fn trust(run: &TrainingRun) -> Answer {
    let mut detail = match run.number("parallel.compare_every") {
        Some(0) => "Spot checks of the hardware are off.".to_owned(),
        Some(1) => "Training computes every step twice to catch faulty hardware.".to_owned(),
        Some(every) if run.step() < every / 2 => {
            "No spot check of the hardware was due yet.".into()
        }
        Some(every) => format!("Training repeats one step in {every} to catch faulty hardware."),
        None => "Its settings do not say how the hardware was checked.".to_owned(),
    };
    let has_receipts = has_receipts(run);
    let mut verdict = if has_receipts { "You can audit it" } else { "It cannot be audited" };
    let mut severity = Severity::Waiting;
    if let Some(fault) = run.condition.faults.last() {
        verdict = "A hardware fault was caught";
        detail = format!("Training was rolled back because of a {fault}.");
        severity = Severity::Warning;
    }
    detail += if has_receipts {
        " Only an audit, which replays steps against their receipts, proves the result."
    } else {
        " It has no receipts, so others must take its result on trust."
    };
    let command = has_receipts.then(|| command_for("audit", run));
    Answer { command, ..answer(TRUST, verdict, &detail, severity) }
}

fn has_receipts(run: &TrainingRun) -> bool {
    files::exists(&RunDir::new(&run.dir).receipts())
}

/// Answers "Must I do anything?". The page lists all `findings` further down.
pub(super) fn action(run: &TrainingRun, advice: &Advice, findings: &[Finding]) -> Answer {
    let command = advice.command().map(|(_, command)| command.clone());
    if !advice.headline.is_empty() {
        return Answer {
            command,
            ..answer(ACTION, advice.headline, &advice.text, Severity::Warning)
        };
    }
    let command = command.filter(|_| run.is_finished());
    match findings.first() {
        Some(finding) => {
            let detail = format!("{} {}", finding.text, advice.text);
            Answer { command, ..answer(ACTION, finding.headline, detail.trim(), Severity::Warning) }
        }
        None if run.is_finished() => {
            let invitation = if command.is_some() { "Try the model:" } else { "" };
            let detail = format!("{} {invitation}", advice.text);
            Answer {
                command,
                ..answer(ACTION, "No: it has finished", detail.trim(), Severity::Good)
            }
        }
        None if run.condition.is_running() => {
            answer(ACTION, "No", "It is training, and its curves show no problem.", Severity::Good)
        }
        None => {
            let detail = "Its files do not say whether it is still training.";
            let command = Some(command_for("status", run));
            Answer { command, ..answer(ACTION, "Check its state", detail, Severity::Waiting) }
        }
    }
}

/// The verdict on a run that needs attention, with its evidence and its advice.
pub(super) fn trouble(run: &TrainingRun) -> Option<Fact> {
    let Judgment { verdict, evidence } = run.judgment();
    if !verdict.is_bad() && verdict != Verdict::Stopped {
        return None;
    }
    let advice = Advice::new(run, verdict);
    let detail = format!("{evidence} {}", advice.text);
    let fact = Fact::new(&run.name, verdict).detail(detail.trim_end());
    let command = advice.command().map(|(_, command)| command.clone());
    Some(Fact { command, ..fact.with_severity(severity(verdict).max(Severity::Warning)) })
}

/// The answers for several `runs`, which have these `results` and `warnings`.
pub(super) fn of_comparison(
    runs: &[&TrainingRun],
    results: &ResultsTable,
    warnings: &[Fact],
) -> Vec<Answer> {
    let verdicts = runs.iter().map(|run| run.judgment().verdict);
    let learning = verdicts.filter(|verdict| *verdict == Verdict::Learning).count();
    let best = results.conclusions().next();
    let learning = answer(
        LEARNING,
        &format!("{} learning", share(learning, runs.len())),
        best.as_deref().unwrap_or("No two finished runs have a score on the same text."),
        if learning == runs.len() { Severity::Good } else { Severity::Waiting },
    );
    // The warnings of a run are next to each other, and the worst is first.
    let troubled = Vec::from_iter(warnings.chunk_by(|a, b| a.name == b.name).map(|all| &all[0]));
    let action = if troubled.is_empty() {
        answer(ACTION, "No warnings", "No run shows a problem.", Severity::Good)
    } else {
        let names = Vec::from_iter(troubled.iter().map(|fact| fact.name.as_str()));
        let detail =
            format!("The warnings below say what to do about these: {}.", list(&names, MAX_NAMES));
        let verdict = format!("Look at {}", share(names.len(), runs.len()));
        answer(ACTION, &verdict, &detail, Severity::Warning)
    };
    vec![learning, trust_of_comparison(runs), action]
}

fn trust_of_comparison(runs: &[&TrainingRun]) -> Answer {
    let auditable: Vec<_> = runs.iter().filter(|run| has_receipts(run)).collect();
    let mut detail =
        "The curves are what each run has logged. Only an audit proves them.".to_owned();
    if runs.iter().any(|run| run.is_member) {
        detail += " A member's own page shows the audits of its federation.";
    }
    let verdict = format!("{} with receipts", share(auditable.len(), runs.len()));
    let command = auditable.first().map(|run| command_for("audit", run));
    Answer { command, ..answer(TRUST, &verdict, &detail, Severity::Waiting) }
}

fn answer(question: &str, verdict: &str, detail: &str, severity: Severity) -> Answer {
    let [question, verdict, detail] = [question, verdict, detail].map(str::to_owned);
    Answer { question, verdict, detail, severity, command: None }
}

pub(super) fn command_for(command: &str, run: &TrainingRun) -> String {
    command_line([command, &run.dir.to_string_lossy()])
}

/// Such as "2 of 3 runs".
fn share(count: usize, total: usize) -> String {
    let noun = if total == 1 { "run" } else { "runs" };
    format!("{} of {} {noun}", format_count(count as u64), format_count(total as u64))
}

const LEARNING: &str = "Is it learning?";
const TRUST: &str = "Can I trust it?";
const ACTION: &str = "Must I do anything?";
const MAX_NAMES: usize = 5;
