//! What to do about a run, given its verdict.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Section;
use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::units::format_number;
use neuroshard_formats::checkpoint::{CheckpointLosses, path_for_step};
use neuroshard_run::job::{command_line, free_name, pool_directory, resume_command};

use super::find::relative_to_here;
use super::judgment::{Losses, Verdict, format_nats};
use super::training::TrainingRun;

/// A command, after a few words on its purpose.
pub type Suggestion = (&'static str, String);

/// What the owner of a run should do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Advice {
    /// In a few words. It is empty if nothing needs to be done.
    pub headline: &'static str,
    /// In a sentence or two, or empty.
    pub text: String,
    /// The command that trains further or again, if one is likely to give a better model.
    pub train: Option<Suggestion>,
    /// The command that tries the best model so far, which may be an earlier one than the last.
    pub chat: Option<Suggestion>,
}

impl Advice {
    pub(super) fn new(run: &TrainingRun, verdict: Verdict) -> Self {
        // The remedies are settings of a run, which a member cannot change.
        if run.is_member {
            return Self::default();
        }
        let losses = Losses::new(run);
        let advice = match (verdict, &losses) {
            (Verdict::Failed, _) => after_failure(run),
            (Verdict::Stopped, _) => resume(run),
            (Verdict::Diverged, _) => lower_rate(run),
            (Verdict::Stalled, _) => after_stall(run),
            (Verdict::Overfitting, Some(losses)) => use_more_text(run, losses),
            _ if run.is_finished() => after_the_end(run, verdict, losses.as_ref()),
            _ => Self::default(),
        };
        match losses.filter(|_| verdict.is_bad()) {
            Some(losses) => advice.with_best_model(run, &losses, verdict),
            None if run.condition.lacks_checkpoint || verdict.is_bad() => advice,
            None => Self { chat: Some(chat("try the model", &run.dir)), ..advice },
        }
    }

    /// The one command that carries it out.
    pub fn command(&self) -> Option<&Suggestion> {
        match self.headline {
            "" => self.chat.as_ref(),
            _ => self.train.as_ref().or(self.chat.as_ref()),
        }
    }

    fn saying(headline: &'static str, text: impl Into<String>) -> Self {
        Self { headline, text: text.into(), ..Self::default() }
    }

    /// Points to the best of the parent, an earlier checkpoint and the last one.
    fn with_best_model(mut self, run: &TrainingRun, losses: &Losses<'_>, verdict: Verdict) -> Self {
        let dir = RunDir::new(&run.dir);
        let best = CheckpointLosses::read(&dir).ok().and_then(|losses| losses.best());
        let path = |step| path_for_step(&dir.checkpoints(), step);
        let last = run.steps.evals.last().map_or(f64::NAN, |eval| eval.loss);
        match best.filter(|(_, loss)| *loss < losses.start) {
            Some((step, loss))
                if step < run.step() && (loss < last || verdict != Verdict::Overfitting) =>
            {
                self.text +=
                    &format!(" Its best checkpoint is of step {step} ({}).", format_nats(loss));
                self.chat = Some(chat("try the best checkpoint", &path(step)));
            }
            None if losses.is_behind_parent() && verdict != Verdict::Failed => {
                // The run's own first checkpoint is a copy of the parent.
                let parent = parent_path(run).or(best.map(|(step, _)| path(step)));
                self.headline = "Keep the earlier model";
                self.chat = parent.map(|parent| chat("try the earlier model", &parent));
            }
            _ if verdict != Verdict::Overfitting => {}
            _ if run.condition.lacks_checkpoint => {}
            _ => self.chat = Some(chat("try the model", &run.dir)),
        }
        self
    }
}

fn chat(purpose: &'static str, model: &Path) -> Suggestion {
    (purpose, command_line(["chat", &model.to_string_lossy()]))
}

/// The model that a run began with, if it is still where it was, or on the Hub.
fn parent_path(run: &TrainingRun) -> Option<PathBuf> {
    let parent = Path::new(run.parent.as_ref()?);
    if parent.is_absolute() && !files::exists(parent) {
        return None;
    }
    Some(if run.dir.is_relative() { relative_to_here(parent) } else { parent.to_owned() })
}

fn after_failure(run: &TrainingRun) -> Advice {
    let failure = run.condition.failure.as_ref();
    if failure.is_some_and(|failure| failure.section() == Some(Section::Nan)) {
        let advice = lower_rate(run);
        return Advice { text: format!("Resuming would fail alike. {}", advice.text), ..advice };
    }
    let remedy = failure.filter(|_| run.shows_losses()).and_then(|failure| {
        let of_system = || failure.errno().and_then(neuroshard_base::limits::remedy);
        failure.remedy().or_else(of_system)
    });
    let remedy = remedy.map(|remedy| format!("The remedy: {}.", remedy.trim_end_matches('.')));
    let text = remedy.unwrap_or_else(|| "Then continue it.".to_owned());
    Advice { train: resume(run).train, ..Advice::saying("Remove the cause of its error", text) }
}

fn resume(run: &TrainingRun) -> Advice {
    if pool_directory(&run.dir).is_some() {
        let text = "Its pool waits for machines, or the pool's leader has stopped.";
        return Advice::saying("Check its pool", text);
    }
    // It may be only a directory of checkpoints.
    if !RunDir::new(&run.dir).has_run() {
        return Advice::default();
    }
    if run.condition.lacks_checkpoint {
        let dir = run.dir.to_string_lossy();
        let command = command_line(["train", "--out", &dir, "--resume-or-start"]);
        let text = "It has no checkpoint, so it must begin at its first step.";
        // Its first weights cannot be drawn again if they were another model's.
        let train = run.parent.is_none().then_some(("start it again", command));
        return Advice { train, ..Advice::saying("Start it again", text) };
    }
    let is_paused = run.number("train.stop_after").is_some_and(|it| (1..=run.step()).contains(&it));
    let purpose = if is_paused { "keep training" } else { "continue" };
    let train = resume_command(&run.dir, is_paused).map(|command| (purpose, command));
    Advice { train, ..Advice::saying("Resume it", "") }
}

fn lower_rate(run: &TrainingRun) -> Advice {
    let usual = run.condition.usual_lr.unwrap_or(f64::INFINITY);
    let rate = run.real("optim.lr").map(|own| (own / RATE_STEP).min(usual));
    retrain(run, "Lower the learning rate", "lower", rate)
}

fn after_stall(run: &TrainingRun) -> Advice {
    let own = run.real("optim.lr").unwrap_or(f64::NAN);
    match run.condition.usual_lr.filter(|usual| RATE_STEP * own < *usual) {
        Some(usual) => retrain(run, "Raise the learning rate", "higher", Some(usual)),
        None if run.parent.is_some() => {
            Advice::saying("Use more text", "To get further, it needs more text or a larger model.")
        }
        None => {
            let text = format!(
                "Train again with more {}. If that does not help, check that its text is what you \
                 meant.",
                named("steps")
            );
            Advice::saying("Train for longer", text)
        }
    }
}

/// The advice to repeat a run with a learning `rate` that is `relation` to its own.
fn retrain(run: &TrainingRun, headline: &'static str, relation: &str, rate: Option<f64>) -> Advice {
    let rate = rate.map(|rate| format_number(rate, 2));
    let example = rate.as_ref().map(|rate| format!(", such as {rate}")).unwrap_or_default();
    let text = format!("Train again with a {relation} {}{example}.", named("optim.lr"));
    // Its settings alone do not describe a continued run or a pool's, and a private text has paid
    // for this one already.
    let is_repeatable = run.parent.is_none()
        && run.condition.usual_lr.is_some()
        && run.shows_losses()
        && run.settings_file.is_some()
        && pool_directory(&run.dir).is_none();
    let train = rate.filter(|_| is_repeatable).map(|rate| {
        let config = RunDir::new(&run.dir).config().to_string_lossy().into_owned();
        let new = free_name(&run.dir);
        let mut words = Vec::from(["train", "--config", &config, "--out", &new, "--lr", &rate]);
        let share = run.real("optim.min_lr").zip(run.real("optim.lr")).map(|(min, lr)| min / lr);
        let min_lr = share.unwrap_or(0.0) * rate.parse().unwrap_or(0.0);
        let setting = format!("optim.min_lr={}", format_number(min_lr, 2));
        if min_lr > 0.0 {
            words.extend(["--set", &setting]);
        }
        // A rate above the default has lowered this factor, and the config file would keep that.
        let is_lowered = |usual: &f64| {
            run.real("optim.lr") > run.condition.usual_lr
                && run.real("optim.embedding_lr_factor").is_some_and(|own| own < *usual)
        };
        let factor = run.condition.usual_embedding_factor.filter(is_lowered);
        let factor = factor.map(|usual| format!("optim.embedding_lr_factor={usual}"));
        if let Some(setting) = &factor {
            words.extend(["--set", setting]);
        }
        ("train again", command_line(words))
    });
    Advice { train, ..Advice::saying(headline, text) }
}

fn use_more_text(run: &TrainingRun, losses: &Losses<'_>) -> Advice {
    let first = run.first_step();
    let own = run.step().saturating_sub(first);
    let lowest = losses.lowest().filter(|(_, eval)| eval.loss < losses.start);
    // The first evaluation may already have been too late.
    let steps = match (lowest, run.epochs()) {
        (Some((index, eval)), _) if index > 0 && eval.step < run.step() => {
            eval.step.saturating_sub(first)
        }
        (_, Some(epochs)) => (own / 2).min((own as f64 * SAFE_EPOCHS / epochs) as u64),
        (_, None) => own / 2,
    };
    let text = match losses.is_behind_parent() {
        true => "To improve on it, add more text.".to_owned(),
        false => {
            format!("Add more text, or train again with {}.", named("steps").with(steps.max(1)))
        }
    };
    Advice::saying("Use more text", text)
}

/// The advice for a finished run that has done no harm.
fn after_the_end(run: &TrainingRun, verdict: Verdict, losses: Option<&Losses<'_>>) -> Advice {
    if run.condition.lacks_checkpoint {
        return Advice::saying("", "It has no checkpoint any more.");
    }
    // A private run has spent its privacy budget.
    if verdict == Verdict::Unmeasured {
        return Advice::default();
    }
    if verdict == Verdict::Learning && losses.is_some_and(|losses| !losses.has_room()) {
        return Advice::saying("", "More steps on the same text are unlikely to improve it.");
    }
    let dir = run.dir.to_string_lossy();
    let new = free_name(&run.dir);
    let steps = run.step().saturating_sub(run.first_step());
    let command =
        command_line(["train", "--from", &dir, "--out", &new, "--steps", &steps.to_string()]);
    Advice { train: (steps > 0).then_some(("keep training", command)), ..Advice::default() }
}

/// A learning rate that is to have another effect must differ by this factor.
const RATE_STEP: f64 = 3.0;
/// Beyond about this many epochs, even a small model learns its text by heart.
const SAFE_EPOCHS: f64 = 8.0;
