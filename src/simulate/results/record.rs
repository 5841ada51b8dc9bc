//! `rounds.jsonl`: one JSON object per exchange. All values are deterministic across machines.

use serde::Serialize;

/// The exchange of one fragment.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Record {
    /// Its number, from 0.
    pub exchange: u64,
    /// The round of the fragment, from 0.
    pub round: u64,
    /// The fragment.
    pub fragment: usize,
    /// Inner steps up to its updates.
    pub step: u64,
    /// Virtual seconds from the start of the simulation until the exchange closed.
    pub time_s: f64,
    /// Tokens that have counted toward the budget so far.
    pub tokens: u64,
    /// Bytes that all clusters sent in the exchange, including repeated packets.
    pub bytes_up: u64,
    /// Bytes that all clusters received in the exchange.
    pub bytes_down: u64,
    /// Mean training loss of the honest updates that counted.
    pub train_loss: Option<f64>,
    /// Loss of the outer weights on held-out data, if it was measured.
    pub eval_loss: Option<f64>,
    /// Fraction of their time that the clusters spent computing updates that counted.
    pub utilization: f64,
    /// Number of clusters whose trainers were running.
    pub members: usize,
    /// Number of updates that the ledger accepted.
    pub counted: usize,
    /// Number of updates that were malformed.
    pub rejected: usize,
    /// The reason if there was no outer step.
    pub skipped: Option<String>,
    /// Norm of the aggregate.
    pub aggregate_norm: Option<f64>,
    /// Norm of the outer step.
    pub step_norm: Option<f64>,
    /// All clusters that have joined and not left.
    pub peers: Vec<PeerRecord>,
}

/// One cluster in an exchange.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PeerRecord {
    /// Its number.
    pub cluster: usize,
    /// What happened to its update.
    pub fate: PeerStatus,
    /// How often its trainer crashed.
    pub crashes: u64,
    /// The first exchange of its span, if it trained.
    pub span_start: Option<u64>,
    /// Virtual seconds from the start of the simulation until its update was ready.
    pub ready_s: Option<f64>,
    /// Length of its update in bytes.
    pub bytes: Option<u64>,
    /// Its mean loss since the previous exchange.
    pub loss: Option<f64>,
    /// Norm of its update.
    pub norm: Option<f64>,
    /// The factor for its update before the rule.
    pub clip: Option<f64>,
    /// Its weight in the aggregate, if the rule has weights.
    pub weight: Option<f64>,
    /// The scale of its update, in units of 1/255, if the drift limit has reduced it.
    pub scale: Option<u8>,
    /// Norm of the residual: what its update did not contain.
    pub residual_norm: Option<f64>,
    /// Why its update was rejected or is missing.
    pub why: Option<String>,
}

/// What happened to a cluster's update in an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerStatus {
    /// The ledger accepted its update.
    Counted,
    /// Its update was malformed, so no node held it.
    Rejected,
    /// The exchange closed without waiting for it.
    #[serde(rename = "late")]
    Straggler,
    /// It sent nothing.
    Silent,
    /// Its training reached a value that is not finite.
    Diverged,
    /// Its trainer has crashed, and was not back at the close.
    Down,
}

impl PeerRecord {
    /// The record of a cluster with this status and no other values.
    pub fn new(cluster: usize, fate: PeerStatus) -> Self {
        Self {
            cluster,
            fate,
            crashes: 0,
            span_start: None,
            ready_s: None,
            bytes: None,
            loss: None,
            norm: None,
            clip: None,
            weight: None,
            scale: None,
            residual_norm: None,
            why: None,
        }
    }
}
