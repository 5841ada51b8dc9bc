//! Proposes amendments to a running federation, and votes for them.

use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_diloco::aggregate::Clip;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node as node;
use neuroshard_protocol::participant::Policy;
use neuroshard_protocol::{
    Amendment, ByzantineFraction, Charter, DEFAULT_VOLUNTEER_PERCENT, DataChange, DataSource,
    Economy, Ledger, Payload, RefusalReason, Seat, Transaction,
};
use neuroshard_run::job::{Error, FederationError, node_history};
use neuroshard_train::StopSignal;

use super::agenda::{LedgerView, OpenProposal};
use super::changes::Changes;
use super::downloads::Downloads;
use super::tolerance::ToleranceChange;
use crate::corpora::DatasetEvent;
use crate::node_dir::{NodeDir, retry_while_busy};

/// A vote for a valid amendment that is not cast yet, so that its effects can be reviewed.
#[derive(Clone, Debug)]
#[must_use = "nothing is signed until the ballot is cast"]
pub struct Ballot {
    /// The amendment's ID.
    pub id: String,
    /// What it would change, one line each. Empty if it has been accepted already.
    pub changes: Vec<String>,
    /// Its effect on the fault tolerance, if it changes members or the Byzantine fraction.
    pub tolerance: Option<ToleranceChange>,
    /// What it does that needs a second look even if the tolerance stays, such as "replaces a key".
    pub risks: Vec<&'static str>,
    dir: NodeDir,
    /// `None` if it has been accepted already.
    amendment: Option<Amendment>,
    /// The number of the charter in which it was drafted.
    charter: u64,
    /// The data mixture of that charter.
    sources: Vec<DataSource>,
    economy: Economy,
}

/// The state of an amendment after this member's vote.
#[derive(Clone, Debug, PartialEq)]
pub struct VoteOutcome {
    /// What the other members pass to [`NodeDir::draft_vote`].
    pub id: String,
    /// The height of the block with the vote. `None` if no further vote was needed.
    pub height: Option<u64>,
    /// The proposal while it needs more votes. `None` once it is accepted.
    pub open: Option<OpenProposal>,
}

impl VoteOutcome {
    /// Whether more than two thirds of the votes have backed the amendment.
    pub fn is_accepted(&self) -> bool {
        self.open.is_none()
    }
}

/// What [`NodeDir::withdraw_vote`] has undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Withdrawal {
    /// The vote, in the block with this height, and any download for it.
    Vote(u64),
    /// Only the download of a proposed dataset, because the vote was not cast yet.
    Download,
}

/// Governance. A validator backs up to eight amendments, each until it is accepted, invalid or
/// withdrawn. A member without votes can only propose about its own corpora, and ask to leave.
impl NodeDir {
    /// Drafts this member's vote for a new amendment. `observer` sees the preparation of a
    /// dataset, and `stop` ends the wait for the download of one.
    ///
    /// # Errors
    /// [`Error::InvalidSettings`] for a setting that cannot be amended;
    /// [`FederationError::CannotAmend`] if the ledger's rules forbid the amendment or this vote.
    pub fn draft_proposal(
        &self,
        changes: &Changes,
        stop: &StopSignal,
        observer: impl Fn(DatasetEvent<'_>) + Sync,
    ) -> Result<Ballot, Error> {
        self.open_for_writing()?;
        let view = LedgerView::open(self)?;
        let mut amendment = changes.resolve(&view)?;
        if let Some(text) = changes.locate_text(&view.ledger)? {
            check_may_offer(&view, &amendment)?;
            let downloads = Downloads { dir: self, stop, observer: &observer };
            let (change, view) = text.to_change(&downloads)?;
            text.refuse_duplicate(&change, &view.ledger)?;
            amendment.data = change;
            return Ballot::draft(&view, amendment);
        }
        Ballot::draft(&view, amendment)
    }

    /// Drafts a vote for the open proposal with this ID, or for one that was accepted recently. If
    /// it adds a dataset, the node first downloads and verifies that; `stop` ends the wait.
    ///
    /// # Errors
    /// [`FederationError::UnknownProposal`], an unusable dataset, and those of
    /// [`Self::draft_proposal`].
    pub fn draft_vote(
        &self,
        id: &str,
        stop: &StopSignal,
        observer: impl Fn(DatasetEvent<'_>) + Sync,
    ) -> Result<Ballot, Error> {
        self.open_for_writing()?;
        let mut view = LedgerView::open(self)?;
        // The proposer's node may have committed its block a moment before this one.
        let deadline = Instant::now() + PROPOSAL_DELAY;
        while view.find(id).is_none() && !view.has_accepted(id, 1) && Instant::now() < deadline {
            sleep(POLL_PERIOD);
            view = LedgerView::open(self)?;
        }
        let amendment = view.find(id).map(|proposal| &proposal.amendment);
        if let Some(amendment) = amendment.filter(|it| !it.data.bundles().is_empty()) {
            check_may_back(&view, view.own_seat()?, amendment)?;
            Downloads { dir: self, stop, observer: &observer }.verify(&amendment.data)?;
            // The others may have decided during the download.
            view = LedgerView::open(self)?;
        }
        match view.find(id) {
            Some(proposal) => Ballot::draft(&view, proposal.amendment.clone()),
            None if view.has_accepted(id, usize::MAX) => Ok(Ballot::blank(&view, id.to_owned())),
            None => Err(FederationError::UnknownProposal(id.to_owned()).into()),
        }
    }

    /// Drafts this member's request to leave, which cannot be withdrawn. The validators' nodes back
    /// it without their operators. The member's deposit is paid out once no audit involves it.
    ///
    /// # Errors
    /// [`FederationError::CannotAmend`] if it is the only validator, or was removed already.
    pub fn draft_leave(&self) -> Result<Ballot, Error> {
        let view = LedgerView::open(self)?;
        Ballot::draft(&view, Amendment::removal(view.own_seat()?))
    }

    /// Withdraws this member's vote for the proposal with this ID, and ends the downloads of
    /// datasets that no other proposal names. Blocks until the withdrawal is committed.
    ///
    /// # Errors
    /// [`FederationError::NotBacked`] if there is neither a vote nor a download;
    /// if nodes back it by policy; [`FederationError::Node`] if the node is not running.
    pub fn withdraw_vote(&self, id: &str) -> Result<Withdrawal, Error> {
        self.open_for_writing()?;
        let view = LedgerView::open(self)?;
        let seat = view.own_seat()?;
        let has_ended_download = end_downloads(&view, id)?;
        let amendment = match view.find(id) {
            Some(proposal) if proposal.backers.contains(&seat) => &proposal.amendment,
            _ if has_ended_download => return Ok(Withdrawal::Download),
            _ => return Err(FederationError::NotBacked(id.to_owned()).into()),
        };
        if Policy::default().wanted(&view.ledger).contains(amendment) {
            return Err(Diagnostic::new(
                "nodes back requests to leave, and the reinstatement or removal of a slashed \
                 member, without their operators; such a vote cannot be withdrawn",
            )
            .into());
        }
        let fraud = self.live_status().and_then(|status| status.fraud);
        if fraud.is_some_and(|fraud| fraud.backed_rollbacks.contains(amendment)) {
            let failure = Diagnostic::new("your node backs this rollback by itself, after fraud");
            return Err(failure
                .with_remedy(format!("restart it with {}", named("no_rollback")))
                .into());
        }
        let payload = |height| Payload::Back {
            amendment: Box::new(amendment.clone()),
            is_backed: false,
            height,
        };
        let height = self.submit(&self.signing_key()?, payload).or_else(|error| {
            // The node withdraws its backing of a cancelled invitation too, and may be faster.
            let view = LedgerView::open(self)?;
            let is_backed = view.find(id).is_some_and(|it| it.backers.contains(&seat));
            if is_backed { Err(error) } else { Ok(view.ledger.height()) }
        })?;
        Ok(Withdrawal::Vote(height))
    }
}

impl Ballot {
    /// Whether the amendment would make the federation's fault tolerance worse.
    pub fn lowers_tolerance(&self) -> bool {
        self.tolerance.as_ref().is_some_and(|change| change.is_worse)
    }

    /// Signs the vote, and blocks until it is committed. Succeeds without a vote if the member
    /// backs the amendment already, or the others have accepted it.
    ///
    /// # Errors
    /// [`FederationError::Superseded`] if another amendment has changed what this one would do;
    /// [`FederationError::Node`] if the node is not running, or commits no block for two minutes.
    pub fn cast(self) -> Result<VoteOutcome, Error> {
        self.dir.open_for_writing()?;
        let Some(amendment) = &self.amendment else {
            return Ok(VoteOutcome { id: self.id, height: None, open: None });
        };
        // A member has one `Back` per block, and the node's policy may take it.
        retry_while_busy(|| self.try_cast(amendment))
    }

    /// Returns `None` if the vote must be signed again for a later block.
    fn try_cast(&self, amendment: &Amendment) -> Result<Option<VoteOutcome>, Error> {
        let view = LedgerView::open(&self.dir)?;
        if let Some(outcome) = self.outcome(&view, None) {
            return Ok(Some(outcome));
        }
        self.check_unchanged(&view, amendment)?;
        let payload = backing(&view, amendment);
        let federation = view.ledger.rules().federation;
        let vote = Transaction::new(&self.dir.signing_key()?, federation, payload);
        let height = match node::submit_transaction(self.dir.path(), &vote) {
            Ok(Some(height)) => height,
            Ok(None) => return Ok(None),
            // The node's policy, or the other validators, may have been faster.
            Err(error @ node::Error::Refused { .. }) => {
                let outcome = self.outcome(&LedgerView::open(&self.dir)?, None);
                return Ok(Some(outcome.ok_or(error)?));
            }
            Err(error) => return Err(error.into()),
        };
        let outcome = self.outcome(&LedgerView::open(&self.dir)?, Some(height));
        Ok(Some(outcome.ok_or(FederationError::Superseded)?))
    }

    /// The outcome, if the amendment has been accepted since the draft, or this member backs it.
    fn outcome(&self, view: &LedgerView<'_>, height: Option<u64>) -> Option<VoteOutcome> {
        let id = self.id.clone();
        let amendments_since = view.ledger.charter().number.saturating_sub(self.charter);
        // A volunteer's request to leave needs no amendment.
        let is_gone =
            |seat: &Seat| view.ledger.members().get(*seat).is_none_or(|it| it.is_removed());
        let has_left = self.amendment.as_ref().is_some_and(|it| {
            it.remove.iter().any(|seat| *it == Amendment::removal(*seat) && is_gone(seat))
        });
        if has_left || view.has_accepted(&id, amendments_since as usize) {
            return Some(VoteOutcome { id, height, open: None });
        }
        let seat = view.own_seat().ok()?;
        let proposal = view.find(&id).filter(|proposal| proposal.backers.contains(&seat))?;
        Some(VoteOutcome { id, height, open: Some(view.summarize(proposal)) })
    }

    /// Checks that no amendment since the draft has made this one more harmful than it was shown.
    fn check_unchanged(&self, view: &LedgerView<'_>, amendment: &Amendment) -> Result<(), Error> {
        if view.ledger.charter().number == self.charter {
            return Ok(());
        }
        let tolerance = view.tolerance_change(amendment)?;
        let is_riskier = tolerance != self.tolerance && tolerance.is_some_and(|it| it.is_worse);
        let undoes_mixture = matches!(amendment.data, DataChange::Mixture(_))
            && view.ledger.sources() != self.sources;
        let undoes_economy =
            amendment.economy.is_some() && view.ledger.charter().economy != self.economy;
        let has_new_risk = risks(&view.ledger, amendment).iter().any(|it| !self.risks.contains(it));
        if is_riskier || undoes_mixture || undoes_economy || has_new_risk {
            return Err(FederationError::Superseded.into());
        }
        Ok(())
    }

    pub(super) fn draft(view: &LedgerView<'_>, amendment: Amendment) -> Result<Self, Error> {
        let tolerance = view.tolerance_change(&amendment)?;
        check_supported(&view.genesis, &amendment)?;
        check_may_back(view, view.own_seat()?, &amendment)?;
        warn_of_stalls(view, &amendment);
        amendment.rollback.map_or(Ok(()), |round| view.dir.check_restore_point(round))?;
        Ok(Self {
            changes: view.describe(&amendment),
            tolerance,
            risks: risks(&view.ledger, &amendment),
            amendment: Some(amendment.clone()),
            ..Self::blank(view, amendment.short_id())
        })
    }

    /// A ballot that casts no vote.
    fn blank(view: &LedgerView<'_>, id: String) -> Self {
        Self {
            id,
            changes: Vec::new(),
            tolerance: None,
            risks: Vec::new(),
            dir: view.dir.clone(),
            amendment: None,
            charter: view.ledger.charter().number,
            sources: view.ledger.sources(),
            economy: view.ledger.charter().economy,
        }
    }
}

/// The ways in which an amendment moves control, weakens a defense, or undoes work.
fn risks(ledger: &Ledger, amendment: &Amendment) -> Vec<&'static str> {
    let charter = ledger.charter();
    let replaces_key = amendment.members.values().any(|change| change.key.is_some());
    let changes_votes = amendment.join.values().any(|grant| grant.votes > 0)
        || amendment.members.values().any(|change| change.votes.is_some());
    let lowers_audits = amendment.audit_percent.is_some_and(|it| it < charter.audit_percent);
    let lowers_f = amendment.byzantine_fraction.is_some_and(|it| it < charter.byzantine_fraction);
    let opens_places = ledger
        .charter_after(amendment)
        .is_ok_and(|next| next.members.total_places() > charter.members.total_places());
    let raises_cap = amendment.volunteer_percent > Some(DEFAULT_VOLUNTEER_PERCENT);
    // These two replace a whole value, so an older proposal can undo one that was accepted since.
    let changes_dataset = match &amendment.data {
        DataChange::Mixture(next) => ledger.sources().iter().any(|source| !next.contains(source)),
        _ => false,
    };
    let changes_weight = matches!(amendment.data, DataChange::Weight { .. });
    let private_shares = |it: &Charter| it.members.shares_where(|member| member.grant.is_private);
    let trusts_private = ledger
        .charter_after(amendment)
        .is_ok_and(|next| private_shares(&next) > private_shares(charter));
    let changes_economy = amendment.economy.is_some_and(|next| next != charter.economy);
    let risks = [
        (opens_places, "lets strangers train the model, who could plant a backdoor"),
        (raises_cap, "gives volunteers more weight than aggregation is sure to tolerate"),
        (replaces_key, "replaces a key"),
        (changes_votes, "grants or changes votes"),
        (lowers_audits, "lowers the audit rate"),
        (lowers_f, "tolerates fewer cheaters"),
        (changes_dataset, "removes a dataset or changes its weight or contributor"),
        (changes_weight, "removes a corpus or changes its weight"),
        (trusts_private, "trusts a private member, whose work nobody can audit"),
        (changes_economy, "changes rewards or fees"),
        (!amendment.keep.is_empty(), "keeps work that may be false, and lets it count as clean"),
        (amendment.rollback.is_some(), "rolls the model back"),
    ];
    risks.into_iter().filter_map(|(applies, risk)| applies.then_some(risk)).collect()
}

fn backing(view: &LedgerView<'_>, amendment: &Amendment) -> Payload {
    let amendment = Box::new(amendment.clone());
    Payload::Back { amendment, is_backed: true, height: view.ledger.next_height() }
}

/// Checks what the ledger cannot know: the aggregation rule.
fn check_supported(genesis: &Genesis, amendment: &Amendment) -> Result<(), Error> {
    let distrusts = amendment.byzantine_fraction.is_some_and(|f| f > ByzantineFraction::ZERO);
    if distrusts && genesis.aggregate.clip == Clip::None {
        let reason = "must stay 0 with aggregate.clip = \"none\"";
        return Err(Error::invalid("federation.byzantine_fraction", reason));
    }
    Ok(())
}

/// Checks that the ledger would accept the member's vote, before its operator is asked anything.
fn check_may_back(view: &LedgerView<'_>, seat: Seat, amendment: &Amendment) -> Result<(), Error> {
    if view.ledger.proposals().is_backed_by(amendment, seat) {
        return Ok(());
    }
    let key = view.dir.signing_key()?.public_key();
    let examined = view.ledger.examine(&key, &backing(view, amendment));
    Ok(examined.map_err(FederationError::CannotAmend)?)
}

/// Checks that this member could back a new text together with the `rest` of its proposal, before
/// that text is prepared.
fn check_may_offer(view: &LedgerView<'_>, rest: &Amendment) -> Result<(), Error> {
    let has_votes = view.ledger.members().get(view.own_seat()?).is_some_and(|it| it.is_validator());
    if has_votes || *rest == Amendment::default() {
        return Ok(());
    }
    Err(FederationError::CannotAmend(RefusalReason::NoVotes).into())
}

/// Warns if a valid amendment would keep members from training.
fn warn_of_stalls(view: &LedgerView<'_>, amendment: &Amendment) {
    if amendment.rollback.is_some_and(|round| !view.stored_restore_points().contains(&round)) {
        tracing::warn!("this node lacks those weights; training waits until a member serves them");
    }
}

/// Ends the downloads that only the proposal `id` needs, or none. Returns whether there were any.
fn end_downloads(view: &LedgerView<'_>, id: &str) -> Result<bool, Error> {
    let amendments = view.ledger.proposals().iter().map(|proposal| &proposal.amendment);
    let others = amendments.filter(|amendment| amendment.short_id() != id);
    let needed = Vec::from_iter(others.flat_map(|amendment| amendment.data.bundles()));
    let history = node_history(view.dir.path());
    let mut requested = history.requested_bundles()?;
    requested.retain(|bundle| !needed.contains(bundle));
    for bundle in &requested {
        history.end_request(*bundle)?;
    }
    Ok(!requested.is_empty())
}

/// How long a vote waits for an unknown proposal to reach this node.
const PROPOSAL_DELAY: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(100);
