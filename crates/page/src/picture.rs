//! The picture of a federation: what became of each member's work in each round.

use crate::Severity;

/// Members by rounds. It is drawn under the loss curve, on the same axis.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Picture {
    /// The number of closed rounds.
    pub rounds: u64,
    /// One row for each member, including those that were removed.
    pub rows: Vec<PictureRow>,
}

/// One member's work.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PictureRow {
    /// The member's name.
    pub name: String,
    /// Whether this is the reader's own row.
    pub is_own: bool,
    /// What the member is doing now, such as "auditing anna" or "removed for fraud".
    pub state: String,
    /// The color of that state.
    pub severity: Severity,
    /// The round of the first cell.
    pub first_round: u64,
    /// One cell for each round. Nothing is drawn before the first or after the last.
    pub cells: Vec<RoundCell>,
}

/// What became of a member's work in one round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RoundCell {
    /// This node did not see the round, or the member had no seat then.
    #[default]
    Unknown,
    /// No update of this member counted.
    Absent,
    /// Its update counted, and nobody has replayed it.
    Used,
    /// Another member replayed it, and got identical bits.
    Replayed,
    /// The aggregation rule found it to be an outlier, and reduced its weight or left it out.
    DownWeighted,
    /// It was proven false.
    ProvenFalse,
}
