//! Tendermint (Buchman, Kwon, Milosevic 2018): BFT consensus with immediate finality.

use std::cmp;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use core_consensus::{
    Input, LocallyProposedValue, MisbehaviorEvidence, Params, ProposedValue, State,
    ThresholdParams, ValuePayload, process,
};
use core_types::{Validity, ValueOrigin, VoteExtensionPolicy};
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};

use super::certificate::encode_certificate;
use super::context::{Context, Height, ValidatorAddress, ValidatorSet};
use super::early::{EarlyMessage, EarlyMessages};
use super::host::Host;
use super::log::LogEntry;
use super::message::Message;
use super::proposal::{ProposedBlock, SignedEngineProposal};
use super::{Application, Consensus, ConsensusError, Effect, Timer, verify_certificate};
use crate::{Block, Validator};

/// A validator, or a node that only follows.
pub struct Tendermint {
    /// `None` before the first height.
    engine: Option<State<Context>>,
    /// See [`Consensus::set_voting`].
    votes: bool,
    host: Host,
    early: EarlyMessages,
    progress: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Deciding,
    /// The engine has decided. It only collects evidence in late votes.
    Decided,
    /// The block came from another node. The engine is unaware of it, so it must stop voting.
    Fetched,
}

impl Tendermint {
    /// The node with this key, in the federation with this hash. It votes in heights where it is a
    /// validator.
    pub fn new(key: Arc<SigningKey>, federation: Hash) -> Self {
        let host = Host::new(key, federation);
        let early = EarlyMessages::default();
        Self { engine: None, votes: true, host, early, progress: Progress::Deciding }
    }

    /// Feeds the log of a height to the engine.
    fn replay(&mut self, entries: Vec<LogEntry>) -> Result<(), ConsensusError> {
        let inputs: Vec<_> = entries.into_iter().map(LogEntry::into_input).collect();
        if let Some(engine) = &mut self.engine {
            engine.index_wal_entries(inputs.iter());
        }
        for input in inputs {
            if self.host.decided.is_none() {
                self.step(input)?;
            }
        }
        if let Some(engine) = &mut self.engine {
            engine.reset_entries_index();
        }
        self.host.replayed = None;
        Ok(())
    }

    /// Takes a message for the current height.
    fn accept(
        &mut self,
        from: PeerId,
        message: Message,
        application: &mut dyn Application,
    ) -> Result<(), ConsensusError> {
        // A certificate with more signatures than validators only costs time.
        let validators = self.host.validators.as_ref().map_or(0, |v| v.members().len());
        if self.progress == Progress::Fetched || message.signature_count() > validators {
            return Ok(());
        }
        // The engine would log a known double vote every time, and it would be relayed forever.
        if let (Message::Vote(vote), Some(engine)) = (&message, &self.engine)
            && engine.driver.votes().has_equivocation_evidence(vote)
        {
            return Ok(());
        }
        let effects = self.host.effects.len();
        self.host.sender = Some(from);
        let taken = self.step(match message {
            Message::Proposal(proposal) => Input::Proposal(proposal),
            Message::Vote(vote) => Input::Vote(vote),
            Message::PolkaCertificate(certificate) => Input::PolkaCertificate(certificate),
            Message::RoundCertificate(certificate) => Input::RoundCertificate(certificate),
        });
        self.host.sender = None;
        taken?;
        if self.progress == Progress::Decided {
            self.host.effects.truncate(effects);
            self.host.unchecked.clear();
            return Ok(());
        }
        self.finish(application)
    }

    /// Feeds the engine one input.
    fn step(&mut self, input: Input<Context>) -> Result<(), ConsensusError> {
        let Self { engine: Some(engine), host, .. } = self else { return Ok(()) };
        // The engine would only log a host error and continue, so the host returns none.
        let result: Result<(), core_consensus::Error<Context>> = process!(
            input: input,
            state: engine,
            metrics: &(),
            with: request => Ok::<_, Infallible>(host.respond(request))
        );
        let reason = match result {
            Ok(()) if !host.is_confused => return Ok(()),
            Ok(()) => "it asked for something that this program does not know".into(),
            Err(error) => error.to_string(),
        };
        Err(ConsensusError::Engine { height: host.height, reason })
    }

    /// Serves the engine's application requests until there are none left.
    fn finish(&mut self, application: &mut dyn Application) -> Result<(), ConsensusError> {
        while self.host.decided.is_none() {
            if let Some(proposal) = self.host.unchecked.pop_front() {
                self.check(proposal, application)?;
            } else if let Some(round) = self.host.block_wanted.take() {
                self.propose(round, application)?;
            } else {
                return Ok(());
            }
        }
        self.progress = Progress::Decided;
        let decision = self.engine.as_ref().and_then(State::decided_value);
        let (Some((_, value)), Some(certificate)) = (decision, &self.host.decided) else {
            let reason = "it decided without a block".into();
            return Err(ConsensusError::Engine { height: self.host.height, reason });
        };
        let certificate = encode_certificate(certificate);
        let block = value.block().clone();
        self.host.effects.extend([Effect::CancelAllTimers, Effect::Decided { block, certificate }]);
        Ok(())
    }

    /// Reports to the engine whether a proposed block is valid.
    fn check(
        &mut self,
        proposal: SignedEngineProposal,
        application: &mut dyn Application,
    ) -> Result<(), ConsensusError> {
        let proposal = proposal.message;
        let id = core_types::Value::id(&proposal.value);
        let known = |engine: &State<Context>| {
            engine.full_proposal_keeper.get_value_by_id(&proposal.height, &id).is_some()
        };
        if self.engine.as_ref().is_some_and(known) {
            return Ok(());
        }
        let block = proposal.value.block();
        let valid = block.height == proposal.height.0 && application.check(block);
        let value = ProposedValue {
            height: proposal.height,
            round: proposal.round,
            valid_round: proposal.valid_round,
            proposer: proposal.proposer,
            value: proposal.value,
            validity: Validity::from_bool(valid),
        };
        self.step(Input::ProposedValue(value, ValueOrigin::Consensus))
    }

    /// Builds and proposes a block, unless it is too late.
    fn propose(
        &mut self,
        round: core_types::Round,
        application: &mut dyn Application,
    ) -> Result<(), ConsensusError> {
        let height = Height(self.host.height);
        let id = ValidatorAddress(self.host.id);
        // After a crash, the proposal may already be in the log.
        let open = |engine: &State<Context>| {
            let proposed = engine.full_proposal_at_round_and_proposer(&height, round, &id);
            engine.round() == round && proposed.is_none()
        };
        if !self.engine.as_ref().is_some_and(open) {
            return Ok(());
        }
        let value = ProposedBlock::new(application.build());
        self.step(Input::Propose(LocallyProposedValue::new(height, round, value)))
    }

    fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.host.effects)
    }
}

impl Consensus for Tendermint {
    fn start_height(
        &mut self,
        height: u64,
        validators: &[Validator],
        log: &[Vec<u8>],
        application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError> {
        let last = self.host.height;
        if height <= last {
            return Err(ConsensusError::Height { height, last });
        }
        let validators =
            ValidatorSet::new(validators).ok_or(ConsensusError::Validators { height })?;
        let mut entries = Vec::with_capacity(log.len());
        let mut signed = BTreeSet::new();
        for (index, bytes) in log.iter().enumerate() {
            let entry = LogEntry::decode(bytes).ok_or(ConsensusError::Log { height, index })?;
            if entry.height() == height {
                if entry.is_signed_by(self.host.id) {
                    signed.insert(bytes.clone());
                }
                entries.push(entry);
            }
        }
        if let Some(engine) = &mut self.engine {
            let proposals = engine.driver.take_proposal_evidence();
            let votes = engine.driver.take_vote_evidence();
            self.host.report(&MisbehaviorEvidence { proposals, votes });
        } else {
            self.engine = Some(new_engine(&self.host, height, validators.clone()));
            self.set_voting(self.votes);
        }
        self.progress = Progress::Deciding;
        let replayed = (!entries.is_empty()).then_some(signed);
        self.host.start_height(height, validators.clone(), replayed);
        // Without a target time, the engine reads no clock to decide anything.
        let policy = VoteExtensionPolicy::Disabled;
        self.step(Input::StartHeight(Height(height), validators, false, None, policy))?;
        self.replay(entries)?;
        self.finish(application)?;
        for (from, bytes) in self.early.take(height) {
            if let Some(message) = Message::decode(&bytes) {
                self.accept(from, message, application)?;
            }
        }
        Ok(self.take_effects())
    }

    fn set_voting(&mut self, votes: bool) {
        self.votes = votes;
        if let Some(engine) = &mut self.engine {
            engine.params.enabled = votes;
        }
    }

    fn receive(
        &mut self,
        from: PeerId,
        message: &[u8],
        application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError> {
        let Some(decoded) = Message::decode(message) else { return Ok(Vec::new()) };
        // This validator knows its own votes. A second one with its signature, for example from
        // another node with the same key, would make the log contradict itself.
        if decoded.signer() == Some(self.host.id) {
            return Ok(Vec::new());
        }
        match decoded.height().cmp(&self.host.height) {
            cmp::Ordering::Less => {}
            cmp::Ordering::Equal => self.accept(from, decoded, application)?,
            cmp::Ordering::Greater => {
                let early = EarlyMessage {
                    height: decoded.height(),
                    signer: decoded.signer().unwrap_or(from),
                    signatures: decoded.signature_count(),
                    bytes: message.to_vec(),
                };
                let validators = self.host.validators.as_ref().map_or(&[][..], |set| set.members());
                self.early.keep(from, early, self.host.height, validators);
            }
        }
        Ok(self.take_effects())
    }

    fn timer(
        &mut self,
        timer: Timer,
        application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError> {
        if timer.height == self.host.height && self.progress == Progress::Deciding {
            self.step(Input::TimeoutElapsed(timer.timeout()))?;
            self.finish(application)?;
        }
        Ok(self.take_effects())
    }

    fn receive_decided(
        &mut self,
        block: Block,
        certificate: &[u8],
        application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError> {
        let height = self.host.height;
        let Some(validators) = &self.host.validators else { return Ok(Vec::new()) };
        if self.progress != Progress::Deciding || block.height != height {
            return Ok(Vec::new());
        }
        let federation = self.host.federation;
        let validators = validators.members();
        if verify_certificate(federation, &block, certificate, validators).is_err() {
            return Ok(Vec::new());
        }
        if !application.check(&block) {
            return Err(ConsensusError::DecisionRefused { height });
        }
        self.progress = Progress::Fetched;
        let certificate = certificate.to_vec();
        Ok(vec![Effect::CancelAllTimers, Effect::Decided { block, certificate }])
    }
}

fn new_engine(host: &Host, height: u64, validators: ValidatorSet) -> State<Context> {
    let params = Params {
        address: ValidatorAddress(host.id),
        threshold_params: ThresholdParams::default(),
        // With `ProposalOnly`, the engine treats every block as valid.
        value_payload: ValuePayload::ProposalAndParts,
        enabled: true,
    };
    // The engine's own queue of early messages is not used; see `EarlyMessages`.
    State::new(Context, Height(height), validators, params, 1, 1)
}
