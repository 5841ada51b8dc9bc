//! Prints the rounds, audits and slashings of a running `demo`, each once.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::crypto::Hash;
use neuroshard_base::plot::format_duration;
use neuroshard_node::node::NodeStatus;
use neuroshard_protocol::SpanId;

use crate::cli::Failure;
use crate::cli::output::Stdout;

/// Remembers what has been printed. The statuses may come from different nodes.
#[derive(Default)]
pub struct RoundPrinter {
    /// Unix time at which the members started.
    started: u64,
    has_printed_page: bool,
    next_round: u64,
    /// The first round whose down-weighted updates have not been printed.
    next_stepped: u64,
    /// The fraud proofs that were printed.
    proofs: BTreeSet<Hash>,
    /// The challenged spans whose authors were reported to owe a move.
    challenged: BTreeSet<SpanId>,
    /// The audit events that were printed last.
    events: Vec<String>,
}

impl RoundPrinter {
    /// Begins after the rounds in the status of an `earlier` run.
    pub fn new(earlier: Option<NodeStatus>, started: u64) -> Self {
        let next_round = earlier.map_or(0, |status| status.next_round);
        Self { started, next_round, next_stepped: next_round, ..Self::default() }
    }

    /// Prints what is new in `status`.
    pub fn print(&mut self, status: &NodeStatus, out: &mut Stdout) -> Result<(), Failure> {
        if let Some(page) = status.page.filter(|_| !self.has_printed_page) {
            out.line(format_args!("dashboard   http://{page}\n"))?;
            self.has_printed_page = true;
        }
        let new = self.next_round..status.next_round;
        for round in status.rounds.iter().filter(|done| new.contains(&done.round)) {
            // An amendment has closed it, and the slashing behind that comes first.
            if round.counted.is_empty() {
                self.print_audits(status, out)?;
            }
            out.line(round.line(|id| status.name(id)))?;
        }
        self.next_round = new.start.max(new.end);
        // A node finds outliers only when it writes a snapshot, some rounds later.
        let mut outliers = BTreeMap::<_, Vec<_>>::new();
        let first = self.next_stepped;
        let stepped = status.rounds.iter().filter(|done| done.outer_state.is_some());
        for done in stepped.filter(|done| done.round >= first) {
            self.next_stepped = done.round + 1;
            for id in &done.down_weighted {
                outliers.entry(id).or_default().push(done.round);
            }
        }
        for (id, rounds) in outliers {
            let name = status.name(id);
            out.line(format_args!("outlier     {name} was down-weighted in rounds {rounds:?}"))?;
        }
        self.print_audits(status, out)
    }

    fn print_audits(&mut self, status: &NodeStatus, out: &mut Stdout) -> Result<(), Failure> {
        for event in status.audits.log.iter().filter(|event| event.time >= self.started) {
            if !self.events.contains(&event.text) {
                out.line(format_args!("{:11} {}", event.event.kind(), event.text))?;
                self.events.push(event.text.clone());
            }
        }
        self.events.drain(..self.events.len().saturating_sub(REMEMBERED_EVENTS));
        for audit in &status.audits.open {
            let author = audit.span.author;
            if let Some(dispute) = audit.disputes.iter().find(|it| it.turn == Some(author))
                && self.challenged.insert(audit.span)
            {
                out.line(format_args!(
                    "dispute     {} must move within {}, and can start no span until it has",
                    status.name(&author),
                    format_duration(dispute.seconds_left as f64)
                ))?;
            }
        }
        for conviction in &status.convictions {
            if let (Some(hash), Some(proof)) = (conviction.proof_hash, &conviction.proof)
                && self.proofs.insert(hash)
            {
                out.line(format_args!(
                    "fraud proof {}\n            {}",
                    proof.finding, proof.path
                ))?;
            }
        }
        Ok(())
    }
}

/// Several times as many as a status has, because a restarted node shows older ones.
const REMEMBERED_EVENTS: usize = 1024;
