//! The funds and grants that a successor inherits, and how they differ from its predecessor's.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_protocol::Amount;

/// The `balances` (in atoms) for a genesis file. If it has no room for all, that is an error,
/// unless the founder says that it `may_drop` the smallest.
pub(super) fn largest_balances(
    balances: BTreeMap<PeerId, u64>,
    may_drop: bool,
) -> Result<BTreeMap<PeerId, Amount>, Diagnostic> {
    let mut kept = Vec::from_iter(balances);
    kept.sort_by_key(|(_, atoms)| Reverse(*atoms));
    let mut dropped = kept.split_off(kept.len().min(MAX_BALANCES));
    dropped.retain(|(_, atoms)| *atoms > 0);
    if let Some((_, largest)) = dropped.first() {
        let loss = format!(
            "a genesis file has room for {MAX_BALANCES} balances, so the successor cannot have the \
             smallest {}: {} NEURO in all, and at most {} each",
            dropped.len(),
            Amount(dropped.iter().map(|(_, atoms)| *atoms).fold(0, u64::saturating_add)),
            Amount(*largest)
        );
        if !may_drop {
            let remedy = format!("to found it without them, pass {}", named("drop_small_balances"));
            return Err(Diagnostic::new(loss).with_remedy(remedy));
        }
        tracing::warn!("{loss}");
    }
    Ok(kept.into_iter().map(|(key, atoms)| (key, Amount(atoms))).collect())
}

/// How the balances of `successor` differ from the `old` ones (in atoms), one line each. `own` is
/// this member's key.
pub(super) fn balance_differences(
    old: &BTreeMap<PeerId, u64>,
    successor: &Genesis,
    own: &PeerId,
) -> Vec<String> {
    let before = |key: &PeerId| old.get(key).copied().unwrap_or(0);
    let after = |key: &PeerId| successor.balances.get(key).map_or(0, |amount| amount.0);
    let change =
        |key: &PeerId| format!("{} NEURO instead of {}", Amount(after(key)), Amount(before(key)));
    let keys = BTreeSet::from_iter(old.keys().chain(successor.balances.keys()));
    let mut changed = Vec::from_iter(keys.into_iter().filter(|key| before(key) != after(key)));
    if changed.is_empty() {
        return Vec::new();
    }
    changed.sort_by_key(|key| Reverse(before(key).abs_diff(after(key))));
    let gained = changed.iter().map(|key| after(key).saturating_sub(before(key)));
    let lost = changed.iter().map(|key| before(key).saturating_sub(after(key)));
    let mut lines = vec![format!(
        "balances that differ: {}, with {} NEURO added and {} removed",
        changed.len(),
        Amount(gained.fold(0, u64::saturating_add)),
        Amount(lost.fold(0, u64::saturating_add))
    )];
    let largest = changed.iter().take(SHOWN_BALANCES);
    lines.extend(largest.map(|key| format!("key {key} has {}", change(key))));
    if after(own) < before(own) {
        lines.push(format!("YOUR OWN FUNDS ARE LOWER: {}", change(own)));
    }
    lines
}

/// How the grants of the `new` members differ from those of the `old` ones, one line each.
pub(super) fn grant_differences(old: &[GenesisMember], new: &[GenesisMember]) -> Vec<String> {
    let name = |it: &GenesisMember| format!("{} (key {:.16})", it.name, it.key.to_string());
    let mut lines = Vec::new();
    for member in new {
        let grant = describe_grant(member);
        match old.iter().find(|it| it.key == member.key).map(describe_grant) {
            None => lines.push(format!("{} is new, with {grant}", name(member))),
            Some(before) if before != grant => {
                lines.push(format!("{} has {grant} instead of {before}", name(member)));
            }
            Some(_) => {}
        }
    }
    let gone = old.iter().filter(|member| new.iter().all(|it| it.key != member.key));
    lines.extend(gone.map(|member| format!("{} is left out", name(member))));
    lines
}

fn describe_grant(member: &GenesisMember) -> String {
    let mut fields = vec![format!("votes = {}, shares = {}", member.votes, member.shares)];
    fields.extend(member.private.then(|| "private = true".to_owned()));
    fields.join(", ")
}

/// A balance takes up to 91 bytes of a genesis file, which is limited to 1 MiB.
const MAX_BALANCES: usize = 10_000;
/// How many of the largest differences are listed.
const SHOWN_BALANCES: usize = 5;

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::SigningKey;

    use super::*;

    fn key(index: u64) -> PeerId {
        let mut secret = [0; 32];
        secret[..8].copy_from_slice(&index.to_le_bytes());
        SigningKey::from_secret(&secret).public_key()
    }

    #[test]
    fn the_smallest_balances_are_dropped_only_on_request_and_the_rest_fits() {
        let indices = 0..MAX_BALANCES as u64 + 2;
        let mut all = BTreeMap::from_iter(indices.map(|index| (key(index), u64::MAX - index)));
        assert!(largest_balances(all.clone(), false).is_err());
        let kept = largest_balances(all.clone(), true).unwrap();
        // An empty account is no loss.
        all.extend([0, 1].map(|index| (key(index), 0)));
        assert!(largest_balances(all, false).is_ok());
        assert_eq!(kept.len(), MAX_BALANCES);
        assert!(kept.values().all(|amount| u64::MAX - amount.0 < MAX_BALANCES as u64));
        let genesis = Genesis { balances: kept, ..Genesis::default() };
        assert!(genesis.to_toml().len() + 100_000 < 1 << 20);
    }

    #[test]
    fn a_loss_of_own_funds_is_named() {
        let old = BTreeMap::from([(key(0), 5), (key(1), 5)]);
        let mut successor = Genesis {
            balances: largest_balances(old.clone(), false).unwrap(),
            ..Genesis::default()
        };
        assert!(balance_differences(&old, &successor, &key(0)).is_empty());
        successor.balances = [(key(1), Amount(10))].into();
        for (own, has_lost) in [(0, true), (1, false)] {
            let lines = balance_differences(&old, &successor, &key(own)).join("\n");
            assert!(lines.starts_with("balances that differ: 2,"), "{lines}");
            assert_eq!(lines.contains("YOUR OWN FUNDS ARE LOWER"), has_lost, "{lines}");
        }
    }
}
