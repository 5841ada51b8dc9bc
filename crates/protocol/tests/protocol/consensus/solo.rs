//! The simplest consensus engine, for one validator: a reference for `Tendermint`.

use std::sync::Arc;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_protocol::consensus::{
    Application, Consensus, ConsensusError, Effect, SignedVote, Timer, Vote, VoteStep,
};
use neuroshard_protocol::{Block, Validator};

/// The only validator of a federation. Every block is decided when its height begins.
pub struct Solo {
    key: Arc<SigningKey>,
    federation: Hash,
    height: u64,
}

impl Solo {
    /// The validator with this key, in the federation with this hash.
    pub fn new(key: Arc<SigningKey>, federation: Hash) -> Self {
        Self { key, federation, height: 0 }
    }
}

impl Consensus for Solo {
    fn start_height(
        &mut self,
        height: u64,
        validators: &[Validator],
        _log: &[Vec<u8>],
        application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError> {
        if height <= self.height {
            return Err(ConsensusError::Height { height, last: self.height });
        }
        let mut voters = validators.iter().filter(|validator| validator.votes > 0);
        if voters.next().map(|validator| validator.id) != Some(self.key.public_key())
            || voters.next().is_some()
        {
            return Err(ConsensusError::Validators { height });
        }
        self.height = height;
        let block = application.build();
        // Nobody has seen the signature before the block is stored. So after a crash there may be
        // another block in its place.
        let vote = Vote { height, round: 0, step: VoteStep::Precommit, block: Some(block.id()) };
        let signed = SignedVote::new(&self.key, self.federation, vote);
        // The stored format of a certificate: the consensus round, and the signatures.
        let certificate = borsh::to_vec(&(0u32, vec![signed.signature])).unwrap();
        Ok(vec![Effect::Decided { block, certificate }])
    }

    /// Nobody else could decide a block, so it always votes.
    fn set_voting(&mut self, _votes: bool) {}

    fn receive(
        &mut self,
        _from: PeerId,
        _message: &[u8],
        _application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError> {
        Ok(Vec::new())
    }

    fn timer(
        &mut self,
        _timer: Timer,
        _application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError> {
        Ok(Vec::new())
    }

    fn receive_decided(
        &mut self,
        _block: Block,
        _certificate: &[u8],
        _application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError> {
        Ok(Vec::new())
    }
}
