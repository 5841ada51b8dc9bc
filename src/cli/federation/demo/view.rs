//! What `demo` shows before and while its members run.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::event::Event;
use neuroshard_base::files;
use neuroshard_base::units::{format_duration, format_si};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::{MemberAttack, TrainingAttack};
use neuroshard_federation::sample_model;
use neuroshard_node::{FederationEvent, NodeStatus, unix_time};
use neuroshard_page::Sample;
use neuroshard_protocol::ByzantineFraction;
use neuroshard_run::job::{AgreedModel, is_stories};

use crate::cli::federation::narrator::{Listener, Narrator, join_names};
use crate::cli::output::Stdout;
use crate::cli::terminal::{ScreenLine, StatusLine, StatusPart, would_be_live};
use crate::cli::{Failure, events};
use crate::job::StopSignal;

/// The events and the status line of a demo.
pub struct DemoView {
    dir: PathBuf,
    /// The member whose page the demo shows and saves.
    host: PeerId,
    line: StatusLine,
    /// It begins with the status of an earlier run, or else with the first one.
    narrator: Option<Narrator>,
    /// The end of the opening, which waits for the address of the page.
    first_sample: Option<Sample>,
}

impl DemoView {
    /// `earlier` is the last status of the run that this one resumes.
    pub fn new(
        dir: &Path,
        host: PeerId,
        earlier: Option<&NodeStatus>,
        model: &AgreedModel,
        stop: &StopSignal,
    ) -> Result<Self, Failure> {
        let view = Self {
            dir: dir.to_owned(),
            host,
            line: StatusLine::until(stop),
            narrator: earlier.map(narrator_after),
            first_sample: Some(sample(model)?),
        };
        view.say("starting the members");
        Ok(view)
    }

    /// Shows what is new in `status`.
    pub fn follow(&mut self, status: &NodeStatus, out: &mut Stdout) -> Result<(), Failure> {
        if let Some(sample) = self.first_sample.take_if(|_| status.member == self.host) {
            let page = status.page.map(|it| ScreenLine::field("page", format!("http://{it}")));
            let mut lines = Vec::from_iter(page);
            lines.extend([ScreenLine::Blank, ScreenLine::sample(sample), ScreenLine::Blank]);
            out.show(&lines)?;
        }
        let mut status = status.clone();
        copy_proofs(&mut status, &self.dir);
        let narrator = self.narrator.get_or_insert_with(|| narrator_after(&status));
        narrator.follow(&status);
        self.line.set(narrator.status_parts(&status, unix_time()));
        Ok(())
    }

    /// Replaces the status line with what the demo is busy with.
    pub fn say(&self, text: &str) {
        self.line.set(vec![StatusPart::new(0, text)]);
    }
}

/// Adds an event of the demo itself to its story. A closed pipe must not stop the members.
pub fn report(event: &impl Event) {
    if !would_be_live() {
        return events::report(event);
    }
    _ = Stdout::new().show(&ScreenLine::from_notice(&event.notice()));
}

fn narrator_after(past: &NodeStatus) -> Narrator {
    Narrator::new(past, Listener::Audience)
}

/// What the model writes now.
pub fn sample(model: &AgreedModel) -> Result<Sample, Failure> {
    Ok(Sample::after_rounds(model.rounds(), sample_model(model)?))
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
pub fn opening(
    genesis: &Genesis,
    present: &[usize],
    attacks: &[Option<MemberAttack>],
    dir: &Path,
) -> Result<Vec<ScreenLine>, Failure> {
    let has_stories = genesis.data.dir.as_deref().is_some_and(is_stories);
    let name = |index: &usize| genesis.members[*index].name.clone();
    let mut lines = vec![ScreenLine::Heading(format!(
        "{} {} one model of {} parameters on {}, and {}.",
        join_names(present.iter().map(name)),
        if present.len() == 1 { "trains" } else { "train" },
        format_si(genesis.model.dims()?.parameters() as f64, ""),
        if has_stories { "made-up stories" } else { "your text" },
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
    Ok(lines)
}

/// Both consensus and aggregation tolerate less than a third.
fn tolerated_cheaters(members: usize, fraction: ByzantineFraction) -> usize {
    (fraction.times(members as u64) as usize).min((members - 1) / 3)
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
        | TrainingAttack::Conceder => {
            "by changing the weights by 0.01% in the middle of each round"
        }
    };
    words.to_owned()
}

/// What to watch for, if the attack avoids a fraud proof.
fn describe_dispute(attack: MemberAttack, genesis: &Genesis) -> Option<String> {
    match attack {
        MemberAttack::Training(TrainingAttack::Staller) => {
            let move_s = 2.0 * genesis.federation.audit_window_s as f64;
            Some(format!(
                "a staller cheats and ignores its challenge; it can start no span, and times out \
                 after {}",
                format_duration(move_s)
            ))
        }
        MemberAttack::Training(TrainingAttack::Conceder) => Some(
            "a conceder cheats and concedes when challenged; the others reinstate it only once"
                .to_owned(),
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn less_than_a_third_of_the_members_may_cheat() {
        assert_eq!(tolerated_cheaters(4, ByzantineFraction::THIRD), 1);
        assert_eq!(tolerated_cheaters(4, ByzantineFraction::ZERO), 0);
        assert_eq!(tolerated_cheaters(3, ByzantineFraction::THIRD), 0);
    }
}
