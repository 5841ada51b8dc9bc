//! Simulates many clusters in one process: virtual clock, network, faults, attackers, sweeps.
//!
//! A [`Scenario`] says which clusters train what, over which network. The outer loop, its codec and
//! its rule are those of real clusters. Only the transport and the clock are simulated. Every
//! random number depends only on its address ([`crate::rng::Purpose::Simulation`]). So a seed gives
//! the same bytes of results on any machine, with any number of threads or jobs. docs/SIMULATE.md
//! is the guide.
//!
//! `simulation` runs the clusters of a scenario, one exchange after another. The inner training
//! is real (`objective::neurollm`), or a function with some hundred parameters
//! (`objective::toy`), which runs a thousand scenarios in seconds. Clusters of one process share
//! the outer state; with `scenario.replicas` each cluster computes its own, and all are compared.
//! A random number depends on the exchange, the cluster and its purpose. So what one cluster does
//! never changes the random events of another.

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
