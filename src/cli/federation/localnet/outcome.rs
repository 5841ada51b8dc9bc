//! The final report of `localnet`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::pools::Pools;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure, summary};
use crate::crypto::Hash;
use crate::files;
use crate::job::federation::AgreedModel;
use crate::node::{ConvictionStatus, KeptProof, MemberStatus, NodeStatus, RoundWait, round_amount};
use crate::train::{Evaluation, StopSignal};

/// The result of a run.
pub struct Outcome {
    /// Rounds that all members have completed.
    rounds: u64,
    /// Whether the run is complete.
    is_finished: bool,
    /// The outer state after them, by member.
    states: Vec<Option<Hash>>,
    /// Replays that have reproduced a span.
    attestations: u64,
    /// Members that were convicted.
    convictions: Vec<ConvictionStatus>,
    /// How often the updates of a member were rejected.
    refused: BTreeMap<String, u64>,
    members: Vec<MemberStatus>,
    model: AgreedModel,
    evaluation: Option<Evaluation>,
    pools: Option<Pools>,
}

impl Outcome {
    /// Reads the state of the nodes in `dirs`, and evaluates the first node's model.
    pub fn find(
        dirs: &[PathBuf],
        mut model: AgreedModel,
        pools: Option<Pools>,
    ) -> Result<Self, Failure> {
        let observer = dirs.first().ok_or("no node is running; the same command resumes")?;
        let statuses: Vec<_> = dirs.iter().map(|dir| NodeStatus::read(dir)).collect();
        let first = statuses.iter().flatten().next();
        let is_finished = first.is_some_and(|first| first.wait == RoundWait::Nothing);
        let convictions = first.map_or_else(Vec::new, |first| first.convictions.clone());
        let attestations = first.map_or(0, |first| first.audits.attestations);
        let members = first.map_or_else(Vec::new, |first| first.members.clone());
        // A node may have stopped during a round that the others completed.
        let done = statuses.iter().map(|status| status.as_ref().map_or(0, |s| s.next_round));
        let rounds = done.min().unwrap_or(0);
        let state = |(status, dir): (&Option<NodeStatus>, &PathBuf)| {
            let status = status.as_ref().filter(|_| rounds > 0)?;
            let current = status.outer_state.filter(|_| status.next_round == rounds);
            current.or_else(|| model.hash_in(dir, rounds))
        };
        let states = statuses.iter().zip(dirs).map(state).collect();
        let mut refused = BTreeMap::new();
        if let Some(first) = first {
            for (id, _) in first.rounds.iter().flat_map(|done| &done.refused) {
                *refused.entry(first.name(id)).or_insert(0) += 1;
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
            refused,
            members,
            model,
            evaluation,
            pools,
        })
    }

    /// Prints the report and writes the model to `dir` as a run. `resume` is the command that
    /// continues training. Fails if the members disagree.
    pub fn print(
        &self,
        dir: &Path,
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
        let text =
            summary::sample_lines(self.model.trainer(), &self.model.job.dataset)?.join("\n    ");
        out.line(format_args!("\nfinal sample:\n    {text}\n"))?;
        out.line(format_args!("rounds         {}", self.rounds))?;
        if let Some(found) = &self.evaluation {
            let (job, sequences) = (&self.model.job, found.sequences);
            let floor = job.dataset.heldout_floor(sequences, job.plan().train.seq_len)?;
            let floor =
                floor.map_or_else(String::new, |loss| format!(" (lowest possible: {loss:.4})"));
            out.line(format_args!(
                "held-out loss  {:.4}{floor}, over {sequences} sequences",
                found.loss
            ))?;
        }
        self.pools.iter().try_for_each(|pools| pools.print(self.model.job.plan().dims, out))?;
        self.print_members(out)?;
        let n = known.len();
        out.line(match (hash, agree) {
            (Some(hash), true) => {
                format!("weights        {hash}: bitwise identical on all {n} members")
            }
            (None, _) => "weights        no round was completed by all; raise --minutes".to_owned(),
            _ => "weights        THE MEMBERS DO NOT AGREE".to_owned(),
        })?;
        if json {
            // In one line, for programs that read only the last one.
            out.line(self.json(agree))?;
        } else {
            let run = run.display().to_string();
            let proof = self.convictions.iter().find_map(|it| it.proof.as_ref());
            let verify = |proof: &KeptProof| command_line(["audit", "verify", &proof.path]);
            let mut commands = vec![("generate text", command_line(["generate", &run]))];
            commands.extend(proof.map(|proof| ("check the proof", verify(proof))));
            commands.extend((!self.is_finished).then_some(("resume training", resume)));
            next_commands(out, &commands)?;
        }
        Ok(if agree { CommandStatus::Done } else { CommandStatus::Failed })
    }

    fn print_members(&self, out: &mut Stdout) -> Result<(), Failure> {
        for (name, rounds) in &self.refused {
            out.line(format_args!("rejected       {name}, in {rounds} rounds"))?;
        }
        if self.attestations > 0 {
            out.line(format_args!("audits         {} reproduced their span", self.attestations))?;
        }
        let (earned, escrowed): (Vec<_>, Vec<_>) =
            self.members.iter().map(|it| ((&it.name, it.earned), (&it.name, it.escrowed))).unzip();
        for (what, amounts, remark) in [
            ("NEURO paid", earned, "; also for rejected updates, until an audit convicts"),
            ("in escrow", escrowed, "; lost if an audit convicts the member"),
        ] {
            if amounts.iter().any(|(_, amount)| amount.0 > 0) {
                let all = amounts.iter().map(|(name, it)| format!("{name} {}", round_amount(*it)));
                out.line(format_args!("{what:15}{}{remark}", all.collect::<Vec<_>>().join(", ")))?;
            }
        }
        for conviction in &self.convictions {
            out.line(format_args!("convicted      {}, {}", conviction.name, conviction.line()))?;
            if let Some(KeptProof { path, finding }) = &conviction.proof {
                out.line(format_args!("fraud proof    {finding}\n               {path}"))?;
            }
        }
        Ok(())
    }

    fn json(&self, agree: bool) -> serde_json::Value {
        let mut result = json!({
            "members": self.states.len(),
            "rounds": self.rounds,
            "outer_hash": self.states,
            "agree": agree,
            "heldout_loss": self.evaluation.map(|found| found.loss),
            "caught": self.convictions.iter().map(|conviction| json!({
                "member": conviction.name,
                "round": conviction.round,
                "kind": conviction.offence,
                "lost": conviction.lost,
                "fraud_proof": conviction.proof.as_ref().map(|proof| &proof.path),
            })).collect::<Vec<_>>(),
            "attestations": self.attestations,
            "earned": BTreeMap::from_iter(self.members.iter().map(|m| (&m.name, m.earned))),
            "escrowed": BTreeMap::from_iter(self.members.iter().map(|m| (&m.name, m.escrowed))),
            "refused": self.refused.values().sum::<u64>(),
            "refused_members": self.refused,
        });
        if let Some(pools) = &self.pools {
            result["growths"] = pools.growths().into();
        }
        result
    }
}
