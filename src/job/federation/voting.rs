//! Proposes amendments to a running federation, and votes for them.

use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::aggregate::Clip;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node::node;
use neuroshard_protocol::{
    Amendment, Amount, ByzantineFraction, LearningRate, Ledger, Member, Payload, Proposal,
    RulesUpgrade, TrainingChanges,
};
use neuroshard_train::train::StopSignal;

use super::changes::add_setting;
use super::contribution::MixtureFiles;
use super::{Changes, DatasetEvent, FederationError, Names, NodeDir, node_history};
use crate::job::Error;

/// What the members can vote on, and the settings in force.
#[derive(Clone, Debug, PartialEq)]
pub struct Agenda {
    /// The open round.
    pub round: u64,
    /// The settings that can be amended, one line each, with all accepted changes.
    pub settings: Vec<String>,
    /// The rounds to which this node can roll back, oldest first.
    pub restore_points: Vec<u64>,
    /// The amendments that at least one member backs.
    pub proposals: Vec<OpenProposal>,
    /// The members that propose a new version of the ledger's rules, by name.
    pub upgrades: Vec<(String, RulesUpgrade)>,
}

/// An amendment that is open for votes.
#[derive(Clone, Debug, PartialEq)]
pub struct OpenProposal {
    /// What [`NodeDir::vote`] takes.
    pub id: String,
    /// What it would change, one line each.
    pub changes: Vec<String>,
    /// The names of the members that back it.
    pub backers: Vec<String>,
    /// Their share of all stake, from 0 to 1. It needs more than two thirds.
    pub stake_share: f64,
}

/// The state of an amendment after this member's vote.
#[derive(Clone, Debug, PartialEq)]
pub struct VoteOutcome {
    /// What the other members pass to [`NodeDir::vote`].
    pub id: String,
    /// The proposal while it needs more votes. `None` once it is accepted.
    pub open: Option<OpenProposal>,
    /// The ID of the amendment that this member backed before, and no longer does.
    pub replaced: Option<String>,
}

impl VoteOutcome {
    /// Whether members with more than two thirds of the stake have backed the amendment.
    pub fn is_accepted(&self) -> bool {
        self.open.is_none()
    }
}

/// Progress of [`NodeDir::propose`] and [`NodeDir::vote`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum VoteEvent<'a> {
    /// A proposed dataset is being prepared or downloaded.
    Dataset(DatasetEvent<'a>),
    /// The amendment is valid, and the member is about to sign its vote.
    Voting {
        /// The amendment's ID.
        id: &'a str,
        /// What it would change, one line each.
        changes: &'a [String],
    },
    /// The vote is in the block with this height.
    Committed(u64),
}

/// What [`NodeDir::withdraw_vote`] has undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Withdrawal {
    /// The vote, in the block with this height, and any download for it.
    Vote(u64),
    /// Only the download of a proposed dataset, because the vote was not cast yet.
    Download,
}

/// Governance. The node must be running, except for [`Self::agenda`]. A member backs one amendment
/// at a time, and accepting one clears all votes.
impl NodeDir {
    /// Proposes an amendment, and casts this member's vote for it. Blocks until the vote is
    /// committed. `stop` ends the wait for a dataset's download.
    ///
    /// # Errors
    /// [`Error::InvalidSettings`] for a setting that cannot be amended;
    /// [`FederationError::CannotAmend`] if the ledger's rules forbid the amendment;
    /// [`FederationError::Node`] if the node is not running, or commits no block for two minutes.
    pub fn propose(
        &self,
        changes: &Changes,
        stop: &StopSignal,
        observer: impl Fn(VoteEvent<'_>) + Sync,
    ) -> Result<VoteOutcome, Error> {
        node::access::deny_writes_by_others();
        let mut voter = Voter::open(self)?;
        let mut amendment = voter.resolve(changes)?;
        if let Some((text, weight)) = &changes.data {
            let report = |event: DatasetEvent<'_>| observer(VoteEvent::Dataset(event));
            let files = MixtureFiles { dir: self, stop, observer: &report };
            let contributor = voter.first_key(self.signing_key()?.public_key());
            let before = voter.ledger.sources().to_vec();
            let sources = files.with_text(&before, text, *weight, contributor)?;
            amendment.training.sources = Some(sources);
            // The preparation can take hours.
            voter = Voter::open(self)?;
            if voter.ledger.sources() != before {
                return Err(FederationError::Superseded.into());
            }
        }
        // The ledger would take this for a withdrawal.
        if amendment == Amendment::default() {
            return Err(Error::invalid("changes", "the proposal changes nothing"));
        }
        voter.back(&amendment, &observer)
    }

    /// Backs the proposal with this ID. If it adds a dataset, the node first downloads and verifies
    /// that; `stop` ends the wait. Succeeds without a vote if it is the last accepted amendment.
    ///
    /// # Errors
    /// [`FederationError::UnknownProposal`], [`FederationError::UnusableDataset`], and those of
    /// [`Self::propose`].
    pub fn vote(
        &self,
        id: &str,
        stop: &StopSignal,
        observer: impl Fn(VoteEvent<'_>) + Sync,
    ) -> Result<VoteOutcome, Error> {
        node::access::deny_writes_by_others();
        let mut voter = Voter::open(self)?;
        // The proposer's node may have committed its block a moment before this one.
        let deadline = Instant::now() + PROPOSAL_DELAY;
        while voter.find(id).is_none() && !voter.has_accepted(id) && Instant::now() < deadline {
            sleep(POLL_PERIOD);
            voter = Voter::open(self)?;
        }
        if let Some(sources) = voter.find(id).and_then(|it| it.training.sources.as_deref()) {
            let report = |event: DatasetEvent<'_>| observer(VoteEvent::Dataset(event));
            MixtureFiles { dir: self, stop, observer: &report }.fetch_all(sources)?;
            // The others may have decided during the download.
            voter = Voter::open(self)?;
        }
        if let Some(amendment) = voter.find(id) {
            return voter.back(amendment, &observer);
        }
        if voter.has_accepted(id) {
            return Ok(VoteOutcome { id: id.to_owned(), open: None, replaced: None });
        }
        Err(FederationError::UnknownProposal(id.to_owned()).into())
    }

    /// Withdraws this member's vote, and ends the download of a proposed dataset.
    ///
    /// # Errors
    /// [`FederationError::Node`] if there is neither, or the node is not running.
    pub fn withdraw_vote(&self) -> Result<Withdrawal, Error> {
        node::access::deny_writes_by_others();
        let voter = Voter::open(self)?;
        let history = node_history(self.path());
        let requested = history.requested_bundles()?;
        for bundle in &requested {
            history.end_request(*bundle)?;
        }
        if !requested.is_empty() && voter.own_vote()?.is_none() {
            return Ok(Withdrawal::Download);
        }
        Ok(Withdrawal::Vote(voter.submit(&Amendment::default())?))
    }

    /// Proposes a new version of the ledger's rules. It is scheduled once members with more than
    /// two thirds of the stake propose the same. Returns the height of the proposal's block.
    ///
    /// # Errors
    /// [`FederationError::Node`] if the ledger refuses it, or the node is not running.
    pub fn propose_upgrade(&self, upgrade: RulesUpgrade) -> Result<u64, Error> {
        self.submit(&self.signing_key()?, |height| Payload::Upgrade { upgrade, height })
    }

    /// The open proposals, the current settings and the restore points.
    ///
    /// # Errors
    /// If the node has never run.
    pub fn agenda(&self) -> Result<Agenda, Error> {
        Ok(Voter::open(self)?.agenda())
    }
}

/// A member's view of its federation after one block.
struct Voter<'a> {
    dir: &'a NodeDir,
    genesis: Genesis,
    ledger: Ledger,
    names: Names,
}

impl<'a> Voter<'a> {
    fn open(dir: &'a NodeDir) -> Result<Self, Error> {
        let genesis = dir.genesis()?;
        let names = Names::read(dir.path()).with_genesis(&genesis);
        Ok(Self { dir, genesis, ledger: dir.ledger()?, names })
    }

    /// The amendment for all of `changes` but the data.
    fn resolve(&self, changes: &Changes) -> Result<Amendment, Error> {
        let member = |name: &String| Ok::<_, Error>(self.first_key(self.names.find(name)?));
        let mut amendment = Amendment::default();
        for setting in &changes.settings {
            add_setting(&mut amendment, setting, self.ledger.rules())?;
        }
        for (name, Amount(stake)) in &changes.stakes {
            amendment.stakes.push(Member { id: member(name)?, stake: *stake });
        }
        amendment.stakes.sort_by_key(|member| member.id);
        amendment.remove = changes.remove.as_ref().map(member).transpose()?;
        amendment.reinstate = changes.reinstate.as_ref().map(member).transpose()?;
        if let Some((name, auditors)) = &changes.private_member {
            let auditors = auditors.iter().map(member).collect::<Result<_, _>>()?;
            amendment.private_member = Some((member(name)?, auditors));
        }
        amendment.rollback = changes.rollback.map(|round| self.restore_point(round)).transpose()?;
        Ok(amendment)
    }

    /// How an amendment names the member with this node key.
    fn first_key(&self, id: PeerId) -> PeerId {
        self.ledger.members().get(&id).map_or(id, |member| member.first_key)
    }

    fn find(&self, id: &str) -> Option<&Amendment> {
        let mut amendments = self.ledger.proposals().into_iter().map(|it| it.amendment);
        amendments.find(|amendment| amendment.short_id() == id)
    }

    fn has_accepted(&self, id: &str) -> bool {
        self.ledger.last_amendment().is_some_and(|last| last.short_id() == id)
    }

    fn own_vote(&self) -> Result<Option<&Amendment>, Error> {
        let own = self.ledger.members().get(&self.dir.signing_key()?.public_key());
        Ok(own.and_then(|member| member.proposes.as_deref()))
    }

    /// The newest restore point at or before `round` whose file this node can serve.
    fn restore_point(&self, round: u64) -> Result<u64, FederationError> {
        let points = self.stored_restore_points();
        let found = points.iter().copied().rfind(|point| *point <= round);
        found.ok_or(FederationError::NoRestorePoint { round, oldest: points.first().copied() })
    }

    fn stored_restore_points(&self) -> Vec<u64> {
        let history = node_history(self.dir.path());
        let points = self.ledger.restore_points().keys().copied();
        points.filter(|point| history.snapshot_path(*point).exists()).collect()
    }

    /// Checks an amendment, and votes for it.
    fn back(
        &self,
        amendment: &Amendment,
        observer: &dyn Fn(VoteEvent<'_>),
    ) -> Result<VoteOutcome, Error> {
        self.ledger.examine_amendment(amendment).map_err(FederationError::CannotAmend)?;
        // The ledger does not know the aggregation rule, so every voter checks this.
        let distrusts = amendment.byzantine_fraction.is_some_and(|f| f > ByzantineFraction::ZERO);
        if distrusts && self.genesis.aggregate.clip == Clip::None {
            let reason = "must stay 0 with aggregate.clip = \"none\"";
            return Err(Error::invalid("federation.byzantine_fraction", reason));
        }
        let id = amendment.short_id();
        observer(VoteEvent::Voting { id: &id, changes: &self.describe(amendment) });
        if amendment.rollback.is_some_and(|it| !self.stored_restore_points().contains(&it)) {
            tracing::warn!(
                "this node lacks that snapshot; training waits until a member serves it"
            );
        }
        let earlier = self.own_vote()?;
        if earlier != Some(amendment) {
            observer(VoteEvent::Committed(self.submit(amendment)?));
        }
        let replaced = earlier.filter(|earlier| *earlier != amendment).map(Amendment::short_id);
        let after = Self::open(self.dir)?;
        let open = after.open_proposals().into_iter().find(|proposal| proposal.id == id);
        if open.is_none() && !after.has_accepted(&id) {
            return Err(FederationError::Superseded.into());
        }
        Ok(VoteOutcome { id, open, replaced })
    }

    fn submit(&self, amendment: &Amendment) -> Result<u64, Error> {
        let payload = |height| Payload::Propose { amendment: Box::new(amendment.clone()), height };
        self.dir.submit(&self.dir.signing_key()?, payload)
    }

    fn describe(&self, amendment: &Amendment) -> Vec<String> {
        // Members choose their names, so a name alone could be another's.
        let name = |id: &PeerId| format!("{} (key {:.16})", self.names.name(id), id.to_string());
        amendment.describe(&self.ledger, &name)
    }

    fn open_proposals(&self) -> Vec<OpenProposal> {
        let summarize = |proposal: &Proposal<'_>| OpenProposal {
            id: proposal.amendment.short_id(),
            changes: self.describe(proposal.amendment),
            backers: proposal.backers.iter().map(|id| self.names.name(id)).collect(),
            stake_share: proposal.stake as f64 / self.ledger.all_stake() as f64,
        };
        self.ledger.proposals().iter().map(summarize).collect()
    }

    fn agenda(&self) -> Agenda {
        let ledger = &self.ledger;
        let rules = ledger.next_rules();
        let current = Amendment {
            byzantine_fraction: Some(ledger.byzantine_fraction()),
            training: TrainingChanges {
                lr: rules.lr.or(Some(LearningRate::new(self.genesis.optim.lr))),
                total_batches: Some(rules.total_batches),
                inner_steps: Some(rules.inner_steps),
                audit_percent: Some(rules.audit_percent),
                sources: Some(ledger.sources().to_vec()),
            },
            ..Amendment::default()
        };
        let members = ledger.members().iter();
        let upgrades = members.filter_map(|(id, it)| Some((self.names.name(id), it.upgrade?)));
        Agenda {
            round: ledger.open_round(),
            settings: current.describe(ledger, &|id| self.names.name(id)),
            restore_points: self.stored_restore_points(),
            proposals: self.open_proposals(),
            upgrades: upgrades.collect(),
        }
    }
}

/// How long a vote waits for an unknown proposal to reach this node.
const PROPOSAL_DELAY: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(100);
