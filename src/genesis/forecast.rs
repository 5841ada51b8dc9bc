//! Cost model of an exchange for a federation of any size. docs/SCALING.md has tables.

use serde::Serialize;

use super::FederationConfig;
use crate::codec::{BLOCK, Codec, Codes};
use crate::crypto::{Hash, SigningKey};
use crate::protocol::consensus::{SignedVote, Vote, VoteStep};
use crate::protocol::{
    MAX_BLOCK_BYTES, MAX_TRANSACTIONS, Payload, Receipt, Transaction, UpdateBlob,
};
use crate::rng::{Address, Purpose, fill_normal};

/// The maximum number of validators, and of members that exchange updates directly. More members
/// form groups, which exchange one aggregate each.
pub const GROUP_SIZE: u64 = 64;

/// The maximum of inner steps per round. Beyond it, clusters hardly learn from each other.
const LONGEST_ROUND: u64 = 500;

/// The cost of one exchange. Bytes are for the busiest member, in its busier direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ExchangeForecast {
    /// Number of members.
    pub members: u64,
    /// Number of groups.
    pub groups: u64,
    /// Updates and aggregates that a member sends to others, or receives.
    pub update_bytes: u64,
    /// Blocks, statements and votes that a validator sends, or receives.
    pub block_bytes: u64,
    /// Signatures that a validator checks.
    pub signatures: u64,
    /// Updates on disk of a node: it keeps those of the last exchanges for others.
    pub disk_bytes: u64,
}

impl ExchangeForecast {
    /// The cost for `members` members (1 or more) whose updates have `update_bytes` bytes.
    pub fn new(members: u64, update_bytes: u64) -> Self {
        let groups = members.div_ceil(GROUP_SIZE).max(1);
        let in_group = members.div_ceil(groups);
        let validators = members.min(GROUP_SIZE);
        let from_others = (in_group - 1) + (groups - 1);
        let sizes = StatementSizes::new(in_group);
        // With groups, everybody also states the aggregate of its own.
        let hashes = if groups > 1 { 2 } else { 1 };
        let said = sizes.receipt + sizes.held + hashes * sizes.outer_state;
        let (said, statements) = (members * said, members * (2 + hashes));
        let blocks = said.div_ceil(MAX_BLOCK_BYTES as u64);
        let blocks = blocks.max(statements.div_ceil(MAX_TRANSACTIONS as u64)).max(LEAST_BLOCKS);
        // Each validator prevotes and precommits every block, and sends both to all others.
        let votes = 2 * blocks * (validators - 1) * sizes.vote;
        // Validators divide the work of sending every block to everybody.
        let sent = votes + (said * (members - 1)).div_ceil(validators);
        // A statement comes twice: from its member, and in a block.
        let received = votes + 2 * said;
        Self {
            members,
            groups,
            update_bytes: from_others * update_bytes,
            block_bytes: sent.max(received),
            signatures: statements + 2 * blocks * validators,
            disk_bytes: FederationConfig::default().kept_exchanges
                * (in_group + groups - 1)
                * update_bytes,
        }
    }

    /// Duration of the exchange, given a member's bandwidth in bits per second in each direction.
    pub fn seconds(&self, bits_per_s: f64) -> f64 {
        8.0 * (self.update_bytes + self.block_bytes) as f64 / bits_per_s
    }

    /// The best round length (10 to 500) for inner steps of `step_s` seconds and a bandwidth in
    /// bits per second.
    ///
    /// Long rounds cost loss; short ones cost time, because members wait for each exchange. An `x`
    /// times longer round costs `3% * ln(x)` in loss, and `x` times fewer tokens cost `12% * ln(x)`
    /// (measured in docs/SCALING.md). The optimum is to compute 3 times as long as the exchange
    /// takes.
    pub fn best_inner_steps(&self, bits_per_s: f64, step_s: f64) -> u64 {
        let steps = 3.0 * (self.seconds(bits_per_s) + BLOCKS_S) / step_s;
        // Shorter rounds were not measured, and differences below ten steps do not matter.
        10 * (steps / 10.0).ceil().clamp(1.0, LONGEST_ROUND as f64 / 10.0) as u64
    }
}

/// The typical size in bytes of an update with `elements` elements. Sparse codecs, whose size
/// depends on the values, are measured on random numbers.
pub fn usual_update_bytes(codec: &dyn Codec, elements: u64) -> u64 {
    let mut values = vec![0.0; BLOCK];
    fill_normal(
        Address { seed: 1, purpose: Purpose::Simulation, step: 0, index: 0 },
        1.0,
        &mut values,
    );
    let (mut codes, mut block) = (Codes::default(), Vec::new());
    codec.encode(&values, &mut codes, &mut block);
    let bytes = u128::from(elements) * block.len() as u128 / BLOCK as u128;
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Encoded sizes of a member's statements in an exchange.
struct StatementSizes {
    receipt: u64,
    held: u64,
    outer_state: u64,
    vote: u64,
}

impl StatementSizes {
    /// Sizes for `updates` updates that everybody holds.
    fn new(updates: u64) -> Self {
        let (key, hash) = (SigningKey::from_secret(&[1; 32]), Hash([0; 32]));
        let size = |payload| encoded_bytes(&Transaction::new(&key, hash, payload));
        let receipt = Receipt {
            exchange: 0,
            previous: Some(hash),
            update: UpdateBlob { hash, size_bytes: 0 },
            steps: 0,
            tokens: 0,
            loss_micronats: 0,
            epsilon_millionths: None,
            requested_batches: 1,
            largest_size: 0,
            states: vec![hash],
            state: Some(hash),
            is_fresh: false,
            audit_secret: hash,
        };
        let vote = Vote { height: 1, round: 0, step: VoteStep::Precommit, block: Some(hash) };
        Self {
            receipt: size(Payload::Receipt(receipt)),
            held: size(Payload::Held {
                exchange: 0,
                receipts: vec![hash; updates as usize],
                received: vec![(key.public_key(), 0); updates as usize],
            }),
            outer_state: size(Payload::OuterState { exchange: 0, hash }),
            vote: encoded_bytes(&SignedVote::new(&key, hash, vote)),
        }
    }
}

fn encoded_bytes(value: &impl borsh::BorshSerialize) -> u64 {
    borsh::object_length(value).unwrap_or(0) as u64
}

/// An exchange needs one block each for receipts, `Held` statements and outer-state hashes.
const LEAST_BLOCKS: u64 = 3;
/// Their latency, measured on one machine (docs/results/2026-12-20-federation.md).
const BLOCKS_S: f64 = 0.7;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_receive_what_they_need_and_no_more() {
        let updates = |members| ExchangeForecast::new(members, 1000).update_bytes / 1000;
        assert_eq!([1, 2, 64].map(updates), [0, 1, 63]);
        // Two groups of 33, then of 64; sixty-four groups of 64.
        assert_eq!([66, 128, 4096].map(updates), [32 + 1, 63 + 1, 63 + 63]);
        let one = ExchangeForecast::new(4, 125_000_000);
        assert!((one.seconds(1e9) - 3.0).abs() < 0.01, "{one:?}");
    }

    #[test]
    fn rounds_are_as_long_as_their_exchange_needs() {
        let exchange = ExchangeForecast::new(4, 125_000_000);
        // 3 * (3 + 0.7) s
        assert_eq!(
            [0.1, 1.0, 1e-6].map(|step_s| exchange.best_inner_steps(1e9, step_s)),
            [120, 20, 500]
        );
        assert_eq!(exchange.best_inner_steps(1e6, 1.0), LONGEST_ROUND);
    }
}
