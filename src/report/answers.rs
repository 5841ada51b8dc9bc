//! The three answers for one run, and for a comparison of runs.

use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_page::{Answer, Series, Severity, format_count, format_loss};

use super::diagnosis::{Finding, OVERFITTING, WORSE_THAN_PARENT};
use super::training::TrainingRun;
use crate::job::{RunState, RunStatus, command_line, resume_command};

/// What is known about a run apart from its metrics and its settings.
#[derive(Debug, Default)]
pub(super) struct RunCondition {
    /// `None` if the directory is too incomplete to tell.
    pub state: Option<RunState>,
    pub parameters: Option<u64>,
    /// Whether it is known to have no checkpoint.
    pub lacks_checkpoint: bool,
    /// The error that ended training.
    pub failure: Option<String>,
    /// The hardware faults that this process has recovered from. No file records them.
    pub faults: Vec<String>,
}

impl RunCondition {
    pub fn read(run: &TrainingRun) -> Self {
        let Ok(status) = RunStatus::read(&run.dir) else { return Self::default() };
        let parameters = Some(status.dims.parameters());
        let lacks_checkpoint = status.checkpoints.is_empty();
        Self { state: Some(status.state), parameters, lacks_checkpoint, ..Self::default() }
    }
}

/// Answers "Is it learning?". Also returns both losses, starting with the one that it judged.
pub(super) fn learning(run: &TrainingRun, findings: &[Finding]) -> (Answer, [Series; 2]) {
    let [mut training, held_out] = run.losses();
    if run.is_member {
        // A node does not know the loss of every round.
        training.points = training.points.iter().copied().filter(|it| it.y.is_finite()).collect();
    }
    let by_training = Answer::learning(&training);
    if !run.shows_losses() {
        let verdict = "Its losses are private".into();
        let detail = "They have no noise, so only the terminal shows them.".into();
        return (Answer { verdict, detail, ..by_training }, [training, held_out]);
    }
    let mut answer = Answer::learning(&held_out);
    if let Some(eval) = run.steps.evals.last().filter(|eval| eval.step < run.step()) {
        answer.detail += &format!(" It was last measured after step {}.", format_count(eval.step));
    }
    for (headline, verdict) in [
        (WORSE_THAN_PARENT, "No: it has become worse"),
        (OVERFITTING, "No longer: it is overfitting"),
    ] {
        if let Some(finding) = findings.iter().find(|finding| finding.headline == headline) {
            answer.verdict = verdict.into();
            answer.detail = finding.text.clone();
            answer.severity = Severity::Warning;
        }
    }
    // Evaluations are rare, so the steps may show a trend or a divergence first.
    let is_undecided = answer.severity == Severity::Waiting && held_out.points.len() < FEW_LOSSES;
    if is_undecided || by_training.severity == Severity::Critical {
        return (by_training, [training, held_out]);
    }
    (answer, [held_out, training])
}

/// Answers "Can I trust it?". A run leaves no record of audits, so this never claims one.
pub(super) fn trust(run: &TrainingRun, condition: &RunCondition) -> Answer {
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
    if let Some(fault) = condition.faults.last() {
        verdict = "A hardware fault was caught";
        detail = format!("Training was rolled back because of a {fault}.");
        severity = Severity::Warning;
    }
    detail += if has_receipts {
        " Only an audit, which replays steps against their receipts, proves the result."
    } else {
        " It has no receipts, so others must take its result on trust."
    };
    let command = has_receipts.then(|| command_line(["audit", &run.dir.to_string_lossy()]));
    Answer { question: TRUST.into(), verdict: verdict.into(), detail, severity, command }
}

fn has_receipts(run: &TrainingRun) -> bool {
    files::exists(&RunDir::new(&run.dir).receipts())
}

/// Answers "Must I do anything?". The page lists all `findings` further down.
pub(super) fn action(run: &TrainingRun, condition: &RunCondition, findings: &[Finding]) -> Answer {
    let dir = &*run.dir.to_string_lossy();
    let chat = Some(command_line(["chat", dir]));
    if let Some(failure) = &condition.failure {
        let status = Some(command_line(["status", dir]));
        return act("Yes: training failed", failure, Severity::Critical, status);
    }
    if let Some(finding) = findings.iter().find(|finding| finding.is_setback()) {
        let command = chat.filter(|_| condition.state == Some(RunState::Finished));
        return act(finding.headline, &finding.text, Severity::Warning, command);
    }
    if is_getting_worse(run, findings) {
        return act("Yes: check its settings", WORSE, Severity::Warning, None);
    }
    match (&condition.state, findings.first()) {
        (Some(RunState::Stopped), _) if condition.lacks_checkpoint => {
            let detail = "It stopped before its first checkpoint, so it cannot be resumed.";
            act("Start it again", detail, Severity::Warning, None)
        }
        (Some(RunState::Stopped), _) => {
            let stop_after = run.number("train.stop_after");
            let is_paused = stop_after.is_some_and(|it| (1..=run.step()).contains(&it));
            let Some(resume) = resume_command(&run.dir, is_paused) else {
                let detail = "Its pool waits for machines, or the pool's leader has stopped.";
                let status = Some(command_line(["status", dir]));
                return act("Check its pool", detail, Severity::Warning, status);
            };
            let detail = "It stopped before its last step, and nothing is training it.";
            act("Resume it", detail, Severity::Warning, Some(resume))
        }
        (state, Some(finding)) => {
            let command = chat.filter(|_| *state == Some(RunState::Finished));
            act(finding.headline, &finding.text, Severity::Warning, command)
        }
        (Some(RunState::Finished), None) => {
            act("No: it has finished", "Try the model:", Severity::Good, chat)
        }
        (Some(RunState::Running(_)), None) => {
            act("No", "It is training, and its curves show no problem.", Severity::Good, None)
        }
        (None, None) => {
            let detail = "Its files do not say whether it is still training.";
            act("Check its state", detail, Severity::Waiting, Some(command_line(["status", dir])))
        }
    }
}

/// Why more of the same training would do harm, as [`action`] says it.
pub(super) fn setback(run: &TrainingRun) -> Option<String> {
    let findings = run.diagnosis();
    match findings.iter().find(|finding| finding.is_setback()) {
        Some(finding) => Some(finding.text.clone()),
        None => is_getting_worse(run, &findings).then(|| WORSE.to_owned()),
    }
}

/// Whether its loss is not finite, or is higher than at its start.
fn is_getting_worse(run: &TrainingRun, findings: &[Finding]) -> bool {
    let (answer, [judged, _]) = learning(run, findings);
    let ends = judged.points.first().zip(judged.points.last());
    let has_risen = ends.is_some_and(|(first, last)| last.y > first.y);
    answer.severity == Severity::Critical || (answer.severity == Severity::Warning && has_risen)
}

fn act(verdict: &str, detail: &str, severity: Severity, command: Option<String>) -> Answer {
    let question = "Must I do anything?".into();
    Answer { question, verdict: verdict.into(), detail: detail.into(), severity, command }
}

/// The answers for several runs, whose curves of this `kind` are `losses`, the lowest first.
pub(super) fn of_comparison(runs: &[TrainingRun], losses: &[Series], kind: &str) -> Vec<Answer> {
    let findings: Vec<_> = runs.iter().map(TrainingRun::diagnosis).collect();
    let judged = runs.iter().zip(&findings).map(|(run, findings)| learning(run, findings).0);
    let improving = judged.filter(|answer| answer.severity == Severity::Good).count();
    let best = losses.iter().find_map(|series| Some((&series.name, series.points.last()?.y)));
    let lowest = best.filter(|(_, loss)| loss.is_finite()).map(|(name, loss)| {
        format!(
            "The lowest {kind} is {}, of {name}. Losses are only comparable on the same data.",
            format_loss(loss)
        )
    });
    let learning = Answer {
        question: "Is it learning?".into(),
        verdict: format!("{} improving", share(improving, runs.len())),
        detail: lowest.unwrap_or_else(|| "No run has a finite loss.".into()),
        severity: if improving == runs.len() { Severity::Good } else { Severity::Waiting },
        command: None,
    };
    let troubled = runs.iter().zip(&findings);
    let troubled = troubled.filter(|(run, it)| !it.is_empty() || is_getting_worse(run, it)).count();
    let action = if troubled == 0 {
        let detail = "A single run's page also says whether it has finished.";
        act("No warnings", detail, Severity::Good, None)
    } else {
        let detail = format!("The curves of {} show a problem.", share(troubled, runs.len()));
        act("Read the warnings", &detail, Severity::Warning, None)
    };
    vec![learning, trust_of_comparison(runs), action]
}

fn trust_of_comparison(runs: &[TrainingRun]) -> Answer {
    let auditable: Vec<_> = runs.iter().filter(|run| has_receipts(run)).collect();
    let mut detail =
        "The curves are what each run has logged. Only an audit proves them.".to_owned();
    if runs.iter().any(|run| run.is_member) {
        detail += " A member's own page shows the audits of its federation.";
    }
    Answer {
        question: TRUST.into(),
        verdict: format!("{} with receipts", share(auditable.len(), runs.len())),
        detail,
        severity: Severity::Waiting,
        command: auditable.first().map(|run| command_line(["audit", &run.dir.to_string_lossy()])),
    }
}

/// Such as "2 of 3 runs".
fn share(count: usize, total: usize) -> String {
    let noun = if total == 1 { "run" } else { "runs" };
    format!("{} of {} {noun}", format_count(count as u64), format_count(total as u64))
}

const WORSE: &str = "Its loss has grown instead of falling. Train again with a lower --lr.";
const TRUST: &str = "Can I trust it?";
/// With fewer evaluations than this, a held-out loss that has not moved says little.
const FEW_LOSSES: usize = 10;
