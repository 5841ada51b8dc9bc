//! Deterministic simulation of many clusters in one process: virtual clock, network, fault
//! injection, Byzantine attacks and parameter sweeps. See docs/SIMULATE.md.
//!
//! A [`Scenario`] describes the clusters, their objective and their network. The ledger, the outer
//! loop, the codec and the aggregation rule are the production code; only the transport, consensus
//! and the clock are simulated.
//! The RNG is counter-based ([`crate::rng::Purpose::Simulation`]) and keyed by exchange, cluster
//! and purpose. Results are therefore bitwise identical for any machine and number of threads or
//! jobs, and one cluster's behaviour never perturbs the random events of another.
//!
//! `simulation` runs a scenario one exchange at a time. The inner loop trains either a real model
//! (`objective::neurollm`) or a function of a few hundred parameters (`objective::toy`), which runs
//! a thousand scenarios in seconds.

pub mod attack;
mod control;
mod error;
mod network;
mod objective;
mod results;
mod scenario;
mod simulation;
mod sweep;

pub use error::Error;
pub use network::ExchangeRng;
pub use objective::{NeuroLlmObjective, Objective, ToyObjective};
pub use results::{MachineStats, PeerRecord, PeerStatus, Record, ResultDir, RunTotals, Summary};
pub use scenario::{
    ClusterGroup, Faults, Member, NetworkConfig, ObjectiveKind, ProtocolConfig, Scenario,
    ScenarioInfo, Topology, Toy, ToyKind,
};
pub use simulation::{Ending, SimulationOutcome, TimeSpent, run};
pub use sweep::{
    Cost, GridAxis, GridError, GridRow, Point, SweepCallback, SweepEvent, Worker, expand, rows,
    simulate, sweep, table,
};
