//! Protocol upgrades, activated at a block that the members vote on.

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Ledger, LedgerEvent, Refusal, RefusalReason};

/// The newest rules version that this program implements. Older ones stay supported.
pub const RULES_VERSION: u32 = 1;
/// The minimum number of blocks between a proposal and its activation, so that operators can
/// upgrade.
pub const UPGRADE_NOTICE: u64 = 1000;

/// A switch to another rules version at a given block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RulesUpgrade {
    /// The version.
    pub version: u32,
    /// The block at which it activates.
    pub block: u64,
}

impl Ledger {
    /// The version of the rules that the last block has followed.
    pub fn rules_version(&self) -> u32 {
        self.version
    }

    /// The version on which the members have agreed for a later block.
    pub fn upgrade(&self) -> Option<RulesUpgrade> {
        self.upgrade
    }

    /// The agreed upgrade, if this program does not implement it. The node must stop before it.
    pub fn unknown_upgrade(&self) -> Option<RulesUpgrade> {
        self.upgrade.filter(|upgrade| upgrade.version > RULES_VERSION)
    }

    /// Whether this program can apply the next block.
    pub fn check_version(&self) -> Result<(), Refusal> {
        let next = self.height.saturating_add(1);
        match self.unknown_upgrade() {
            Some(RulesUpgrade { version, block }) if block <= next => {
                Err(Refusal::Version { version, block })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn examine_upgrade(&self, upgrade: RulesUpgrade) -> Result<(), RefusalReason> {
        if upgrade.version <= self.version {
            return Err(RefusalReason::OldVersion { now: self.version });
        }
        let least = self.height.saturating_add(1 + UPGRADE_NOTICE);
        match upgrade.block < least {
            true => Err(RefusalReason::UpgradeTooSoon { least }),
            false => Ok(()),
        }
    }

    /// Activates the new version if the next block is its first. The ledger before that block is
    /// the same for every program.
    pub(super) fn begin_version(&mut self, events: &mut Vec<LedgerEvent>) {
        let next = self.height.saturating_add(1);
        if let Some(RulesUpgrade { version, .. }) = self.upgrade.filter(|u| u.block <= next) {
            (self.version, self.upgrade) = (version, None);
            events.push(LedgerEvent::RulesChanged { version });
        }
    }

    /// Schedules or reschedules an upgrade that more than two thirds of the stake back.
    pub(super) fn agree_on_upgrade(&mut self, events: &mut Vec<LedgerEvent>) {
        let agreed = self.members.values().find_map(|member| {
            let upgrade = member.upgrade?;
            self.is_decided(|_, other| other.upgrade == Some(upgrade)).then_some(upgrade)
        });
        if let Some(upgrade) = agreed {
            self.upgrade = Some(upgrade);
            self.members.values_mut().for_each(|member| member.upgrade = None);
            events.push(LedgerEvent::UpgradeAgreed(upgrade));
        }
    }
}
