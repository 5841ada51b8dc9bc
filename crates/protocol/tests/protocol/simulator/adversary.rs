//! The coalition. Its nodes run the honest code, but it forges their work, suppresses their
//! statements, serves bytes as it likes, and signs any other transaction at any moment.
//! `proposer` has what it does in consensus.

use std::ops::Range;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey, VrfProof};
use neuroshard_protocol::consensus::{SignedVote, Vote, VoteStep};
use neuroshard_protocol::participant::{StoredUpdate, UpdateKey, WorkAssignment};
use neuroshard_protocol::{
    Amendment, Amount, AuditFinding, AuditLot, AuditState, BlobRef, Economy, Grant, LearningRate,
    Ledger, Member, MemberChange, Payload, Recipient, SnapshotRef, SpanId, Transaction,
    UpdateReceipt, UpdateScale, Window,
};

use super::links::Item;
use super::node::{Context, Node};
use super::proposer::{Censorship, Trick};
use super::scenario::{node_key, pick};
use super::tactics::Tactic;
use super::work::{InnerState, Truth, digest};
use crate::bisection;
use crate::random::Random;

#[derive(Clone, Debug, Default)]
pub struct Strategy {
    /// How its trainers cheat, and in what share of the rounds.
    pub cheats: Vec<Cheat>,
    pub cheat_rate: f64,
    /// The first rounds of each span that they train honestly, which makes a replay long.
    pub honest_rounds: u64,
    /// The probability that a volunteer asks to leave after a block. It then applies again.
    pub leaving: f64,
    /// Whether its trainers claim their whole grants and any speed, and take no time.
    pub claims_batches: bool,
    pub spans: SpanChoice,
    pub serving: Serving,
    /// The kinds of statements that its nodes suppress.
    pub silences: Vec<Move>,
    /// What each identity tries in every block.
    pub habits: Vec<Move>,
    /// What an identity tries as soon as one of its spans is drawn.
    pub escapes: Vec<Move>,
    /// How it cheats in disputes.
    pub tactics: Vec<Tactic>,
    /// The probability that an identity adds an arbitrary transaction to a block.
    pub noise: f64,
    /// The probability that a host adds an arbitrary change of its places to a block.
    pub place_changes: f64,
    /// Whether it abstains from consensus, so that blocks need all the more honest votes.
    pub abstains: bool,
    /// The honest transactions that its proposers leave out.
    pub censors: Option<Censorship>,
    /// What else its proposers do.
    pub tricks: Vec<Trick>,
    /// The heights for which each identity fills its share of every mempool.
    pub floods: Range<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cheat {
    /// A well-formed update without any training.
    Training,
    /// True losses and execution key, but another update.
    Update,
    /// A receipt whose bytes nobody has.
    NoBytes,
    /// Bytes that are no update.
    Garbage,
    /// Another member's update, with its true size or a wrong one.
    OthersBlob,
    /// Training from another outer state.
    OuterState,
}

/// Where the coalition's trainers start their spans.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SpanChoice {
    #[default]
    Full,
    /// In every round, which uses up the auditors' room for draws and disputes.
    Short,
    /// Wherever the member with this index wins the lottery. An auditor knows its lots in advance.
    DrawnBy(usize),
}

/// How the coalition answers the downloads of honest nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Serving {
    #[default]
    Fully,
    Never,
    /// At a thousandth of its bandwidth.
    Trickle,
    /// Only to the nodes whose bit is set.
    Only(u64),
    /// Only the updates of the open round.
    NoHistory,
}

/// A kind of transaction, and for some kinds a way to abuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    Trainer,
    Receipt,
    Held,
    Late,
    Snapshot,
    Tick,
    Draw,
    Attest,
    Challenge,
    /// Backs an amendment that an honest member backs, or one that favors the coalition.
    Back,
    /// A false challenge in the last tick before its draw expires.
    LateChallenge,
    /// A forged update for the previous round, whether or not it has had one there.
    LateReceipt,
    Withdraw,
    Transfer,
    SetOwner,
    DoubleVote,
    Leave,
}

impl Move {
    /// The statements that the honest code makes.
    const HONEST: [Self; 10] = [
        Self::Trainer,
        Self::Receipt,
        Self::Held,
        Self::Late,
        Self::Snapshot,
        Self::Tick,
        Self::Draw,
        Self::Attest,
        Self::Challenge,
        Self::Back,
    ];
    /// These leave the identity in the federation, so it can repeat them.
    const REPEATABLE: [Self; 14] = [
        Self::Trainer,
        Self::Receipt,
        Self::Held,
        Self::Late,
        Self::Snapshot,
        Self::Tick,
        Self::Draw,
        Self::Attest,
        Self::Challenge,
        Self::Back,
        Self::LateChallenge,
        Self::Withdraw,
        Self::Transfer,
        Self::SetOwner,
    ];
    const ESCAPES: [Self; 4] = [Self::Leave, Self::DoubleVote, Self::SetOwner, Self::Trainer];

    fn of(payload: &Payload) -> Option<Self> {
        Some(match payload {
            Payload::Trainer { .. } => Self::Trainer,
            Payload::Receipt(_) => Self::Receipt,
            Payload::Held { .. } => Self::Held,
            Payload::Late { .. } => Self::Late,
            Payload::Snapshot { .. } => Self::Snapshot,
            Payload::Tick { .. } => Self::Tick,
            Payload::Draw { .. } => Self::Draw,
            Payload::Audited(it) if it.finding == AuditFinding::Correct => Self::Attest,
            Payload::Audited(_) => Self::Challenge,
            Payload::Back { .. } => Self::Back,
            _ => return None,
        })
    }
}

impl Strategy {
    /// A strategy for a coalition that includes the member with the index `accomplice`.
    pub fn random(random: &mut Random, accomplice: usize) -> Self {
        fn some<T: Copy>(random: &mut Random, all: &[T], share: f64) -> Vec<T> {
            all.iter().copied().filter(|_| random.chance(share)).collect()
        }
        let rare_cheats = [Cheat::NoBytes, Cheat::Garbage, Cheat::OthersBlob, Cheat::OuterState];
        let cheats =
            [some(random, &[Cheat::Training, Cheat::Update], 0.5), some(random, &rare_cheats, 0.2)];
        let only = Serving::Only(random.bits64() | random.bits64());
        let servings = [Serving::Never, Serving::Trickle, only, Serving::NoHistory];
        let silence = pick(random, &[0.0, 0.2, 0.6]);
        let habit = pick(random, &[0.0, 0.15, 0.4]);
        let habits = some(random, &Move::REPEATABLE, habit);
        let depth = random.below(bisection::DEPTH as u64) as usize;
        let tactics = some(random, &Tactic::all(depth), 0.2);
        let spans = [SpanChoice::Short, SpanChoice::DrawnBy(accomplice)];
        let censorships: [Censorship; 3] = [
            |_| true,
            |it| !matches!(it, Payload::Tick { .. }),
            |it| matches!(it, Payload::Draw { .. } | Payload::Audited(_) | Payload::Move(_)),
        ];
        let flood_start = 2 + random.below(60);
        Self {
            tactics,
            cheats: cheats.concat(),
            cheat_rate: pick(random, &[0.1, 0.3, 1.0]),
            claims_batches: random.chance(0.3),
            spans: spans.get(random.below(5) as usize).copied().unwrap_or_default(),
            serving: servings.get(random.below(8) as usize).copied().unwrap_or_default(),
            silences: some(random, &Move::HONEST, silence),
            habits,
            escapes: some(random, &Move::ESCAPES, 0.15),
            noise: pick(random, &[0.0, 0.1, 0.5]),
            place_changes: 0.0,
            honest_rounds: 0,
            leaving: 0.0,
            abstains: random.chance(0.2),
            censors: censorships.get(random.below(6) as usize).copied(),
            tricks: some(random, &Trick::ALL, 0.15),
            floods: flood_start..flood_start + pick(random, &[0, 0, 0, 0, 2]),
        }
    }

    pub fn cheat(&self, random: &mut Random) -> Option<Cheat> {
        (!self.cheats.is_empty() && random.chance(self.cheat_rate))
            .then(|| pick(random, &self.cheats))
    }

    pub fn suppresses(&self, payload: &Payload) -> bool {
        Move::of(payload).is_some_and(|kind| self.silences.contains(&kind))
    }

    /// What one identity signs for the block after `ledger`.
    pub fn act(
        &self,
        node: &mut Node,
        ledger: &Ledger,
        context: &mut Context,
    ) -> Vec<(PeerId, Payload)> {
        let Some(member) = ledger.members().by_key(&node.id) else { return Vec::new() };
        let owner = ledger.deposit(member.seat).map_or(node.id, |deposit| deposit.owner);
        let mut moves = self.habits.clone();
        if ledger.spans().by_author(member.seat).any(|(_, it)| it.open_draws().next().is_some()) {
            moves.extend(&self.escapes);
        }
        if context.random.chance(self.noise) {
            let is_escape = context.random.chance(0.02);
            moves.push(pick(
                context.random,
                if is_escape { &Move::ESCAPES } else { &Move::REPEATABLE },
            ));
        }
        let id = node.id;
        let mut in_disputes = Vec::new();
        for dispute in ledger.spans().disputes() {
            let acts = self.tactics.iter().map(|it| it.act(dispute, node, ledger, context));
            in_disputes.extend(acts.flatten());
        }
        let mut identity = Identity { node, member, ledger, context };
        let payloads =
            moves.into_iter().filter_map(|kind| identity.payload(kind)).chain(in_disputes);
        payloads.map(|it| (if it.is_payment() { owner } else { id }, it)).collect()
    }
}

/// As many free statements as a mempool takes from one member: announcements that follow each
/// other, and backings that are all valid until the first of them is in a block.
pub fn flood(key: &SigningKey, ledger: &Ledger) -> Vec<Transaction> {
    let Some(member) = ledger.members().by_key(&key.public_key()) else { return Vec::new() };
    let trainer = ledger.trainer(member.seat);
    let announcements = (0..8).map(|index| Payload::Trainer {
        sequence: trainer.sequence + index,
        is_running: trainer.is_running == (index % 2 == 1),
    });
    let backings = (0..120).map(|index| {
        let lr = Some(LearningRate(LearningRate::new(1.0).0 + 128 * ledger.height() + index));
        back(ledger, Amendment { lr, ..Amendment::default() }, true)
    });
    let sign = |payload| Transaction::new(key, ledger.rules().federation, payload);
    announcements.chain(backings).map(sign).collect()
}

/// The statement that backs an amendment in the block after `ledger`, or withdraws from it.
pub fn back(ledger: &Ledger, amendment: Amendment, is_backed: bool) -> Payload {
    Payload::Back { amendment: Box::new(amendment), is_backed, height: ledger.next_height() }
}

impl SpanChoice {
    /// Whether a hostile trainer starts a new span in the open round although it could go on.
    pub fn restarts(self, node: &Node) -> bool {
        let Self::DrawnBy(index) = self else { return self == Self::Short };
        let ledger = &node.ledger;
        let members = ledger.members();
        let key = node_key(index, 0);
        let Some((author, auditor)) =
            members.by_key(&node.id).zip(members.by_key(&key.public_key()))
        else {
            return false;
        };
        let others = members.shares_where(|member| member.seat != author.seat).max(1);
        let chance = ledger.audit_rate(author) * u64::from(auditor.grant.shares) / others;
        let input = (ledger.rules().federation, author.seat, ledger.open_round());
        let lot = AuditLot { input: borsh::to_vec(&input).unwrap(), chance };
        lot.is_drawn_by(&VrfProof::new(&key, &lot.input).1)
    }
}

impl Serving {
    /// The share of its bandwidth with which the coalition serves an item to an honest node.
    pub fn share(self, item: &Item, to: usize, open: u64) -> f64 {
        let serves = match self {
            Self::Fully => true,
            Self::Never => false,
            Self::Trickle => return 0.001,
            Self::Only(nodes) => nodes >> to & 1 == 1,
            Self::NoHistory => matches!(item, Item::Update(key) if key.round == open),
        };
        f64::from(serves)
    }
}

impl Cheat {
    pub const MISSING_BYTES: Hash = Hash([0xff; 32]);
    /// What faulty hardware can do to an honest result.
    pub const BIT_FLIPS: [Self; 2] = [Self::Training, Self::Update];

    /// Trains from `before`, honestly or not, and completes the receipt. Returns the state after.
    pub fn train(
        cheat: Option<Self>,
        node: &Node,
        work: &WorkAssignment,
        receipt: &mut UpdateReceipt,
        before: InnerState,
        truth: &mut Truth,
    ) -> InnerState {
        if cheat == Some(Self::OuterState) {
            receipt.outer_state = digest(&receipt.outer_state);
        }
        let trained = before.train(work, receipt);
        let forged = InnerState(digest(&trained.0));
        let state = if cheat == Some(Self::Training) { forged } else { trained };
        let is_private = node.orders.training.as_ref().is_some_and(|it| it.grant.is_private);
        receipt.result = truth.result(node.id, work, state, is_private);
        let update = &mut receipt.result.update;
        match cheat {
            Some(Self::Update) => *update = truth.result(node.id, work, forged, is_private).update,
            Some(Self::NoBytes) => update.hash = Self::MISSING_BYTES,
            Some(Self::Garbage) => update.hash = forged.0,
            Some(Self::OthersBlob) => {
                let other = node.inventory.updates.keys().rfind(|key| key.author != node.id);
                *update = other.map_or(BlobRef { hash: forged.0, ..*update }, |key| key.blob);
                update.size_bytes -= u64::from(forged.0.0[0] & 1).min(update.size_bytes);
            }
            _ => {}
        }
        state
    }
}

/// Generates one identity's transactions. The ledger guides it, so that most of them are valid.
struct Identity<'a, 'b> {
    node: &'a mut Node,
    member: &'a Member,
    ledger: &'a Ledger,
    context: &'a mut Context<'b>,
}

impl Identity<'_, '_> {
    fn payload(&mut self, kind: Move) -> Option<Payload> {
        let ledger = self.ledger;
        let seat = self.member.seat;
        let random = &mut *self.context.random;
        let height = ledger.next_height();
        Some(match kind {
            Move::Trainer => {
                let trainer = ledger.trainer(seat);
                Payload::Trainer { sequence: trainer.sequence, is_running: !trainer.is_running }
            }
            Move::Receipt => Payload::Receipt(self.receipt(ledger.open_round())?),
            Move::LateReceipt => {
                Payload::Receipt(self.receipt(ledger.open_round().checked_sub(1)?)?)
            }
            Move::Held => self.held(),
            Move::Late => Payload::Late { round: ledger.open_round() },
            Move::Snapshot => self.snapshot()?,
            Move::Tick => {
                let window = pick(random, &Window::ALL);
                Payload::Tick { window, ticks: ledger.clocks().ticks(window) }
            }
            Move::Draw => self.draw()?,
            Move::Attest | Move::Challenge | Move::LateChallenge => self.testimony(kind)?,
            Move::Back => back(ledger, self.amendment(), true),
            Move::Withdraw => {
                back(ledger, ledger.proposals().backed_by(seat).next()?.clone(), false)
            }
            Move::Leave => back(ledger, Amendment::removal(seat), true),
            Move::DoubleVote => self.double_vote(),
            Move::Transfer => {
                let amount = Amount(random.below(ledger.member_funds(seat)?.balance + 1));
                let other = self.any_member();
                let recipients = [Recipient::Account(other.key), Recipient::Member(other.seat)];
                Payload::Transfer { to: pick(self.context.random, &recipients), amount, height }
            }
            Move::SetOwner => {
                let owner = pick(random, &[self.node.id, self.node.next_id]);
                let seats = [seat, seat, self.any_member().seat];
                Payload::SetOwner { seat: pick(self.context.random, &seats), owner, height }
            }
        })
    }

    fn any_member(&mut self) -> Member {
        pick(self.context.random, &Vec::from_iter(self.ledger.members().iter().copied()))
    }

    /// An open proposal, or an amendment that no honest operator has approved.
    fn amendment(&mut self) -> Amendment {
        let ledger = self.ledger;
        let own = self.member.seat;
        let other = self.any_member().seat;
        let Context { random, .. } = &mut *self.context;
        let mut amendment = Amendment::default();
        let new_key = MemberChange { key: Some(self.node.next_id), ..MemberChange::default() };
        let more_votes = MemberChange { votes: Some(1000), ..MemberChange::default() };
        match random.below(10) {
            0 if other != own => amendment.remove = [other].into(),
            1 => amendment.reinstate = [own].into(),
            2 => {
                let round_pay = Amount(random.bits64() >> random.below(64));
                amendment.economy = Some(Economy { round_pay, ..ledger.charter().economy });
            }
            3 => amendment.rollback = ledger.restore_points().keys().next().copied(),
            4 => amendment.audit_percent = Some(0),
            5 => amendment.members = [(own, more_votes)].into(),
            6 => amendment.members = [(other, new_key)].into(),
            7 => {
                let grant = Grant::TRAINER;
                amendment = ledger.invitation(self.node.next_id, grant);
            }
            _ => {
                let open: Vec<_> = ledger.proposals().iter().collect();
                if !open.is_empty() {
                    amendment = pick(random, &open).amendment.clone();
                }
            }
        }
        amendment
    }

    /// A forged update whose receipt has arbitrary fields. It may replace an earlier one.
    fn receipt(&mut self, round: u64) -> Option<UpdateReceipt> {
        let ledger = self.ledger;
        let Member { seat, key, grant, .. } = *self.member;
        let random = &mut *self.context.random;
        if ledger.pending().get(seat).is_some() && random.chance(0.7) {
            return None;
        }
        let data = ledger.rounds().data_share(round, ledger.members(), self.member)?;
        let work = WorkAssignment { plan: ledger.rounds().get(round)?.plan.clone(), data };
        let running = ledger.spans().running(seat).map_or(round, |it| it.0.first);
        let any_start = random.below(round + 1);
        let state = self.context.truth.states[round as usize];
        let inner = InnerState(digest(&random.bits64()));
        let receipt = UpdateReceipt {
            round,
            span_start: pick(random, &[round, running, running, any_start]),
            outer_state: pick(random, &[state, state, state, digest(&state)]),
            batches: pick(random, &[1, data.batches, data.batches, data.batches + 1, 4096]),
            requested_batches: pick(random, &[0, u16::MAX]),
            largest_size: random.bits64() as u8,
            result: self.context.truth.result(key, &work, inner, grant.is_private),
        };
        if ledger.examine(&key, &Payload::Receipt(receipt.clone())).is_ok() {
            let inventory = self.node.change_inventory();
            inventory.updates.insert(UpdateKey::new(key, &receipt), StoredUpdate::Valid);
            inventory.receipt = Some(receipt.clone());
        }
        Some(receipt)
    }

    /// Claims to hold every update, and votes to scale them all down.
    fn held(&self) -> Payload {
        let new = self.ledger.pending().iter().filter(|(_, it)| !it.is_held_by(self.member.seat));
        let mut receipts: Vec<_> = new.map(|(_, update)| update.id).collect();
        receipts.sort_unstable();
        let scales = receipts.iter().map(|id| (*id, UpdateScale(id.0[0] & 0x8f))).collect();
        Payload::Held { round: self.ledger.open_round(), receipts, scales }
    }

    /// Names a snapshot without having it: the true one, or one with a wrong file or state.
    fn snapshot(&mut self) -> Option<Payload> {
        let Context { scenario, truth, random, .. } = &mut *self.context;
        let rounds = self.ledger.rounds();
        let round = (0..=rounds.open()).rfind(|n| rounds.is_snapshot_due(*n))?;
        let blob = truth.snapshot(scenario, round);
        let blob = pick(random, &[blob, blob, BlobRef { hash: digest(&round), ..blob }]);
        let state = truth.states[round as usize];
        let state = pick(random, &[state, state, digest(&state)]);
        Some(Payload::Snapshot { round, snapshot: SnapshotRef { blob, state } })
    }

    /// Posts a draw whether or not it has won the lottery, with a proof for the span or for none.
    fn draw(&mut self) -> Option<Payload> {
        let random = &mut *self.context.random;
        let spans: Vec<_> = self.ledger.spans().iter().map(|(id, _)| *id).collect();
        // Evaluating the VRF is slow.
        let span = *spans.get(random.below(8 * spans.len() as u64 + 1) as usize)?;
        let input = self.ledger.audit_lot(self.member, &span).map(|lot| lot.input);
        let (proof, _) = VrfProof::new(self.node.key(), &input.unwrap_or_default());
        Some(Payload::Draw { span, proof })
    }

    /// Attests a span without checking it, or challenges it with an invented result.
    fn testimony(&mut self, kind: Move) -> Option<Payload> {
        let ledger = self.ledger;
        let Member { seat, key, .. } = *self.member;
        let last_tick = AuditState::Replaying { until: ledger.clocks().ticks(Window::Audit) + 1 };
        let drawn = ledger.spans().replayed_by(seat);
        let due =
            drawn.filter(|(_, it)| kind != Move::LateChallenge || it.audits[&seat] == last_tick);
        let due: Vec<(SpanId, u64)> = due.map(|(id, span)| (*id, span.end)).collect();
        if due.is_empty() {
            return None;
        }
        let (span, end) = pick(self.context.random, &due);
        let truth = &mut *self.context.truth;
        if kind == Move::Attest {
            let claim = &truth.closed[end as usize - 1].update_from(&span.author)?.receipt.result;
            let state = truth.secret(&claim.execution_key?)?;
            return Some(Payload::Audited(truth.testimony(
                key,
                span,
                AuditFinding::Correct,
                state,
            )));
        }
        let state = InnerState(digest(&("challenge", span)));
        let round = span.first + u64::from(state.0.0[0]) % (end - span.first);
        // The second round of a late span has no claim, so the ledger must refuse that challenge.
        let work = WorkAssignment {
            plan: truth.closed[round as usize].plan.clone(),
            data: ledger.rounds().counted(&span.author, round)?.1.data,
        };
        let result = truth.result(span.author, &work, state, false);
        let finding = AuditFinding::Differs { round, result };
        Some(Payload::Audited(truth.testimony(key, span, finding, state)))
    }

    /// Reports its own double vote, to end its disputes or to frame an honest member with it.
    fn double_vote(&mut self) -> Payload {
        let height = self.ledger.next_height();
        let vote = |block| {
            let vote = Vote { height, round: 0, step: VoteStep::Prevote, block };
            SignedVote::new(self.node.key(), self.ledger.rules().federation, vote)
        };
        let evidence = borsh::to_vec(&(vote(None), vote(Some(digest(&0))))).unwrap();
        let offenders = [self.node.id, self.any_member().key];
        Payload::DoubleVote { offender: pick(self.context.random, &offenders), height, evidence }
    }
}
