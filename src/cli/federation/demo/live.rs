//! What `demo` shows on a terminal while its members run.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::plot::format_si;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::{MemberAttack, TrainingAttack};
use neuroshard_node::node::{FederationEvent, NodeStatus, unix_time};
use neuroshard_page::Sample;

use super::{describe_dispute, tolerated_cheaters};
use crate::cli::Failure;
use crate::cli::federation::narrator::{Listener, Narrator, join_names};
use crate::cli::terminal::{self, ScreenLine, StatusLine, StatusPart, count};
use crate::job::StopSignal;
use crate::job::federation::AgreedModel;

/// The events and the status line of a demo.
pub struct LiveDemo {
    dir: PathBuf,
    line: StatusLine,
    /// It begins with the status of an earlier run, or else with the first one.
    narrator: Option<Narrator>,
    /// The rest of the opening, which follows the page's address.
    opening: Vec<ScreenLine>,
    /// The training loss at the start and at the end.
    pub losses: Option<(f64, f64)>,
}

impl LiveDemo {
    /// `earlier` is the last status of the run that this one resumes.
    pub fn new(
        dir: &Path,
        earlier: Option<&NodeStatus>,
        model: &AgreedModel,
        stop: &StopSignal,
    ) -> Result<Self, Failure> {
        let line = StatusLine::until(stop);
        line.set(vec![StatusPart::new(0, "starting the members")]);
        Ok(Self {
            dir: dir.to_owned(),
            line,
            narrator: earlier.map(narrator_after),
            opening: vec![ScreenLine::Blank, sample(model)?, ScreenLine::Blank],
            losses: None,
        })
    }

    /// Shows what is new in `status`.
    pub fn show(&mut self, status: &NodeStatus) {
        let mut status = status.clone();
        copy_proofs(&mut status, &self.dir);
        let mut lines = Vec::new();
        if !self.opening.is_empty() {
            let address = status.page.map(|address| format!("http://{address}"));
            lines.extend(address.map(|address| ScreenLine::field("page", address)));
            lines.append(&mut self.opening);
        }
        let narrator = self.narrator.get_or_insert_with(|| narrator_after(&status));
        let now = unix_time();
        terminal::show(&lines);
        narrator.follow(&status);
        self.line.set(narrator.status_parts(&status, now));
        self.losses = narrator.losses(&status);
    }

    /// Replaces the status line with what the demo is busy with.
    pub fn say(&self, text: &str) {
        self.line.set(vec![StatusPart::new(0, text)]);
    }
}

fn narrator_after(past: &NodeStatus) -> Narrator {
    Narrator::new(past, Listener::Onlooker)
}

/// What the model writes now.
pub fn sample(model: &AgreedModel) -> Result<ScreenLine, Failure> {
    let label = match model.rounds() {
        0 => "At the start".to_owned(),
        rounds => format!("After {}", count(rounds, "round")),
    };
    Ok(ScreenLine::sample(Sample { label, text: model.sample()? }))
}

/// Gives each fraud proof a copy in the demo's directory, with a name that is short enough to type.
/// A proof that cannot be copied keeps its path.
pub fn copy_proofs(status: &mut NodeStatus, dir: &Path) {
    let told = status.events.iter_mut().filter_map(|record| match &mut record.event {
        FederationEvent::Slashed(it) | FederationEvent::ProofArrived(it) => Some(&mut **it),
        _ => None,
    });
    for conviction in status.convictions.iter_mut().chain(told) {
        let Some(proof) = &mut conviction.proof else { continue };
        let name = conviction.name.replace(|c: char| !c.is_alphanumeric(), "-");
        let copy = dir.join(format!("{name}-round-{}.proof", conviction.round));
        let write = |bytes: Vec<u8>| files::replace(&copy, &bytes).is_ok();
        if files::exists(&copy)
            || files::read(proof.path.as_ref()).ok().flatten().is_some_and(write)
        {
            proof.path = copy.display().to_string();
        }
    }
}

/// Says who trains what, and who will cheat. `present` has the indices of the members that run.
pub fn show_opening(
    genesis: &Genesis,
    present: &[usize],
    attacks: &[Option<MemberAttack>],
    dir: &Path,
) -> Result<(), Failure> {
    let name = |index: &usize| genesis.members[*index].name.clone();
    let mut lines = vec![ScreenLine::Heading(format!(
        "{} {} one model of {} parameters on {}, and {}.",
        join_names(present.iter().map(name)),
        if present.len() == 1 { "trains" } else { "train" },
        format_si(genesis.model.dims()?.parameters() as f64, ""),
        if genesis.data.dir.as_deref().is_some_and(crate::job::is_stories) {
            "made-up stories"
        } else {
            "your text"
        },
        if genesis.audit_percent() == 0 || present.len() == 1 {
            "nobody checks the work"
        } else {
            "check each other's work"
        }
    ))];
    let cheaters = Vec::from_iter(present.iter().filter_map(|it| Some((name(it), attacks[*it]?))));
    for (name, attack) in &cheaters {
        lines.push(ScreenLine::Heading(format!("{name} will cheat, {}.", describe(*attack))));
        lines.extend(describe_dispute(*attack, genesis).map(|it| ScreenLine::field("note", it)));
    }
    let most = tolerated_cheaters(present.len(), genesis.byzantine_fraction());
    if cheaters.len() > most {
        let members = present.len();
        let text = format!("These are too many cheaters: {members} members tolerate {most}");
        lines.push(ScreenLine::warning(text));
    }
    lines.push(ScreenLine::field("directory", dir.display()));
    terminal::show(&lines);
    Ok(())
}

/// How a cheater cheats.
fn describe(attack: MemberAttack) -> String {
    let MemberAttack::Training(attack) = attack else {
        return format!("by sending poisoned updates ({})", attack.name());
    };
    let words = match attack {
        TrainingAttack::FewerSteps => "by computing only half of its steps",
        TrainingAttack::SameBatch => "by repeating one batch",
        TrainingAttack::ForgedLoss => "by claiming half of its real loss",
        TrainingAttack::ForgedMoments => "by resetting its optimizer in every round",
        TrainingAttack::FalseAccusation => "by accusing honest members",
        TrainingAttack::SleepingAuditor => "by approving work without replaying it",
        TrainingAttack::FalseStep
        | TrainingAttack::ForgedTrace
        | TrainingAttack::Staller
        | TrainingAttack::Conceder => "by tampering with the weights between two steps",
    };
    words.to_owned()
}
