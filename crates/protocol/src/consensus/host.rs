//! Serves the consensus engine's effects: log, signatures, validation, messages and timers.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use core_consensus::{
    ConsensusMsg, Effect as Request, Input, LivenessMsg, MisbehaviorEvidence, Resumable, Resume,
    SignedConsensusMsg,
};
use core_types::{CommitCertificate, LinearTimeouts, Round, SignedMessage, Timeout};
use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature, Signature, SigningKey};

use super::certificate::{precommits, verify_round, verify_votes};
use super::context::{Context, ValidatorSet};
use super::evidence::new_evidence;
use super::log::LogEntry;
use super::message::Message;
use super::proposal::{SignedEngineProposal, SignedEngineVote, signed_proposal, signed_vote};
use super::{Effect, SignedVote, Timer, pace_factor};
use crate::transaction::encode;

/// Serves the engine's requests and collects effects for the node.
pub(super) struct Host {
    key: Arc<SigningKey>,
    pub id: PeerId,
    pub federation: Hash,
    /// Secret, so that nobody can predict where a vote is relayed.
    relay_secret: Signature,
    pub height: u64,
    pub validators: Option<ValidatorSet>,
    pub effects: Vec<Effect>,
    /// Whether an entry may not be on disk yet.
    unsynced: bool,
    /// While the log is replayed: the entries in it that this validator has signed.
    pub replayed: Option<BTreeSet<Vec<u8>>>,
    /// Who sent the message that the engine is working on.
    pub sender: Option<PeerId>,
    /// The round for which the engine wants a block to propose.
    pub block_wanted: Option<Round>,
    /// Proposals whose blocks have not been checked.
    pub unchecked: VecDeque<SignedEngineProposal>,
    pub decided: Option<CommitCertificate<Context>>,
    /// The engine made an unexpected request.
    pub is_confused: bool,
}

impl Host {
    pub fn new(key: Arc<SigningKey>, federation: Hash) -> Self {
        // Never sent to anybody, and too short to be the signature of a vote.
        let relay_secret = PeerSignature::new(&key, Domain::Vote, b"relay").signature;
        Self {
            id: key.public_key(),
            key,
            federation,
            relay_secret,
            height: 0,
            validators: None,
            effects: Vec::new(),
            unsynced: false,
            replayed: None,
            sender: None,
            block_wanted: None,
            unchecked: VecDeque::new(),
            decided: None,
            is_confused: false,
        }
    }

    /// Forgets the last height. `replayed` are the entries of the log that this validator signed.
    pub fn start_height(
        &mut self,
        height: u64,
        validators: ValidatorSet,
        replayed: Option<BTreeSet<Vec<u8>>>,
    ) {
        self.height = height;
        self.validators = Some(validators);
        // Entries that survived a process crash may still be lost in a power failure.
        self.unsynced = replayed.is_some();
        self.replayed = replayed;
        self.block_wanted = None;
        self.unchecked.clear();
        self.decided = None;
    }

    /// Serves a request of the engine.
    pub fn respond(&mut self, request: Request<Context>) -> Resume<Context> {
        match request {
            Request::SignVote(vote, r) => {
                let signed = SignedVote::new(&self.key, self.federation, vote.to_vote());
                r.resume_with(SignedMessage::new(vote, signed.signature.signature))
            }
            Request::SignProposal(proposal, r) => {
                let signed = SignedVote::new(&self.key, self.federation, proposal.to_vote());
                r.resume_with(SignedMessage::new(proposal, signed.signature.signature))
            }
            Request::VerifySignature(message, signer, r) => {
                let vote = match message.message {
                    ConsensusMsg::Vote(vote) => vote.to_vote(),
                    ConsensusMsg::Proposal(proposal) => proposal.to_vote(),
                };
                let signature = PeerSignature::from_parts(signer, message.signature);
                r.resume_with(SignedVote { vote, signature }.verify(self.federation))
            }
            Request::VerifyCommitCertificate(certificate, validators, thresholds, r) => {
                let votes = precommits(&certificate);
                r.resume_with(verify_votes(self.federation, votes, &validators, thresholds.quorum))
            }
            Request::VerifyPolkaCertificate(certificate, validators, thresholds, r) => {
                let votes = certificate.votes(&Context);
                r.resume_with(verify_votes(self.federation, votes, &validators, thresholds.quorum))
            }
            Request::VerifyRoundCertificate(certificate, validators, thresholds, r) => {
                let verified = verify_round(self.federation, &certificate, &validators, thresholds);
                r.resume_with(verified)
            }
            command => {
                self.carry_out(command);
                Resume::Continue
            }
        }
    }

    fn carry_out(&mut self, command: Request<Context>) {
        match command {
            Request::WalAppend(_, input, _) => self.append(input),
            Request::PublishConsensusMsg(message, _) => self.broadcast(match message {
                SignedConsensusMsg::Vote(vote) => Message::Vote(vote),
                SignedConsensusMsg::Proposal(proposal) => Message::Proposal(proposal),
            }),
            Request::PublishLivenessMsg(message, _) => self.broadcast(match message {
                LivenessMsg::Vote(vote) => Message::Vote(vote),
                LivenessMsg::PolkaCertificate(c) => Message::PolkaCertificate(c),
                LivenessMsg::SkipRoundCertificate(c) => Message::RoundCertificate(c),
            }),
            Request::RepublishVote(vote, _) => self.broadcast(Message::Vote(vote)),
            Request::RepublishRoundCertificate(c, _) => {
                self.broadcast(Message::RoundCertificate(c))
            }
            Request::ScheduleTimeout(timeout, _) => self.set_timer(timeout),
            Request::CancelTimeout(timeout, _) => {
                let timer = Timer::new(self.height, timeout);
                self.effects.extend(timer.map(Effect::CancelTimer));
            }
            Request::CancelAllTimeouts(_) => self.effects.push(Effect::CancelAllTimers),
            Request::GetValue(_, round, ..) => self.block_wanted = Some(round),
            Request::Finalize(certificate, _, evidence, _) => {
                self.report(&evidence);
                self.decided = Some(certificate);
            }
            // `Finalize` follows at once, because heights have no target time. Blocks travel in
            // proposals, which the engine publishes itself.
            Request::Decide(..) | Request::RestreamProposal(..) | Request::StartRound(..) => {}
            // Votes have no extensions, and fetched blocks bypass the engine. All other requests
            // are handled above.
            Request::ExtendVote(..)
            | Request::VerifyVoteExtension(..)
            | Request::VerifyExtendedCommitCertificate(..)
            | Request::CertVerifiedSyncValue(..)
            | Request::CertRejectedSyncValue(..)
            | Request::SignVote(..)
            | Request::SignProposal(..)
            | Request::VerifySignature(..)
            | Request::VerifyCommitCertificate(..)
            | Request::VerifyPolkaCertificate(..)
            | Request::VerifyRoundCertificate(..) => self.is_confused = true,
        }
    }

    /// Logs an input. The engine does so exactly once per new valid vote or proposal, so this also
    /// relays votes and notes unchecked proposals.
    fn append(&mut self, input: Input<Context>) {
        match &input {
            Input::Vote(vote) if self.replayed.is_none() => self.relay(vote),
            Input::Proposal(proposal) => self.unchecked.push_back(proposal.clone()),
            _ => {}
        }
        let Some(entry) = LogEntry::new(self.height, input) else {
            self.is_confused = true;
            return;
        };
        let bytes = entry.encode();
        if let Some(replayed) = &self.replayed {
            // Only a vote that was signed just now is new. The engine would derive it again after
            // another crash, but perhaps a later version of the engine would not.
            if !entry.is_signed_by(self.id) || replayed.contains(&bytes) {
                return;
            }
        }
        // The log ends with the decision.
        if self.decided.is_none() {
            self.effects.push(Effect::Append(bytes));
            self.unsynced = true;
        }
    }

    /// Broadcasts a message once everything that led to it is durable. Certificates also contain
    /// this validator's votes.
    fn broadcast(&mut self, message: Message) {
        if std::mem::take(&mut self.unsynced) {
            self.effects.push(Effect::Sync);
        }
        self.effects.push(Effect::Broadcast(message.encode()));
    }

    /// Relays a vote to one other validator, so that conflicting votes soon meet somewhere. Of
    /// many validators only a random few relay each vote.
    fn relay(&mut self, vote: &SignedEngineVote) {
        let Some(validators) = &self.validators else { return };
        let signer = vote.message.validator.0;
        let members = validators.members();
        // Otherwise a hostile validator's votes could use up a volunteer's rate limit.
        let is_validator = members.iter().any(|member| member.id == self.id);
        if signer == self.id || !is_validator {
            return;
        }
        let draw = Hash::digest(Domain::Vote, &encode(&(self.relay_secret, vote.signature)));
        if u32::from(draw.0[2]) % pace_factor(members.len()) != 0 {
            return;
        }
        let start = usize::from(u16::from_le_bytes([draw.0[0], draw.0[1]])) % members.len();
        let concerned = [Some(self.id), Some(signer), self.sender];
        let mut others = members.iter().cycle().skip(start).take(members.len());
        if let Some(peer) = others.find(|member| !concerned.contains(&Some(member.id))) {
            self.effects.push(Effect::Send(peer.id, Message::Vote(vote.clone()).encode()));
        }
    }

    fn set_timer(&mut self, timeout: Timeout) {
        if let Some(timer) = Timer::new(self.height, timeout) {
            let validators = self.validators.as_ref().map_or(0, |set| set.members().len());
            let after = timeouts(pace_factor(validators)).duration_for(timer.timeout());
            self.effects.push(Effect::SetTimer(timer, after));
        }
    }

    /// Reports double votes and double proposals.
    pub fn report(&mut self, evidence: &MisbehaviorEvidence<Context>) {
        let votes = evidence.votes.iter().flat_map(|(_, pairs)| pairs);
        let votes = votes.map(|(a, b)| new_evidence(&signed_vote(a), &signed_vote(b)));
        let proposals = evidence.proposals.iter().flat_map(|(_, pairs)| pairs);
        let proposals =
            proposals.map(|(a, b)| new_evidence(&signed_proposal(a), &signed_proposal(b)));
        self.effects.extend(votes.chain(proposals).map(Effect::Evidence));
    }
}

/// The initial step timeouts. Each further consensus round adds half a second, so slow links only
/// cost a few rounds. A dead proposer costs the first timeout.
fn timeouts(factor: u32) -> LinearTimeouts {
    let defaults = LinearTimeouts::default();
    let propose = Duration::from_secs(1) * factor;
    LinearTimeouts {
        propose,
        prevote: propose / 2,
        precommit: propose / 2,
        rebroadcast: defaults.rebroadcast.max(2 * propose),
        ..defaults
    }
}
