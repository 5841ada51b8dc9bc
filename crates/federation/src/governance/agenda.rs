//! What the members of a running federation can vote on.

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_protocol::{Amendment, Charter, DataChange, LearningRate, Ledger, Proposal, Seat};
use neuroshard_run::job::{Error, FederationError, node_history};

use super::names::Names;
use super::tolerance::{FaultTolerance, ToleranceChange};
use crate::corpora::ListedCorpus;
use crate::node_dir::NodeDir;

/// The open proposals, and the configuration in force.
#[derive(Clone, Debug, PartialEq)]
pub struct Agenda {
    /// The open round.
    pub round: u64,
    /// The settings that can be amended, one line each, with all accepted changes.
    pub settings: Vec<String>,
    /// The public corpora, and then the private ones.
    pub corpora: Vec<ListedCorpus>,
    /// The faults that the federation survives now.
    pub tolerance: FaultTolerance,
    /// The rounds to which this node can roll back, oldest first.
    pub restore_points: Vec<u64>,
    /// The amendments that at least one member backs.
    pub proposals: Vec<OpenProposal>,
}

/// An amendment that is open for votes.
#[derive(Clone, Debug, PartialEq)]
pub struct OpenProposal {
    /// What [`NodeDir::draft_vote`] takes.
    pub id: String,
    /// What it would change, one line each.
    pub changes: Vec<String>,
    /// The corpus that it adds or changes, as that would then be.
    pub corpus: Option<ListedCorpus>,
    /// Its effect on the fault tolerance, if it changes members or the Byzantine fraction.
    pub tolerance: Option<ToleranceChange>,
    /// The names of the members that back it.
    pub backers: Vec<String>,
    /// Their votes. It needs more than two thirds of [`Self::total_votes`].
    pub votes: u64,
    /// The votes of all members.
    pub total_votes: u64,
}

impl NodeDir {
    /// The open proposals, the current settings and the restore points. The node may be stopped.
    ///
    /// # Errors
    /// If the node has never run.
    pub fn agenda(&self) -> Result<Agenda, Error> {
        Ok(LedgerView::open(self)?.agenda())
    }
}

/// A member's view of its federation after one block.
pub(crate) struct LedgerView<'a> {
    pub dir: &'a NodeDir,
    pub genesis: Genesis,
    pub ledger: Ledger,
    pub names: Names,
}

impl<'a> LedgerView<'a> {
    pub fn open(dir: &'a NodeDir) -> Result<Self, Error> {
        let genesis = dir.genesis()?;
        let ledger = dir.ledger()?;
        let names = Names::read(dir.path()).with_genesis(&genesis).with_convicted(dir.path());
        Ok(Self { dir, genesis, ledger, names })
    }

    /// The seat of this node's key.
    pub fn own_seat(&self) -> Result<Seat, Error> {
        let key = self.dir.signing_key()?.public_key();
        let member = self.ledger.members().by_key(&key);
        Ok(member.ok_or(FederationError::NotAMember(key))?.seat)
    }

    /// The open proposal with this ID.
    pub fn find(&self, id: &str) -> Option<&Proposal> {
        self.ledger.proposals().iter().find(|proposal| proposal.amendment.short_id() == id)
    }

    /// Whether one of the `last` accepted amendments has this ID.
    pub fn has_accepted(&self, id: &str, last: usize) -> bool {
        let mut accepted = self.ledger.proposals().accepted().iter().rev().take(last);
        accepted.any(|hash| format!("{:.32}", hash.to_string()) == id)
    }

    /// The rounds of the restore points whose files this node can serve, oldest first.
    pub fn stored_restore_points(&self) -> Vec<u64> {
        let history = node_history(self.dir.path());
        let weights = self.genesis.federation.initial_weights;
        let initial = weights.is_none_or(|id| history.has_bundle(id)).then_some(0);
        let points = self.ledger.restore_points().keys().copied();
        let stored = points.filter(|point| history.snapshot_path(*point).exists());
        initial.into_iter().chain(stored).collect()
    }

    pub fn describe(&self, amendment: &Amendment) -> Vec<String> {
        // Members choose their names, so a name alone could be another's.
        let name = |id: &PeerId| format!("{} (key {:.16})", self.names.name(id), id.to_string());
        let mut lines = amendment.describe(&self.ledger, &name);
        if let Some(corpus) = self.changed_corpus(amendment) {
            let details = [corpus.facts()].into_iter().chain(corpus.tokenizer_fit());
            lines.extend(details.chain(self.lookalikes(&corpus)).map(|line| format!("  {line}")));
        }
        let DataChange::Mixture(next) = &amendment.data else { return lines };
        for source in self.ledger.sources() {
            if next.iter().all(|kept| kept.bundle != source.bundle) {
                let hash = source.bundle.hash.to_string();
                let contributor = self.names.seat_name(&self.ledger, source.contributor);
                lines.push(format!("remove the dataset {hash:.32} of {contributor}"));
            }
        }
        lines
    }

    fn corpora(&self, charter: &Charter) -> Vec<ListedCorpus> {
        let name = |seat| charter.members.get(seat).map(|member| self.names.name(&member.key));
        ListedCorpus::list(&charter.corpus_entries(self.ledger.rules()), &name)
    }

    /// The corpus that `amendment` adds or changes, as that would then be.
    fn changed_corpus(&self, amendment: &Amendment) -> Option<ListedCorpus> {
        let bundle = match &amendment.data {
            DataChange::None | DataChange::Mixture(_) => return None,
            DataChange::Offer(corpus) => corpus.bundle,
            DataChange::Weight { bundle, .. } | DataChange::Labels { bundle, .. } => *bundle,
        };
        let corpora = self.corpora(&self.ledger.charter_after(amendment).ok()?);
        corpora.into_iter().find(|corpus| corpus.entry.bundle == Some(bundle))
    }

    /// Tells a voter if `corpus` could be mistaken for another member's, or be taken from it.
    fn lookalikes(&self, corpus: &ListedCorpus) -> Vec<String> {
        let ListedCorpus { entry, .. } = corpus;
        let ledger = &self.ledger;
        let mut notes = Vec::new();
        for other in ledger.members().invited().filter(|it| it.seat != entry.owner) {
            let name = self.names.name(&other.key);
            let who = format!("{name} (key {:.16})", other.key.to_string());
            let listed = ledger.charter().corpora.named().unwrap_or_default().iter();
            let mut names = listed.filter(|it| it.owner == other.seat).map(|it| &it.name);
            let is_alike = |name: &String| name.eq_ignore_ascii_case(&entry.name);
            if is_alike(&name) || names.any(is_alike) {
                notes.push(format!("despite its name, it does not come from {who}"));
            }
            let offers_it = |amendment: &Amendment| {
                amendment.data.owner(&ledger.charter().corpora) == Some(other.seat)
                    && amendment.data.bundles() == entry.bundle.as_slice()
            };
            if ledger.proposals().backed_by(other.seat).any(offers_it) {
                notes
                    .push(format!("{who} offers the same files; only one of the two can own them"));
            }
        }
        notes
    }

    /// The effect of an amendment on the fault tolerance. Fails if the amendment is invalid.
    pub fn tolerance_change(
        &self,
        amendment: &Amendment,
    ) -> Result<Option<ToleranceChange>, FederationError> {
        let name = |key: &PeerId| self.names.name(key);
        ToleranceChange::of_amendment(&self.genesis, &self.ledger, amendment, &name)
            .map_err(|error| FederationError::CannotAmend(error.into()))
    }

    pub fn summarize(&self, proposal: &Proposal) -> OpenProposal {
        let members = self.ledger.members();
        let name = |seat: &Seat| self.names.seat_name(&self.ledger, *seat);
        OpenProposal {
            id: proposal.amendment.short_id(),
            changes: self.describe(&proposal.amendment),
            corpus: self.changed_corpus(&proposal.amendment),
            tolerance: self.tolerance_change(&proposal.amendment).ok().flatten(),
            backers: proposal.backers.iter().map(name).collect(),
            votes: proposal.votes(members),
            total_votes: members.total_votes(),
        }
    }

    fn agenda(&self) -> Agenda {
        let ledger = &self.ledger;
        let charter = ledger.charter();
        let current = Amendment {
            byzantine_fraction: Some(charter.byzantine_fraction),
            lr: charter.lr.or(Some(LearningRate::new(self.genesis.optim.lr))),
            total_batches: Some(charter.total_batches),
            inner_steps: Some(charter.inner_steps),
            audit_percent: Some(charter.audit_percent),
            volunteer_percent: (charter.members.total_places() > 0)
                .then_some(charter.volunteer_percent),
            data: match charter.corpora.named() {
                Some(_) => DataChange::None,
                None => DataChange::Mixture(ledger.sources()),
            },
            ..Amendment::default()
        };
        Agenda {
            round: ledger.open_round(),
            settings: current.describe(ledger, &|key| self.names.name(key)),
            corpora: self.corpora(charter),
            tolerance: FaultTolerance::new(charter, &|member| self.names.name(&member.key)),
            restore_points: self.stored_restore_points(),
            proposals: ledger.proposals().iter().map(|it| self.summarize(it)).collect(),
        }
    }
}
