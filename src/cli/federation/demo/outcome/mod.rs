//! The final report of `demo`.

mod ending;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files;
use neuroshard_node::node::{
    ConvictionStatus, KeptProof, MemberStatus, NodeStatus, RoundWait, Standing, round_amount,
};
use neuroshard_protocol::{Amount, Offence};
use neuroshard_train::train::{Evaluation, StopSignal};
use serde::Serialize;
use serde_json::json;

use super::pools::Pools;
use super::volunteers::{VolunteerSummary, Volunteers};
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, terminal};
use crate::job::federation::{AgreedModel, node_history};

pub struct Outcome {
    /// Rounds that all members have completed.
    rounds: u64,
    /// Whether the run is complete.
    is_finished: bool,
    /// The outer state after them, by member.
    states: Vec<Option<Hash>>,
    /// Replays that have reproduced a span.
    attestations: u64,
    /// The slashings, oldest first.
    convictions: Vec<ConvictionStatus>,
    /// The disputes that were undecided at the end.
    open_disputes: Vec<Undecided>,
    /// The names of the cheaters that were not removed.
    remaining_cheaters: Vec<String>,
    /// How often the updates of a member were down-weighted.
    down_weighted: BTreeMap<String, u64>,
    members: Vec<MemberStatus>,
    model: AgreedModel,
    evaluation: Option<Evaluation>,
    pools: Option<Pools>,
    volunteers: Option<VolunteerSummary>,
    /// The last status of the first member that was running.
    status: Option<NodeStatus>,
    /// The training loss at the start and at the end.
    pub losses: Option<(f64, f64)>,
    /// The file in which the page was saved.
    pub page: Option<PathBuf>,
}

/// A dispute without a verdict.
#[derive(Serialize)]
struct Undecided {
    challenger: String,
    author: String,
    /// The first round of the challenged span.
    round: u64,
}

impl Undecided {
    fn list(status: &NodeStatus) -> Vec<Self> {
        let mut disputes = Vec::new();
        for audit in &status.audits.open {
            for dispute in &audit.disputes {
                disputes.push(Self {
                    challenger: status.name(&dispute.challenger),
                    author: status.name(&audit.span.author),
                    round: audit.span.first,
                });
            }
        }
        disputes
    }
}

/// How many of the `reported` rounds the node in `dir` has stored. It writes its status and its
/// history independently, so after a stop the status can be ahead.
fn stored_rounds(dir: &Path, reported: u64) -> u64 {
    node_history(dir).newest_rounds().map_or(0, |stored| stored.end.min(reported))
}

impl Outcome {
    /// Reads the state of the nodes in `dirs`, and evaluates the first node's model.
    pub fn find(
        dirs: &[PathBuf],
        cheaters: &[PeerId],
        mut model: AgreedModel,
        pools: Option<Pools>,
        volunteers: Option<&Volunteers>,
    ) -> Result<Self, Failure> {
        let observer = dirs.first().ok_or("no node is running; the same command resumes")?;
        let statuses: Vec<_> = dirs.iter().map(|dir| NodeStatus::read(dir)).collect();
        let first = statuses.iter().flatten().next();
        let is_finished = first.is_some_and(|first| first.wait == RoundWait::Nothing);
        let convictions = first.map_or_else(Vec::new, |first| first.convictions.clone());
        let attestations = first.map_or(0, |first| first.audits.attestations);
        let members = first.iter().flat_map(|first| &first.members);
        let members = members.filter(|member| !member.is_volunteer).cloned().collect();
        // A node may have stopped during a round that the others completed.
        let reported = statuses.iter().map(|status| status.as_ref().map_or(0, |s| s.next_round));
        let done = reported.zip(dirs).map(|(rounds, dir)| stored_rounds(dir, rounds));
        let rounds = done.min().unwrap_or(0);
        let state = |(status, dir): (&Option<NodeStatus>, &PathBuf)| {
            let status = status.as_ref().filter(|_| rounds > 0)?;
            let current = status.outer_state.filter(|_| status.next_round == rounds);
            current.or_else(|| model.hash_in(dir, rounds))
        };
        let states = statuses.iter().zip(dirs).map(state).collect();
        let mut down_weighted = BTreeMap::new();
        let mut remaining_cheaters = Vec::new();
        if let Some(first) = first {
            let remaining = cheaters.iter().filter(|key| !first.is_removed(**key));
            remaining_cheaters.extend(remaining.map(|key| first.name(key)));
            for id in first.rounds.iter().flat_map(|done| &done.down_weighted) {
                *down_weighted.entry(first.name(id)).or_insert(0) += 1;
            }
        }
        model.read(observer)?;
        let evaluation = model.evaluate(&StopSignal::new())?;
        Ok(Self {
            rounds,
            is_finished,
            states,
            attestations,
            convictions,
            open_disputes: first.map_or_else(Vec::new, Undecided::list),
            remaining_cheaters,
            down_weighted,
            members,
            model,
            evaluation,
            pools,
            volunteers: volunteers.map(Volunteers::summarize).transpose()?,
            status: first.cloned(),
            losses: None,
            page: None,
        })
    }

    /// Prints the report and writes the model to `dir` as a run. `archive` is the first member's
    /// directory, and `resume` the command that continues training. Fails if the members disagree.
    pub fn print(
        &self,
        dir: &Path,
        archive: &Path,
        resume: String,
        json: bool,
        out: &mut Stdout,
    ) -> Result<CommandStatus, Failure> {
        // A node that has loaded a later snapshot never had this state.
        let known: Vec<Hash> = self.states.iter().flatten().copied().collect();
        let hash = known.first().copied();
        let exported = self.model.hash().filter(|_| self.model.rounds() == self.rounds);
        let agree = hash.is_some() && known.iter().chain(&exported).all(|it| Some(*it) == hash);
        let run = dir.join("model");
        if run.exists() {
            files::remove_dir(&run)?;
        }
        self.model.write_run(&run)?;
        let status = if agree { CommandStatus::Done } else { CommandStatus::Failed };
        if terminal::is_live() {
            let convictions = self.show_ending(dir, hash.map(|hash| (hash, agree)), out)?;
            next_commands(out, &self.suggest_commands(&convictions, archive, &run, resume))?;
            return Ok(status);
        }
        let text = self.model.sample()?;
        out.show(&[terminal::ScreenLine::Sample { label: "final sample:".into(), text }])?;
        out.line(format_args!("rounds         {}", self.rounds))?;
        self.print_heldout_loss(out)?;
        if let Some(pools) = &self.pools {
            pools.print(self.model.job.plan().dims, out)?;
        }
        self.print_members(out)?;
        self.print_unfinished(out)?;
        if let Some(page) = &self.page {
            out.line(format_args!("page           {}", page.display()))?;
        }
        let n = known.len();
        out.line(match (hash, agree) {
            (Some(hash), true) => {
                format!("weights        {hash}: bitwise identical on all {n} members")
            }
            (None, _) => "weights        no round was completed by all; raise --minutes".to_owned(),
            _ => "weights        THE MEMBERS DO NOT AGREE".to_owned(),
        })?;
        if json {
            // A single line, for scripts that read only the last one.
            out.line(self.json(agree))?;
        } else {
            next_commands(out, &self.suggest_commands(&self.convictions, archive, &run, resume))?;
        }
        Ok(status)
    }

    /// What to do with the directories that the demo leaves behind. `archive` is that of the first
    /// member, and `run` has the model.
    fn suggest_commands(
        &self,
        convictions: &[ConvictionStatus],
        archive: &Path,
        run: &Path,
        resume: String,
    ) -> Vec<(&'static str, String)> {
        let archive = archive.display().to_string();
        let mut commands = vec![("look at a member", command_line(["status", &archive]))];
        if let Some(proof) = convictions.iter().find_map(|it| it.proof.as_ref()) {
            commands.push(("check the fraud proof", command_line(["verify", &proof.path])));
        }
        commands.push(("replay some of the work", command_line(["audit", &archive])));
        commands.push(("try the model", command_line(["chat", &run.display().to_string()])));
        if !self.is_finished {
            commands.push(("resume training", resume));
        }
        commands
    }

    fn print_heldout_loss(&self, out: &mut Stdout) -> Result<(), Failure> {
        if let Some(found) = &self.evaluation {
            let sequences = found.sequences;
            out.line(format_args!("held-out loss  {:.4}, over {sequences} sequences", found.loss))?;
        }
        Ok(())
    }

    fn print_members(&self, out: &mut Stdout) -> Result<(), Failure> {
        for (name, rounds) in &self.down_weighted {
            out.line(format_args!("down-weighted  {name}, in {rounds} rounds"))?;
        }
        if self.attestations > 0 {
            out.line(format_args!("audits         {} reproduced their span", self.attestations))?;
        }
        if self.members.iter().any(|member| member.funds.total().0 > 0) {
            let describe = |MemberStatus { name, funds, .. }: &MemberStatus| {
                format!("{name} {}", round_amount(funds.total()))
            };
            let earned = Vec::from_iter(self.members.iter().map(describe)).join(", ");
            out.line(format_args!("NEURO earned   {earned}; pay goes into a deposit first"))?;
        }
        if let Some(VolunteerSummary { seated, counted_updates, caught, paid, earned, .. }) =
            self.volunteers
        {
            let earned = round_amount(earned);
            out.line(format_args!(
                "volunteers     {seated} seated, {counted_updates} updates counted, {caught} \
                 caught cheating; {paid} were paid {earned} NEURO in all"
            ))?;
        }
        for (index, conviction) in self.convictions.iter().enumerate() {
            let ConvictionStatus { name, round, offence, lost, proof, .. } = conviction;
            if let Some(KeptProof { path, finding, .. }) = proof {
                out.line(format_args!("fraud proof    {finding}\n               {path}"))?;
            }
            out.line(format_args!(
                "slashed        {name}, for round {round}: {offence}; it lost its deposit of {} \
                 NEURO, and was suspended",
                round_amount(*lost)
            ))?;
            let (what, how) = match self.standing_after(index) {
                Standing::Active if *offence == Offence::Conceded => {
                    ("reinstated", "by a vote, as after any first concession")
                }
                Standing::Active => ("reinstated", "by a vote"),
                // Nodes do not act on a timeout, which proves nothing.
                Standing::Removed if *offence == Offence::TimedOut => {
                    ("removed", "by a vote that the demo has cast for the operators")
                }
                Standing::Suspended if *offence == Offence::TimedOut => {
                    ("suspended", "until the operators have voted")
                }
                Standing::Removed => ("removed", "by a vote of the nodes"),
                Standing::Suspended => ("suspended", "until the nodes have voted"),
            };
            out.line(format_args!("{what:15}{name}, {how}"))?;
        }
        Ok(())
    }

    /// Says what the demo was stopped before, lest it look as if a cheater had got away.
    fn print_unfinished(&self, out: &mut Stdout) -> Result<(), Failure> {
        for Undecided { challenger, author, round } in &self.open_disputes {
            out.line(format_args!(
                "open dispute   {challenger} has challenged {author}'s span from round {round}, \
                 and there is no verdict yet"
            ))?;
        }
        let remedy = if self.is_finished { "" } else { "; resume training to see it removed" };
        for name in &self.remaining_cheaters {
            out.line(format_args!("not removed    {name} cheats, and is still a member{remedy}"))?;
        }
        Ok(())
    }

    /// An amount for each member, by name.
    fn amounts(&self, amount: impl Fn(&MemberStatus) -> Amount) -> BTreeMap<&str, Amount> {
        self.members.iter().map(|member| (member.name.as_str(), amount(member))).collect()
    }

    /// What the slashing with this index has led to.
    fn standing_after(&self, index: usize) -> Standing {
        let id = self.convictions[index].id;
        // A suspended member has no spans for which it could be slashed again.
        if self.convictions[index + 1..].iter().any(|later| later.id == id) {
            return Standing::Active;
        }
        let member = self.members.iter().find(|member| member.id == id);
        member.map_or(Standing::Removed, |member| member.standing)
    }

    fn json(&self, agree: bool) -> serde_json::Value {
        let mut result = json!({
            "members": self.states.len(),
            "rounds": self.rounds,
            "outer_hash": self.states,
            "agree": agree,
            "heldout_loss": self.evaluation.map(|found| found.loss),
            "caught": self.convictions.iter().enumerate().map(|(index, conviction)| json!({
                "member": conviction.name,
                "round": conviction.round,
                "kind": conviction.offence,
                "lost": conviction.lost,
                "standing": self.standing_after(index),
                "fraud_proof": conviction.proof.as_ref().map(|proof| &proof.path),
            })).collect::<Vec<_>>(),
            "open_disputes": self.open_disputes,
            "attestations": self.attestations,
            "earned": self.amounts(|member| member.funds.total()),
            "deposits": self.amounts(|member| member.funds.deposit),
            "down_weighted": self.down_weighted,
        });
        if let Some(volunteers) = &self.volunteers {
            result["volunteers"] = json!(volunteers);
        }
        if let Some(pools) = &self.pools {
            result["growths"] = pools.growths().into();
        }
        result
    }
}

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
