//! This member's signed statements. It never signs two receipts or outer states for one exchange.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::crypto::{Hash, PeerId, SigningKey};
use crate::protocol::{
    AuditFinding, AuditSampler, Ledger, Payload, Receipt, Transaction, UpdateBlob,
};

/// An update of this member's trainer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrainedUpdate {
    /// The exchange.
    pub exchange: u64,
    /// Its bytes.
    pub update: UpdateBlob,
    /// Inner steps.
    pub steps: u64,
    /// Tokens that these steps read.
    pub tokens: u64,
    /// Mean training loss, in millionths of a nat.
    pub loss_micronats: u64,
    /// For a private member: the privacy budget spent so far, in millionths.
    pub epsilon_millionths: Option<u64>,
    /// The requested batches per inner step.
    pub requested_batches: u8,
    /// The largest size of the model for which the trainer has memory.
    pub largest_size: u8,
    /// Root of the training state at the end of every segment of the steps.
    pub states: Vec<Hash>,
    /// Hash of the member's own state, which it carries into its next round.
    pub state: Option<Hash>,
    /// Whether the steps began with the agreed weights alone.
    pub is_fresh: bool,
}

/// How many bytes of an update came from each member.
pub type UpdateSenders = BTreeMap<PeerId, u64>;

/// The member's statements about the exchanges that the ledger knows.
pub(super) struct Statements {
    key: Arc<SigningKey>,
    federation: Hash,
    /// Which updates this member audits, and which of its receipts have a forced error.
    pub sampler: AuditSampler,
    receipts: BTreeMap<u64, Transaction>,
    outer_states: BTreeMap<u64, Transaction>,
    /// Updates that the member has, by exchange, and those of them that it has not stated yet.
    held: BTreeMap<u64, BTreeSet<Hash>>,
    unstated: BTreeMap<u64, BTreeMap<Hash, UpdateSenders>>,
}

/// Statements about exchanges further back are forgotten. The ledger does not accept them any more.
const KEPT: usize = 256;

impl Statements {
    /// `said` are the persisted statements. Those of other keys are ignored.
    pub fn new(key: Arc<SigningKey>, federation: Hash, said: Vec<Transaction>) -> Self {
        let (receipts, outer_states) = Default::default();
        let (held, unstated) = Default::default();
        let sampler = AuditSampler::new(&key, federation);
        let mut statements =
            Self { key, federation, sampler, receipts, outer_states, held, unstated };
        let own = statements.key.public_key();
        for transaction in said.into_iter().filter(|transaction| transaction.member() == own) {
            statements.remember(transaction);
        }
        statements
    }

    /// Those that may not be in a block yet.
    pub fn all(&self) -> Vec<Transaction> {
        self.receipts.values().chain(self.outer_states.values()).cloned().collect()
    }

    /// The receipt of a new update. `None` if there is one for this exchange.
    pub fn publish(&mut self, trained: TrainedUpdate, ledger: &Ledger) -> Option<Transaction> {
        let TrainedUpdate { exchange, update, steps, tokens, .. } = trained;
        let TrainedUpdate { loss_micronats, requested_batches, states, .. } = trained;
        let TrainedUpdate { epsilon_millionths, largest_size, state, is_fresh, .. } = trained;
        if self.receipts.contains_key(&exchange) {
            return None;
        }
        let member = ledger.members().get(&self.key.public_key());
        let known = member.and_then(|member| member.last_receipt);
        // After a loss of the directory, only the ledger knows the earlier receipts.
        if known.is_some_and(|(number, _)| number >= exchange) {
            return None;
        }
        let forces_error = ledger.rules().audit_percent > 0 && self.sampler.forces_error(exchange);
        let receipt = Receipt {
            exchange,
            previous: self.last_receipt(known, ledger),
            update,
            steps,
            tokens,
            loss_micronats: loss_micronats.saturating_add(u64::from(forces_error)),
            epsilon_millionths,
            requested_batches,
            largest_size,
            states,
            state,
            is_fresh,
            audit_secret: AuditSampler::commitment(&self.sampler.secret(exchange)),
        };
        Some(self.sign(Payload::Receipt(receipt)))
    }

    /// Contests findings about this member's updates that miss a forced error or report a false
    /// one.
    pub fn contest(&self, ledger: &Ledger) -> Vec<Transaction> {
        let own = self.key.public_key();
        let mut contested = Vec::new();
        for (&exchange, record) in ledger.exchanges() {
            let Some((&receipt, update)) = record.update_from(&own) else { continue };
            // The member's previous key may have forced an error.
            let secret = self.sampler.secret(exchange);
            if update.receipt.audit_secret != AuditSampler::commitment(&secret) {
                continue;
            }
            let (finding, wrong) = match self.sampler.forces_error(exchange) {
                true => (AuditFinding::ForcedError, AuditFinding::Equal),
                false => (AuditFinding::Equal, AuditFinding::ForcedError),
            };
            if update.findings.values().any(|found| *found == wrong) {
                let payload = Payload::Audited { exchange, receipt, finding, secret: None };
                contested.push(Transaction::new(&self.key, self.federation, payload));
            }
        }
        contested.retain(|transaction| ledger.check(transaction).is_ok());
        contested
    }

    /// The receipt that a new one must reference. `known` is the last in the ledger; later ones may
    /// be pending, unless they have expired or follow one that will never commit.
    fn last_receipt(&self, known: Option<(u64, Hash)>, ledger: &Ledger) -> Option<Hash> {
        let oldest = ledger.exchanges().keys().next().copied().unwrap_or(0);
        let first = known.map_or(0, |(number, _)| number.saturating_add(1)).max(oldest);
        let mut last = known.map(|(_, receipt)| receipt);
        for transaction in self.receipts.range(first..).map(|(_, transaction)| transaction) {
            if let Payload::Receipt(receipt) = &transaction.payload
                && receipt.previous == last
            {
                last = Some(transaction.id());
            }
        }
        last
    }

    /// States the outer state after an exchange. `None` if the member has stated one.
    pub fn state_outer(&mut self, exchange: u64, hash: Hash) -> Option<Transaction> {
        match self.outer_states.contains_key(&exchange) {
            true => None,
            false => Some(self.sign(Payload::OuterState { exchange, hash })),
        }
    }

    /// Notes that the member has an update, and from whom.
    pub fn hold(&mut self, exchange: u64, receipt: Hash, senders: UpdateSenders) {
        if self.held.entry(exchange).or_default().insert(receipt) {
            self.unstated.entry(exchange).or_default().insert(receipt, senders);
        }
    }

    /// Whether [`Self::hold`] was called for this update.
    pub fn holds(&self, exchange: u64, receipt: &Hash) -> bool {
        self.held.get(&exchange).is_some_and(|receipts| receipts.contains(receipt))
    }

    /// Whether the member has stated the outer state after an exchange.
    pub fn has_stated(&self, exchange: u64) -> bool {
        self.outer_states.contains_key(&exchange)
    }

    /// One statement for each exchange with updates that the member has not stated yet.
    pub fn take_held(&mut self, ledger: &Ledger) -> Vec<Transaction> {
        self.held.retain(|&exchange, _| exchange >= ledger.first_open());
        let unstated = std::mem::take(&mut self.unstated).into_iter();
        let unstated = unstated.filter(|(exchange, _)| *exchange >= ledger.first_open());
        unstated
            .map(|(exchange, updates)| {
                let mut received = UpdateSenders::new();
                for (sender, bytes) in updates.values().flatten() {
                    *received.entry(*sender).or_default() += bytes;
                }
                let receipts = updates.into_keys().collect();
                let received = received.into_iter().collect();
                let payload = Payload::Held { exchange, receipts, received };
                Transaction::new(&self.key, self.federation, payload)
            })
            .collect()
    }

    /// States that the first open exchange has timed out.
    pub fn late(&self, ledger: &Ledger) -> Option<Transaction> {
        let exchange = ledger.first_open();
        let late = Transaction::new(&self.key, self.federation, Payload::Late { exchange });
        ledger.check(&late).is_ok().then_some(late)
    }

    fn sign(&mut self, payload: Payload) -> Transaction {
        let transaction = Transaction::new(&self.key, self.federation, payload);
        self.remember(transaction.clone());
        transaction
    }

    fn remember(&mut self, transaction: Transaction) {
        let (all, exchange) = match &transaction.payload {
            Payload::Receipt(receipt) => (&mut self.receipts, receipt.exchange),
            Payload::OuterState { exchange, .. } => (&mut self.outer_states, *exchange),
            _ => return,
        };
        // The first statement stands.
        all.entry(exchange).or_insert(transaction);
        while all.len() > KEPT {
            all.pop_first();
        }
    }
}
