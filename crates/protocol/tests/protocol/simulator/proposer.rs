//! The coalition in consensus: the real engine, with other blocks and other recipients.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_protocol::consensus::{
    Application, Consensus, ConsensusError, Effect, Tendermint, Timer, VoteStep, vote_of,
};
use neuroshard_protocol::{Block, Ledger, Payload, Transaction, Validator};

use super::adversary::Strategy;
use super::scenario::Scenario;
use crate::random::Random;

/// Whether a hostile proposer leaves out an honest member's transaction.
pub type Censorship = fn(&Payload) -> bool;

/// What a hostile proposer does, apart from censoring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trick {
    /// Shuffles its block.
    Reorder,
    /// Proposes different blocks to two halves of the validators.
    Equivocate,
    /// Sends its proposal to nobody.
    Withhold,
    /// Sends its proposal to all but the validator after it, which falls behind.
    Isolate,
    /// Proposes blocks that no node accepts.
    Invalid,
}

impl Trick {
    /// Those that random strategies draw from.
    pub const ALL: [Self; 4] = [Self::Reorder, Self::Equivocate, Self::Withhold, Self::Isolate];
}

/// What the hostile proposers share.
pub struct Coalition {
    strategy: Strategy,
    /// After the newest block.
    pub ledger: Rc<Ledger>,
    /// All its keys.
    pub keys: BTreeSet<PeerId>,
    /// The IDs of the blocks that it has proposed.
    pub built: BTreeSet<Hash>,
    random: Random,
}

impl Coalition {
    pub fn new(scenario: &Scenario, ledger: Rc<Ledger>) -> Self {
        Self {
            strategy: scenario.strategy.clone(),
            ledger,
            keys: BTreeSet::new(),
            built: BTreeSet::new(),
            random: Random::new(scenario.seed.rotate_left(32) ^ 2),
        }
    }

    fn uses(&self, trick: Trick) -> bool {
        self.strategy.tricks.contains(&trick)
    }

    /// The block that it proposes instead of the honest one.
    fn build(&mut self, mut block: Block) -> Block {
        if block.height != self.ledger.height() + 1 {
            return block;
        }
        if let Some(censors) = self.strategy.censors {
            let is_kept =
                |it: &&Transaction| self.keys.contains(&it.member()) || !censors(&it.payload);
            block = self.ledger.next_block(block.transactions.iter().filter(is_kept));
        }
        if self.uses(Trick::Reorder) {
            let mut shuffled = block.clone();
            for index in 1..shuffled.transactions.len() {
                shuffled.transactions.swap(index, self.random.below(index as u64 + 1) as usize);
            }
            if self.ledger.apply(&shuffled).is_ok() {
                block = shuffled;
            }
        }
        if self.uses(Trick::Invalid) {
            block.ledger.0[0] ^= 1;
        }
        self.built.insert(block.id());
        block
    }
}

/// Proposes a given block, and accepts any.
struct OneBlock(Block);

impl Application for OneBlock {
    fn build(&mut self) -> Block {
        self.0.clone()
    }

    fn check(&mut self, _: &Block) -> bool {
        true
    }
}

/// The replica's application, with the coalition's blocks.
struct Hostile<'a> {
    honest: &'a mut dyn Application,
    coalition: &'a RefCell<Coalition>,
}

impl Application for Hostile<'_> {
    fn build(&mut self) -> Block {
        self.coalition.borrow_mut().build(self.honest.build())
    }

    fn check(&mut self, block: &Block) -> bool {
        self.honest.check(block)
    }
}

type Outcome = Result<Vec<Effect>, ConsensusError>;

/// A node's consensus engine. For an honest node it is just [`Tendermint`].
pub struct Engine {
    inner: Tendermint,
    key: Arc<SigningKey>,
    coalition: Option<Rc<RefCell<Coalition>>>,
}

impl Engine {
    pub fn new(
        key: Arc<SigningKey>,
        federation: Hash,
        coalition: Option<Rc<RefCell<Coalition>>>,
    ) -> Self {
        let inner = Tendermint::new(key.clone(), federation);
        Self { inner, key, coalition }
    }

    fn call(
        &mut self,
        honest: &mut dyn Application,
        body: impl FnOnce(&mut Tendermint, &mut dyn Application) -> Outcome,
    ) -> Outcome {
        let Some(coalition) = &self.coalition else { return body(&mut self.inner, honest) };
        let mut application = Hostile { honest, coalition };
        let mut effects = Vec::new();
        for effect in body(&mut self.inner, &mut application)? {
            match proposal_in(&effect) {
                Some(proposal) => effects.extend(self.send_proposal(&coalition.borrow(), proposal)),
                None => effects.push(effect),
            }
        }
        Ok(effects)
    }

    /// What a hostile proposer does instead of broadcasting its proposal.
    fn send_proposal(&self, coalition: &Coalition, proposal: &[u8]) -> Vec<Effect> {
        if coalition.uses(Trick::Withhold) {
            return Vec::new();
        }
        let ledger = &coalition.ledger;
        let validators = ledger.members().validators();
        let is_own = |it: &Validator| it.id == self.key.public_key();
        let after_own = validators.iter().position(is_own).map_or(0, |index| index + 1);
        let others = validators.iter().cycle().skip(after_own).take(validators.len() - 1);
        let send = |to: &Validator, message: &[u8]| Effect::Send(to.id, message.to_vec());
        if coalition.uses(Trick::Equivocate) {
            let mut twin = Tendermint::new(self.key.clone(), ledger.rules().federation);
            let mut empty = OneBlock(ledger.next_block([]));
            let effects = twin.start_height(ledger.height() + 1, &validators, &[], &mut empty);
            if let Some(second) = effects.unwrap().iter().find_map(proposal_in) {
                let versions = [proposal, second].into_iter().cycle();
                return others.zip(versions).map(|(to, version)| send(to, version)).collect();
            }
        }
        match coalition.uses(Trick::Isolate) {
            true => others.skip(1).map(|to| send(to, proposal)).collect(),
            false => vec![Effect::Broadcast(proposal.to_vec())],
        }
    }
}

/// The message of an effect that broadcasts a proposal.
fn proposal_in(effect: &Effect) -> Option<&[u8]> {
    let Effect::Broadcast(message) = effect else { return None };
    matches!(vote_of(message)?.vote.step, VoteStep::Propose { .. }).then_some(message)
}

impl Consensus for Engine {
    fn start_height(
        &mut self,
        height: u64,
        validators: &[Validator],
        log: &[Vec<u8>],
        application: &mut dyn Application,
    ) -> Outcome {
        self.call(application, |inner, it| inner.start_height(height, validators, log, it))
    }

    fn set_voting(&mut self, votes: bool) {
        let abstains = self.coalition.as_ref().is_some_and(|it| it.borrow().strategy.abstains);
        self.inner.set_voting(votes && !abstains);
    }

    fn receive(
        &mut self,
        from: PeerId,
        message: &[u8],
        application: &mut dyn Application,
    ) -> Outcome {
        self.call(application, |inner, it| inner.receive(from, message, it))
    }

    fn timer(&mut self, timer: Timer, application: &mut dyn Application) -> Outcome {
        self.call(application, |inner, it| inner.timer(timer, it))
    }

    fn receive_decided(
        &mut self,
        block: Block,
        certificate: &[u8],
        application: &mut dyn Application,
    ) -> Outcome {
        self.call(application, |inner, it| inner.receive_decided(block, certificate, it))
    }
}
