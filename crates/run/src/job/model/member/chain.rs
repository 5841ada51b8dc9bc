//! Verifies an exported chain against a genesis file.

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node::ChainFile;
use neuroshard_protocol::consensus::verify_certificate;
use neuroshard_protocol::{Block, CertifiedLedger, Ledger, LedgerEvent, Seat};

use crate::job::ChainError;

/// Checks every certificate and applies every block. `visit` gets each block with its events and
/// the ledger after it. Returns the last ledger. A first ledger above height 0 is verified as in
/// state sync, against the founders' votes.
pub fn verify_chain<E: From<ChainError>>(
    chain: &mut ChainFile,
    genesis: &Genesis,
    mut visit: impl FnMut(&Block, &[LedgerEvent], &Ledger) -> Result<(), E>,
) -> Result<Ledger, E> {
    let mut ledger = chain.base.clone();
    let rules = ledger.rules();
    let sizes = rules.growth.sizes.iter().skip(1).map(|size| size.max_update_bytes);
    let sizes: Vec<u64> = std::iter::once(rules.max_update_bytes).chain(sizes).collect();
    let founding = genesis.rules(rules.outer_state, &sizes);
    let initial = Ledger::new(&founding);
    if rules != initial.rules() {
        return Err(ChainError::OtherFederation(genesis.hash()).into());
    }
    if ledger.height() == 0 && ledger != initial {
        return Err(ChainError::OtherStart.into());
    }
    let mut entry = chain.next_block().map_err(ChainError::from)?;
    let is_signed = |(block, certificate)| {
        let first = CertifiedLedger { snapshot: ledger.to_snapshot(), block, certificate };
        first.verify(&founding, &initial.members().validators()).is_ok()
    };
    if ledger.height() > 0 && !entry.clone().is_some_and(is_signed) {
        return Err(ChainError::UnknownStart(ledger.height()).into());
    }
    ledger.follow_model_history();
    while let Some((block, certificate)) = entry {
        let (next, events) = apply(&ledger, &block, &certificate)?;
        visit(&block, &events, &next)?;
        ledger = next;
        entry = chain.next_block().map_err(ChainError::from)?;
    }
    Ok(ledger)
}

/// The name of the member that had `key` on `seat`. A founder keeps its name when its key changes.
pub fn seat_name(genesis: &Genesis, seat: Seat, key: &PeerId) -> String {
    match genesis.members.get(seat.0 as usize) {
        Some(founder) => founder.name.clone(),
        None => format!("{:.8}", key.to_string()),
    }
}

fn apply(
    ledger: &Ledger,
    block: &Block,
    certificate: &[u8],
) -> Result<(Ledger, Vec<LedgerEvent>), ChainError> {
    let height = block.height;
    let validators = ledger.members().validators();
    verify_certificate(ledger.rules().federation, block, certificate, &validators)
        .map_err(|error| ChainError::NotCommitted { height, why: error.to_string() })?;
    let (next, events) = ledger.apply(block)?;
    let supply = next.supply();
    let parts = [supply.liquid, supply.deposited, supply.burnt];
    if parts.into_iter().map(u128::from).sum::<u128>() != u128::from(supply.minted) {
        return Err(ChainError::Supply(height));
    }
    Ok((next, events))
}
