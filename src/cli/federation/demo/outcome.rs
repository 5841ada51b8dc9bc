//! The end of `demo`: the members' model, the saved page, and the final report.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files;
use neuroshard_base::metrics::EvalRecord;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_federation::evaluate_model;
use neuroshard_node::{ConvictionStatus, MemberStatus, NodeStatus, RoundWait, Standing, unix_time};
use neuroshard_page::{Sample, SampleLog, format_loss};
use neuroshard_protocol::Amount;
use neuroshard_run::hub;
use neuroshard_run::job::{AgreedModel, node_history};
use neuroshard_train::Evaluation;
use neuroshard_view::dashboard::FederationRecord;
use serde_json::{Value, json};

use super::Args;
use super::arguments::GENESIS_FILE;
use super::cheaters::has_timed_out;
use super::view::{copy_proofs, sample};
use super::volunteers::VolunteerSummary;
use crate::cli::federation::narrator::open_matters;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::terminal::{ScreenLine, count, short_hash};
use crate::cli::{CommandStatus, Failure};
use crate::job::MemberWeights;
use crate::job::federation::NodeDir;

/// What has come of a demo.
pub struct Outcome {
    /// Rounds that all members have completed.
    rounds: u64,
    /// The outer state after them, by member.
    states: Vec<Option<Hash>>,
    /// The last status of the first member that was running. A demo that is stopped at once has
    /// none.
    status: Option<NodeStatus>,
    cheaters: Vec<PeerId>,
    model: AgreedModel,
    sample: Sample,
    evaluation: Option<Evaluation>,
    /// Whether there were clean, trained weights to save.
    has_saved_model: bool,
    /// The file in which the page was saved.
    page: Option<PathBuf>,
    pub volunteers: Option<VolunteerSummary>,
}

impl Outcome {
    /// Reads the state of the nodes in `dirs`, and evaluates the first node's model.
    pub fn find(dirs: &[PathBuf], cheaters: &[PeerId], genesis: &Genesis) -> Result<Self, Failure> {
        let observer = dirs.first().ok_or("no node is running; the same command resumes")?;
        let statuses: Vec<_> = dirs.iter().map(|dir| NodeStatus::read(dir)).collect();
        // A node may have stopped during a round that the others completed.
        let reported = statuses.iter().map(|status| status.as_ref().map_or(0, |s| s.next_round));
        let done = reported.zip(dirs).map(|(rounds, dir)| stored_rounds(dir, rounds));
        let rounds = done.min().unwrap_or(0);
        let model = AgreedModel::open_with(observer, genesis, MemberWeights::AfterRounds(None))?;
        let state = |(status, dir): (&Option<NodeStatus>, &PathBuf)| {
            let status = status.as_ref().filter(|_| rounds > 0)?;
            let current = status.outer_state.filter(|_| status.next_round == rounds);
            current.or_else(|| model.state_hash_in(dir, rounds))
        };
        let states = statuses.iter().zip(dirs).map(state).collect();
        Ok(Self {
            rounds,
            states,
            status: statuses.into_iter().flatten().next(),
            cheaters: cheaters.to_vec(),
            sample: sample(&model)?,
            evaluation: evaluate_model(&model)?,
            model,
            has_saved_model: false,
            page: None,
            volunteers: None,
        })
    }

    /// Writes any clean model to `dir` as a run, and the page of the member in `host`.
    pub fn save(&mut self, dir: &Path, host: &Path) -> Result<(), Failure> {
        let run = dir.join(MODEL);
        if run.exists() {
            files::remove_dir(&run)?;
        }
        if self.model.is_clean() {
            self.model.write_run(&run)?;
        } else if let Ok(earlier) = AgreedModel::open(host, MemberWeights::LastClean) {
            earlier.write_run(&run)?;
        }
        self.has_saved_model = run.exists();
        if self.status.is_some() {
            let path = dir.join("index.html");
            match self.save_page(host, &path) {
                Ok(()) => self.page = Some(path),
                Err(error) => tracing::warn!("the page was not saved: {error}"),
            }
        }
        Ok(())
    }

    /// The member's own sample and loss are some rounds old, so the page gets those of the report.
    fn save_page(&self, host: &Path, path: &Path) -> Result<(), Failure> {
        SampleLog::record(host, self.sample.clone())?;
        let host = &neuroshard_view::report::relative_to_here(host);
        let mut record = FederationRecord::read(host)?;
        if let Some(Evaluation { loss, loss_se, tokens, sequences, .. }) = self.evaluation {
            record.add_evaluation(EvalRecord {
                step: self.model.rounds(),
                loss,
                perplexity: loss.exp(),
                loss_se,
                eval_sequences: sequences,
                eval_tokens: tokens,
                eval_ms: 0.0,
                ..EvalRecord::default()
            });
        }
        let page = record.member_page(&NodeDir::new(host).typed_commands(), unix_time());
        Ok(files::replace(path, page.render().as_bytes())?)
    }

    /// Prints the report. The status is a failure if the members disagree.
    pub fn print(
        &self,
        dir: &Path,
        host: &Path,
        args: &Args,
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        // A node that has loaded a later snapshot never had this state.
        let known: Vec<Hash> = self.states.iter().flatten().copied().collect();
        let hash = known.first().copied();
        let exported = (self.model.rounds() == self.rounds).then(|| self.model.state_hash());
        let exported = exported.transpose()?;
        let agree = hash.is_some() && known.iter().chain(&exported).all(|it| Some(*it) == hash);
        let mut lines = vec![ScreenLine::Blank, ScreenLine::sample(self.sample.clone())];
        let heading = format!("The demo has ended after {}.", count(self.model.rounds(), "round"));
        lines.extend([ScreenLine::Blank, ScreenLine::Heading(heading)]);
        lines.extend(self.describe_losses());
        lines.extend(self.status.iter().flat_map(describe_checks));
        lines.extend(self.volunteers.as_ref().map(VolunteerSummary::line));
        let members = count(known.len() as u64, "member");
        lines.push(match hash.map(short_hash) {
            Some(hash) if agree => {
                ScreenLine::field("weights", format!("{hash}, identical on {members}"))
            }
            Some(_) => ScreenLine::bad("The members do not agree on the weights"),
            None => ScreenLine::warning("No round was completed by all members; raise --minutes"),
        });
        let saved = self.page.as_ref().map(|page| format!("saved as {}", page.display()));
        lines.extend(saved.map(|text| ScreenLine::field("page", text)));
        lines.extend(self.status.iter().flat_map(|status| self.describe_unfinished(status)));
        out.show(&lines)?;
        if args.json {
            // A single line, for scripts that read only the last one.
            out.line(self.json(agree))?;
        } else {
            next_commands(out, &self.suggest_commands(dir, host, args))?;
        }
        Ok(if agree { CommandStatus::Done } else { CommandStatus::Failed })
    }

    /// The same two numbers that the saved page has.
    fn describe_losses(&self) -> Option<ScreenLine> {
        let mut text = format!("{} on held-out text", format_loss(self.evaluation?.loss));
        // Earlier losses are of weights that were rolled back, or of other data.
        let since = self.status.as_ref().map_or(0, |status| status.losses.since);
        let rounds = self.status.iter().flat_map(|status| &status.rounds);
        let rounds = rounds.filter(|round| round.round >= since);
        if let Some(loss) = rounds.rev().find_map(|round| round.loss) {
            text = format!("{} in training, and {text}", format_loss(loss));
        }
        Some(ScreenLine::field("loss", text))
    }

    /// Says what the demo was stopped before, lest it look as if a cheater had got away.
    fn describe_unfinished(&self, status: &NodeStatus) -> Vec<ScreenLine> {
        let mut lines = open_matters(status);
        let remedy = if self.is_finished() { "" } else { "; resume training to see the end" };
        let is_in = |key: &&PeerId| !status.is_removed(**key) && !has_timed_out(status, key);
        for key in self.cheaters.iter().filter(is_in) {
            let name = status.name(key);
            let text = format!("Still open: {name} cheats, and has not been removed{remedy}");
            lines.push(ScreenLine::warning(text));
        }
        for work in status.model_history().doubted_work(status.round) {
            let text = format!("The model is not clean: {}", status.describe_doubt(&work));
            lines.push(ScreenLine::warning(text));
        }
        lines
    }

    /// What to do with the directories that the demo leaves behind.
    fn suggest_commands(&self, dir: &Path, host: &Path, args: &Args) -> Vec<(&str, String)> {
        let mut commands = Vec::new();
        if let Some(mut status) = self.status.clone() {
            copy_proofs(&mut status, dir);
            let proof = status.convictions.iter().find_map(|it| it.proof.as_ref());
            let verify = proof.map(|proof| command_line(["verify", &proof.path]));
            commands.extend(verify.map(|line| ("check the fraud proof", line)));
        }
        let [host, run, export] = [host.to_owned(), dir.join(MODEL), dir.join("export")]
            .map(|path| path.display().to_string());
        let genesis = dir.join(GENESIS_FILE).display().to_string();
        let audit = ["audit", &hub::as_path(&export), "--data", &host, "--trust", &genesis];
        if self.status.as_ref().is_some_and(|it| !it.model_history().is_clean(it.round)) {
            commands.push(("see what to decide", command_line(["status", &host])));
        }
        if self.has_saved_model {
            commands.push(("try the model", command_line(["chat", &run])));
            commands.push(("export it", command_line(["export", &host, &export])));
            commands.push(("audit the export", command_line(audit)));
        }
        if !self.is_finished() {
            commands.push(("resume training", args.command(dir)));
        }
        commands
    }

    /// Whether the run is complete.
    fn is_finished(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.wait == RoundWait::Nothing)
    }

    fn json(&self, agree: bool) -> Value {
        let mut result = self.status.as_ref().map_or_else(|| json!({}), status_json);
        result["members"] = self.states.len().into();
        result["rounds"] = self.rounds.into();
        result["outer_hash"] = json!(self.states);
        result["agree"] = agree.into();
        result["heldout_loss"] = self.evaluation.map(|found| found.loss).into();
        if let Some(volunteers) = &self.volunteers {
            result["volunteers"] = json!(volunteers);
        }
        result
    }
}

/// How many of the `reported` rounds the node in `dir` has stored. It writes its status and its
/// history independently, so after a stop the status can be ahead.
fn stored_rounds(dir: &Path, reported: u64) -> u64 {
    node_history(dir).newest_rounds().map_or(0, |stored| stored.end.min(reported))
}

/// Who has cheated, and how much was checked.
fn describe_checks(status: &NodeStatus) -> Vec<ScreenLine> {
    let mut lines = Vec::new();
    for (index, conviction) in status.convictions.iter().enumerate() {
        let ConvictionStatus { name, round, offence, .. } = conviction;
        let mut fate = match standing_after(status, index) {
            Standing::Active => "reinstated",
            Standing::Removed => "removed",
            Standing::Suspended => "suspended",
        }
        .to_owned();
        let work = status.work_of(conviction).filter(|it| it.is_proven_false);
        fate += match work.filter(|it| !it.has_false_update()).map(|it| it.first_round()) {
            Some(Some(first)) if first < *round => ", and only its false span was rolled back",
            Some(_) => ", and its work was rolled back",
            None => "",
        };
        let text = format!("{name}: {offence}, in round {round}. It was {fate}");
        lines.push(ScreenLine::field("slashed", text));
    }
    lines.push(ScreenLine::field("checked", status.replayed_text()));
    lines
}

/// What the slashing with this index has led to.
fn standing_after(status: &NodeStatus, index: usize) -> Standing {
    let id = status.convictions[index].id;
    // A suspended member has no spans for which it could be slashed again.
    if status.convictions[index + 1..].iter().any(|later| later.id == id) {
        return Standing::Active;
    }
    let member = status.members.iter().find(|member| member.id == id);
    member.map_or(Standing::Removed, |member| member.standing)
}

fn status_json(status: &NodeStatus) -> Value {
    let caught = status.convictions.iter().enumerate().map(|(index, conviction)| {
        json!({
            "member": conviction.name,
            "round": conviction.round,
            "kind": conviction.offence,
            "lost": conviction.lost,
            "standing": standing_after(status, index),
            "fraud_proof": conviction.proof.as_ref().map(|proof| &proof.path),
        })
    });
    let mut open_disputes = Vec::new();
    for audit in &status.audits.open {
        open_disputes.extend(audit.disputes.iter().map(|dispute| {
            json!({
                "challenger": status.name(&dispute.challenger),
                "author": status.name(&audit.span.author),
                "round": audit.span.first,
            })
        }));
    }
    let mut down_weighted = BTreeMap::<_, u64>::new();
    for id in status.rounds.iter().flat_map(|done| &done.down_weighted) {
        *down_weighted.entry(status.name(id)).or_default() += 1;
    }
    let amounts = |amount: fn(&MemberStatus) -> Amount| {
        let invited = status.members.iter().filter(|member| !member.is_volunteer);
        BTreeMap::from_iter(invited.map(|member| (&member.name, amount(member))))
    };
    json!({
        "caught": Vec::from_iter(caught),
        "convicted_work": status.convicted_work,
        "open_disputes": open_disputes,
        "attestations": status.audits.attestations,
        "earned": amounts(|member| member.funds.total()),
        "deposits": amounts(|member| member.funds.deposit),
        "down_weighted": down_weighted,
    })
}

/// The directory of the final model.
const MODEL: &str = "model";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_round_counts_only_once_it_is_stored() {
        let dir = tempfile::tempdir().unwrap();
        let snapshot = node_history(dir.path()).snapshot_path(24);
        std::fs::create_dir_all(snapshot.parent().unwrap()).unwrap();
        std::fs::write(snapshot, b"").unwrap();
        assert_eq!(stored_rounds(dir.path(), 25), 24);
        assert_eq!(stored_rounds(dir.path(), 23), 23);
    }
}
