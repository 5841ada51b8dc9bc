//! `demo --pool`: adds machines to the members' pools, and records how the model grows.

use neuroshard_base::units::{format_bytes, format_si};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node::node::NodeStatus;
use neuroshard_node::pool::NETWORK_BYTES;
use neuroshard_train::model::Dims;
use neuroshard_train::parallel::{HostState, JobShape, RankMemory, RankPosition};
use serde_json::{Value, json};

use super::event::DemoEvent;
use super::member::LocalMember;
use crate::cli::Failure;
use crate::cli::events::report;
use crate::cli::terminal::ScreenLine;

/// The pools of all members. Their machines are identical.
pub struct Pools {
    /// The memory of each machine: just enough to train the initial model alone.
    pub limit_bytes: u64,
    /// The job of the initial model.
    job: JobShape,
    /// The first round that may have a growth which is not recorded yet.
    first_round: Option<u64>,
    growths: Vec<GrowthRecord>,
}

/// A growth during this run.
struct GrowthRecord {
    /// The round that the amendment has closed, without updates.
    round: u64,
    /// The machines in a pool by then.
    machines: usize,
    parameters: u64,
    /// The training loss of the last round with updates before it.
    loss_before: Option<f64>,
    /// The training loss of the first round with updates after it, once that has closed.
    loss_after: Option<f64>,
}

impl Pools {
    /// Derives the machines' memory from the prediction for the initial model.
    pub fn new(genesis: &Genesis) -> Result<Self, Failure> {
        let bytes_per_parameter = genesis.outer_bytes_per_parameter()?;
        let host_state = HostState::StageOuterState(bytes_per_parameter);
        let job = JobShape { host_state, ..genesis.member_job_shape()? };
        let memory = RankMemory::predict(&job, &RankPosition::single_rank(&job.dims));
        // Members qualify for a growth with several batches per step, whose sum needs another copy
        // of the gradients.
        let needed = memory.total() + memory.gradients + NETWORK_BYTES;
        let limit_bytes = needed.next_multiple_of(LIMIT_GRANULARITY_BYTES);
        Ok(Self { limit_bytes, job, first_round: None, growths: Vec::new() })
    }

    /// Records the growths in an observer's `status`.
    pub fn observe(&mut self, status: &NodeStatus) {
        let first_round = self.first_round.get_or_insert(status.round);
        let mut last_loss = None;
        for done in &status.rounds {
            last_loss = done.loss.or(last_loss);
            if let Some(growth) = self.growths.last_mut().filter(|it| it.round < done.round) {
                growth.loss_after = growth.loss_after.or(done.loss);
            }
            if let Some(parameters) = done.grown_to.filter(|_| done.round >= *first_round) {
                *first_round = done.round + 1;
                self.growths.push(GrowthRecord {
                    round: done.round,
                    machines: status.pool.as_ref().map_or(0, |pool| pool.machines.len()),
                    parameters,
                    loss_before: last_loss,
                    loss_after: None,
                });
            }
        }
    }

    /// Starts another machine if a member's pool waits for memory, or has trained its largest
    /// model for a while. The members have run since Unix time `started`.
    pub fn extend(&self, member: &mut LocalMember, started: u64) -> Result<(), Failure> {
        let Some(NodeStatus { pool: Some(pool), rounds, .. }) = member.status(started) else {
            return Ok(());
        };
        let is_due =
            rounds.iter().rev().take_while(|it| it.grown_to.is_none()).count() >= ROUNDS_PER_SIZE;
        let is_needed = pool.largest_parameters.is_none_or(|it| is_due && it == pool.parameters);
        let machines = pool.machines.len();
        let has_last_joined = member.machines() == Some(machines);
        let next = pool.next.filter(|next| next.missing_bytes > Some(0));
        let Some(next) = next.filter(|_| is_needed && has_last_joined) else { return Ok(()) };
        member.add_machine(self.limit_bytes)?;
        let member = member.name.clone();
        let number = machines + 1;
        report(&DemoEvent::MachineAdded { member, number, parameters: next.parameters });
        Ok(())
    }

    /// Lists the growths, and compares a machine's memory with the final model of `dims`.
    pub fn lines(&self, dims: Dims) -> Vec<ScreenLine> {
        let mut lines = Vec::new();
        for GrowthRecord { round, machines, parameters, loss_before, loss_after } in &self.growths {
            let parameters = format_si(*parameters as f64, "");
            let [before, after] = [loss_before, loss_after]
                .map(|loss| loss.map_or("-".to_owned(), |loss| format!("{loss:.2}")));
            let text = format!(
                "to {parameters} parameters on {machines} machines after round {round}; training \
                 loss {before} before, {after} after"
            );
            lines.push(ScreenLine::field("growth", text));
        }
        let job = JobShape { dims, ..self.job.clone() };
        let needed = RankMemory::predict(&job, &RankPosition::single_rank(&dims)).total();
        let verdict = if needed + NETWORK_BYTES > self.limit_bytes { "only " } else { "" };
        let [needed, network, limit] = [needed, NETWORK_BYTES, self.limit_bytes].map(format_bytes);
        let text = format!(
            "one machine would need {needed} for this model and {network} for the network; each \
             has {verdict}{limit}"
        );
        lines.push(ScreenLine::field("memory", text));
        lines
    }

    /// The growths, for `--json`.
    pub fn growths(&self) -> Vec<Value> {
        let growths = self.growths.iter().map(|GrowthRecord { round, machines, parameters, .. }| {
            json!({ "round": round, "machines": machines, "parameters": parameters })
        });
        growths.collect()
    }
}

/// Rounds of a model size before the next machine starts.
const ROUNDS_PER_SIZE: usize = 4;
/// Fine enough to tell the sizes of a toy model apart.
const LIMIT_GRANULARITY_BYTES: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use clap::Parser;
    use neuroshard_train::parallel::{PlacementInput, place};

    use super::*;
    use crate::cli::federation::Command::Demo;
    use crate::cli::{Cli, Command};

    #[test]
    fn each_default_size_needs_one_more_machine() {
        let cli = Cli::try_parse_from(["neuroshard", "demo", "--pool"]).unwrap();
        let Command::Federation(Demo(args)) = cli.command else { panic!("another command") };
        let genesis = args.genesis(tempfile::tempdir().unwrap().path()).unwrap();
        let pools = Pools::new(&genesis).unwrap();
        let sizes = genesis.model_sizes().unwrap();
        let fits = |dims: Dims, budgets: Vec<u64>| {
            let job = JobShape { dims, ..pools.job.clone() };
            place(&PlacementInput::new(job, budgets.len(), budgets).unwrap()).is_ok()
        };
        let budget = pools.limit_bytes - NETWORK_BYTES;
        let machines = |dims: &Dims| (1..=6).find(|&count| fits(*dims, vec![budget; count]));
        assert_eq!(Vec::from_iter(sizes.iter().map(machines)), [1, 2, 3].map(Some));
        // Not even a machine that needs no network could train the last size.
        assert!(!fits(sizes[2], vec![pools.limit_bytes]));
    }
}
