//! Deterministic simulation of many clusters in one process: virtual clock, network, fault
//! injection, Byzantine attacks and parameter sweeps. See docs/SIMULATE.md.
//!
//! A [`Scenario`] describes the clusters, their objective and their network. The outer loop, codec
//! and aggregation rule are the production code; only the transport and the clock are simulated.
//! The RNG is counter-based ([`crate::rng::Purpose::Simulation`]) and keyed by exchange, cluster
//! and purpose. Results are therefore bitwise identical for any machine and number of threads or
//! jobs, and one cluster's behaviour never perturbs the random events of another.
//!
//! `simulation` runs a scenario one exchange at a time. The inner loop trains either a real model
//! (`objective::neurollm`) or a function of a few hundred parameters (`objective::toy`), which runs
//! a thousand scenarios in seconds. Clusters share the outer state, unless `scenario.replicas`
//! makes each compute its own for comparison.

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
pub use objective::NeuroLlmObjective;
pub use objective::Objective;
pub use objective::ToyObjective;
pub use results::Folder;
pub use results::MachineStats;
pub use results::PeerRecord;
pub use results::PeerStatus;
pub use results::Record;
pub use results::RunTotals;
pub use results::Summary;
pub use scenario::ClusterGroup;
pub use scenario::CrashLoss;
pub use scenario::Faults;
pub use scenario::Member;
pub use scenario::NetworkConfig;
pub use scenario::ObjectiveKind;
pub use scenario::RoundConfig;
pub use scenario::Scenario;
pub use scenario::ScenarioInfo;
pub use scenario::Topology;
pub use scenario::Toy;
pub use scenario::ToyKind;
pub use simulation::Ending;
pub use simulation::SimulationOutcome;
pub use simulation::TimeSpent;
pub use simulation::run;
pub use sweep::Cost;
pub use sweep::GridAxis;
pub use sweep::GridError;
pub use sweep::GridRow;
pub use sweep::Point;
pub use sweep::SweepCallback;
pub use sweep::SweepEvent;
pub use sweep::Worker;
pub use sweep::expand;
pub use sweep::rows;
pub use sweep::simulate;
pub use sweep::sweep;
pub use sweep::table;
