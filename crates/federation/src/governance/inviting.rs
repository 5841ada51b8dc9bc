//! Invites a new member or volunteers to a running federation.

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node as node;
use neuroshard_node::{InvitationTerms, JoinAddress, JoinCodes, MemberList};
use neuroshard_protocol::Grant;
use neuroshard_run::job::{Error, FederationError};
use neuroshard_train::StopSignal;

use super::agenda::LedgerView;
use super::tolerance::ToleranceChange;
use crate::node_dir::{LockedPart, NodeDir};

/// What an invitation offers: the arguments of `neuroshard federation invite`.
#[derive(Clone, Copy, Debug)]
pub struct InvitationConfig {
    /// How many hours it is valid. Default: 48.
    pub hours: u64,
    /// The only key that can use it. Default: any, so treat the invitation like a password.
    pub only_for: Option<PeerId>,
    /// The invitee's votes. Default: none, so that its absence cannot halt the chain.
    pub votes: u32,
    /// Its shares, each of which is one batch per inner step. Default: 1.
    pub shares: u16,
    /// Whether it trains on text of its own, which nobody can audit. Default: no.
    pub is_private: bool,
    /// Whether a private member is invited although the federation has no privacy budget. It can
    /// then join only if it agrees to publish updates without noise. Default: no.
    pub without_noise: bool,
}

impl Default for InvitationConfig {
    fn default() -> Self {
        Self {
            hours: 48,
            only_for: None,
            votes: 0,
            shares: 1,
            is_private: false,
            without_noise: false,
        }
    }
}

impl InvitationConfig {
    /// Refuses what no invitee could use in the federation of `genesis`.
    fn check(&self, genesis: &Genesis) -> Result<(), Error> {
        if self.hours == 0 {
            return Err(Error::invalid(
                &named("hours"),
                "it would expire at once; give at least 1",
            ));
        }
        let has_noise = genesis.privacy.is_on();
        if self.without_noise && (has_noise || !self.is_private) {
            let reason = "is only for a private member of a federation without a privacy budget";
            return Err(Error::invalid(&named("without_noise"), reason));
        }
        let steps = genesis.privacy_steps();
        if self.is_private && has_noise && steps.spent >= steps.total {
            let problem = "earlier federations have spent the whole privacy budget, so a private \
                           member could not train";
            return Err(Diagnostic::new(problem).with_remedy("found a new federation").into());
        }
        if self.is_private && !has_noise && !self.without_noise {
            let problem = "this federation has no privacy budget, so a private member's updates \
                           would have no noise, and it would refuse to join";
            let remedy = format!(
                "no amendment can add one, so found a federation with {}. If the invitee accepts \
                 that its text may be revealed, add {}",
                named("privacy.epsilon").with(8),
                named("without_noise")
            );
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        Ok(())
    }

    fn grant(&self) -> Grant {
        Grant {
            votes: self.votes,
            shares: self.shares,
            is_private: self.is_private,
            ..Grant::TRAINER
        }
    }
}

/// Only a validator can invite. Its node proposes the admission once the invitee connects.
impl NodeDir {
    /// What the invitee's admission would do to the fault tolerance, if it happened now. `None` if
    /// the invitation is for the key of a member, which then keeps its grant.
    ///
    /// # Errors
    /// [`FederationError::CannotAmend`] if the grant is invalid, or the federation is full;
    /// [`FederationError::Node`] if the node has never run; others if no invitee could use it.
    pub fn tolerance_after_invitation(
        &self,
        config: &InvitationConfig,
    ) -> Result<Option<ToleranceChange>, Error> {
        let LedgerView { genesis, ledger, names, .. } = LedgerView::open(self)?;
        config.check(&genesis)?;
        let members = ledger.members();
        // Any key that no member has can stand in for the bearer of an invitation.
        let is_unused = |key: &PeerId| key.is_valid_key() && !members.contains_key(key);
        let key = config.only_for.or_else(|| (1..).map(PeerId::from_index).find(is_unused));
        let Some(invitee) = key.filter(|key| !members.contains_key(key)) else { return Ok(None) };
        // A key that this member backs as a replacement gets no seat of its own.
        let inviter = members.by_key(&self.signing_key()?.public_key());
        let backed = inviter.iter().flat_map(|it| ledger.proposals().backed_by(it.seat));
        if backed.flat_map(|it| it.members.values()).any(|change| change.key == Some(invitee)) {
            return Ok(None);
        }
        let amendment = ledger.invitation(invitee, config.grant());
        let name =
            |key: &PeerId| if *key == invitee { "the invitee".into() } else { names.name(key) };
        let change = ToleranceChange::of_amendment(&genesis, &ledger, &amendment, &name);
        Ok(change.map_err(|error| FederationError::CannotAmend(error.into()))?)
    }

    /// Creates a single-use [invitation](crate::NodeConfig::invitation). Check
    /// [`Self::tolerance_after_invitation`] first.
    ///
    /// # Errors
    /// [`FederationError::Node`] if this member has no votes, the grant is empty, or the node has
    /// never run; others if no invitee could use it, such as a private one without noise.
    pub fn invite(&self, config: &InvitationConfig) -> Result<String, Error> {
        self.open_for_writing()?;
        let genesis = self.genesis()?;
        config.check(&genesis)?;
        let key = self.signing_key()?;
        let grant = config.grant();
        let terms = InvitationTerms { hours: config.hours, only_for: config.only_for, grant };
        let invitation = node::invite(self.path(), &genesis, &key, terms)?;
        let relays = invitation.relays.iter().flat_map(|relay| &relay.addresses);
        if invitation.addresses.iter().chain(relays).all(NodeAddress::is_private) {
            tracing::warn!(
                "this invitation has only private addresses ({}); for an invitee in another \
                 network, restart the node with {advertise} HOST:PORT and invite again",
                NodeAddress::list(&invitation.addresses),
                advertise = named("advertise")
            );
        }
        Ok(invitation.to_text(&key))
    }

    /// The join address of the volunteer with this `name`, which admits the first key that applies
    /// with it. The name [`PUBLIC_CODE`](neuroshard_node::PUBLIC_CODE) admits anybody. Its
    /// users wait until an amendment has granted this member
    /// [places](neuroshard_protocol::MemberChange::places).
    ///
    /// A further call returns the same address, and readmits a volunteer that has failed a check.
    ///
    /// # Errors
    /// [`FederationError::Node`] if the name is invalid, or the node has never run.
    pub fn join_address(&self, name: &str) -> Result<String, Error> {
        self.issue_code(name, None)
    }

    /// As [`Self::join_address`], for this `key` only. From now on the key counts as having a
    /// personal code, also if it goes on using the public address.
    ///
    /// # Errors
    /// Also [`FederationError::Node`] if the key has another name.
    pub fn name_volunteer(&self, name: &str, key: PeerId) -> Result<String, Error> {
        self.issue_code(name, Some(key))
    }

    fn issue_code(&self, name: &str, key: Option<PeerId>) -> Result<String, Error> {
        let genesis = self.genesis()?;
        if genesis.federation.data_bundle.is_none() {
            let reason = "is not set, so volunteers could not download the dataset; found the \
                federation with `federation create`";
            return Err(Error::invalid("federation.data_bundle", reason));
        }
        let _lock = self.lock(LockedPart::Codes, &StopSignal::new())?;
        let addresses = self.addresses_for_volunteers()?;
        if addresses.iter().all(NodeAddress::is_private) {
            tracing::warn!(
                "this node has only private addresses; for volunteers in other networks, restart \
                 it with {advertise} HOST:PORT {relay} 443",
                advertise = named("advertise"),
                relay = named("relay")
            );
        }
        let host = self.signing_key()?.public_key();
        let code = JoinCodes::new(self.path()).issue(name, key)?;
        Ok(JoinAddress { addresses, host, code }.to_string())
    }

    /// The join address with the public code, if the operator has issued one.
    #[doc(hidden)]
    pub fn public_join_address(&self) -> Result<Option<String>, Error> {
        let Some(code) = JoinCodes::new(self.path()).public_code()? else { return Ok(None) };
        let addresses = self.addresses_for_volunteers()?;
        let host = self.signing_key()?.public_key();
        Ok(Some(JoinAddress { addresses, host, code }.to_string()))
    }

    /// This node's public addresses, or its private ones if it has no other.
    fn addresses_for_volunteers(&self) -> Result<Vec<NodeAddress>, Error> {
        let mut addresses =
            MemberList::read(self.path()).ok_or(node::Error::NotStarted)?.own_addresses;
        if !addresses.iter().all(NodeAddress::is_private) {
            addresses.retain(|address| !address.is_private());
        }
        Ok(NodeAddress::bounded(addresses))
    }

    /// Revokes the join address with this name. Its users lose their places at the next close.
    ///
    /// # Errors
    /// [`FederationError::Node`] if there is no such code.
    pub fn revoke_join_address(&self, name: &str) -> Result<(), Error> {
        let _lock = self.lock(LockedPart::Codes, &StopSignal::new())?;
        Ok(JoinCodes::new(self.path()).revoke(name)?)
    }
}
