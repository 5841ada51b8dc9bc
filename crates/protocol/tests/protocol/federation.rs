//! A ledger with numbered members, and the statements that honest ones would make.

use std::collections::BTreeMap;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash, PeerId, SigningKey, VrfProof};
use neuroshard_protocol::consensus::{SignedVote, Vote, VoteStep};
use neuroshard_protocol::{
    Amendment, Amount, AuditFinding, AuditLot, BlobRef, ByzantineFraction, Charter,
    DEFAULT_VOLUNTEER_PERCENT, Economy, Grant, GrowthRules, Ledger, LedgerEvent, Member,
    MemberChange, MemberFunds, Members, Offence, Payload, RefusalReason, RoundPlan, Rules, Seat,
    SnapshotRef, SpanId, Supply, Testimony, Transaction, UpdateReceipt, Window, WorkResult,
};

pub const GENESIS: Hash = Hash([7; 32]);
pub const ALL: [usize; 4] = [0, 1, 2, 3];
const KEYS: usize = 12;

/// A payload with the number of its signer.
pub type Statement = (usize, Payload);

pub fn grant(votes: u32, shares: u16) -> Grant {
    Grant { votes, shares, ..Grant::TRAINER }
}

/// Rules for members with one vote and one share each. A round pays 1000 atoms and a span has two
/// rounds, so the reserve at p = 20% is 20,000.
pub fn rules(members: usize) -> Rules {
    rules_with(&vec![grant(1, 1); members])
}

/// As [`rules`], for founders with these grants. From four trainers on, f is a third.
pub fn rules_with(grants: &[Grant]) -> Rules {
    let founders = grants.iter().enumerate().map(|(i, grant)| (key(i).public_key(), *grant));
    let trainers = grants.iter().filter(|grant| grant.shares > 0).count();
    let first_charter = Charter {
        number: 0,
        first_round: 0,
        members: Members::founders(founders),
        byzantine_fraction: ByzantineFraction(if trainers >= 4 { 1000 } else { 0 }),
        model_size: 0,
        lr: None,
        total_batches: 1 << 40,
        inner_steps: 2,
        audit_percent: 20,
        volunteer_percent: DEFAULT_VOLUNTEER_PERCENT,
        corpora: Default::default(),
        economy: Economy {
            round_pay: Amount(1000),
            uptime_pay: Amount(0),
            dataset_percent: 10,
            transfer_fee: Amount(2),
        },
    };
    Rules {
        federation: GENESIS,
        first_charter,
        balances: BTreeMap::new(),
        volunteer_totals: Default::default(),
        keeps_credits: false,
        outer_state: state(0),
        batch_tokens: 100,
        data: None,
        max_rounds: None,
        span_rounds: 2,
        snapshot_rounds: 4,
        restore_points: 0,
        flags: Default::default(),
        round_ms: 0,
        max_update_bytes: 1000,
        growth: GrowthRules::default(),
        max_members: grants.len().max(KEYS) as u32,
        draw_window_s: 4,
        audit_window_s: 40,
    }
}

/// `rules` with a change to their first charter.
pub fn with_charter(mut rules: Rules, change: impl FnOnce(&mut Charter)) -> Rules {
    change(&mut rules.first_charter);
    rules
}

pub fn key(index: usize) -> SigningKey {
    SigningKey::from_secret(&[index as u8 + 1; 32])
}

/// A distinct hash for each number.
pub fn hash(number: u64) -> Hash {
    Hash::from(PeerId::from_index(number))
}

/// The true outer state before a round.
pub fn state(round: u64) -> Hash {
    hash(1000 + round)
}

/// The file of the true snapshot before a round.
pub fn snapshot(round: u64) -> BlobRef {
    BlobRef { hash: hash(2000 + round), size_bytes: 5000 }
}

/// What training on public data yields: the result and its execution key. Only `variant` 0 is the
/// truth.
pub fn compute(author: PeerId, plan: &RoundPlan, variant: u8) -> (WorkResult, SigningKey) {
    let inputs = borsh::to_vec(&(author, plan.round, variant)).unwrap();
    let key = SigningKey::from_secret(&Hash::digest(Domain::ExecutionKey, &inputs).0);
    let result = WorkResult {
        update: BlobRef { hash: Hash::digest(Domain::Update, &inputs), size_bytes: 100 },
        losses: vec![3.0_f32.to_bits(); plan.steps as usize],
        execution_key: Some(key.public_key()),
        epsilon_millionths: None,
    };
    (result, key)
}

/// A receipt for the open round, with all shares. It is honest for `variant` 0.
pub fn receipt(ledger: &Ledger, author: PeerId, variant: u8) -> UpdateReceipt {
    let round = ledger.open_round();
    let member = ledger.members().by_key(&author);
    let grant = member.map_or(grant(0, 1), |member| member.grant);
    let running = member.and_then(|member| ledger.spans().running(member.seat));
    let (mut result, _) = compute(author, &ledger.rounds().get(round).unwrap().plan, variant);
    if grant.is_private {
        result.losses.clear();
        result.execution_key = None;
        result.epsilon_millionths = Some(1);
    }
    UpdateReceipt {
        round,
        span_start: running.map_or(round, |(span, _)| span.first),
        outer_state: ledger.agreed_state(round).unwrap_or(state(round)),
        batches: grant.shares.max(1),
        requested_batches: 1,
        largest_size: u8::MAX,
        result,
    }
}

/// The testimony of an auditor whose replay computes `variant`, if the ledger knows the span.
pub fn replay(ledger: &Ledger, auditor: PeerId, span: SpanId, variant: u8) -> Option<Testimony> {
    let mut outcome = None;
    for round in span.first..ledger.spans().get(&span)?.end {
        let closed = ledger.rounds().closed(round).expect("an unsettled span keeps its history");
        // A late span has no work in its second round.
        let Some(claimed) = ledger.rounds().claimed_round(&span, round) else { break };
        let (result, key) = compute(span.author, &closed.plan, variant);
        if result != claimed.receipt.result {
            outcome = Some((AuditFinding::Differs { round, result }, key));
            break;
        }
        outcome = Some((AuditFinding::Correct, key));
    }
    let (finding, key) = outcome?;
    Some(Testimony::new(ledger.rules().federation, auditor, span, finding, &key))
}

/// Checks that the supply is conserved, and that exactly the invited members have deposits.
pub fn check_supply(ledger: &Ledger) {
    let Supply { minted, liquid, deposited, burnt } = ledger.supply();
    assert_eq!(minted, liquid + deposited + burnt, "{:?}", ledger.supply());
    let balances: Vec<_> = ledger.accounts().iter().map(|(_, account)| account.balance).collect();
    assert_eq!(liquid, balances.iter().sum::<u64>());
    assert!(!balances.contains(&0), "an empty account");
    assert!(
        ledger.members().iter().all(|it| it.is_volunteer() == ledger.deposit(it.seat).is_none())
    );
    let deposits = ledger.members().invited().map(|it| ledger.deposit(it.seat).unwrap().balance);
    assert_eq!(deposited, deposits.sum::<u64>());
}

/// A ledger and at least twelve keys, of which the first are its founders.
#[derive(Clone)]
pub struct Federation {
    pub keys: Arc<[SigningKey]>,
    pub ledger: Ledger,
    /// The batches per step that each member reports it could train.
    pub requested_batches: Vec<u16>,
    /// The largest model for which each has memory.
    pub largest_size: Vec<u8>,
    /// What each member's training computes; 0 is the truth.
    pub variants: Vec<u8>,
}

impl Federation {
    pub fn new(rules: &Rules) -> Self {
        assert_eq!(rules.check(), Ok(()));
        let count = rules.first_charter.members.len().max(KEYS);
        Self {
            keys: (0..count).map(key).collect(),
            ledger: Ledger::new(rules),
            requested_batches: vec![1; count],
            largest_size: vec![u8::MAX; count],
            variants: vec![0; count],
        }
    }

    /// A federation whose hash, and so its lottery, depends on a seed.
    pub fn with_seed(rules: &Rules, seed: u64) -> Self {
        Self::new(&Rules { federation: hash(seed), ..rules.clone() })
    }

    /// A federation in whose lottery each `(auditor, author, first round)` wins at the base audit
    /// rate. The search for it is fast only for a few draws, or a high rate.
    pub fn with_draws(rules: &Rules, draws: &[(usize, u32, u64)]) -> Self {
        let charter = &rules.first_charter;
        let keys = Vec::from_iter(draws.iter().map(|(auditor, ..)| key(*auditor)));
        let is_lucky = |seed: &u64| {
            draws.iter().zip(&keys).all(|(&(_, author, first), key)| {
                let own = charter.members.by_key(&key.public_key()).map_or(1, |it| it.grant.shares);
                let all = charter.members.shares_where(|member| member.seat != Seat(author));
                let rate = AuditLot::CERTAIN * u64::from(charter.audit_percent) / 100;
                let input = borsh::to_vec(&(hash(*seed), Seat(author), first)).unwrap();
                let lot = AuditLot { input, chance: rate * u64::from(own) / all };
                lot.is_drawn_by(&VrfProof::new(key, &lot.input).1)
            })
        };
        Self::with_seed(rules, (0..1_000_000).find(is_lucky).expect("too many draws"))
    }

    pub fn id(&self, member: usize) -> PeerId {
        self.keys[member].public_key()
    }

    /// The number of a key.
    pub fn number(&self, id: PeerId) -> usize {
        self.keys.iter().position(|key| key.public_key() == id).unwrap()
    }

    #[track_caller]
    pub fn member(&self, member: usize) -> &Member {
        self.ledger.members().by_key(&self.id(member)).expect("not a member")
    }

    #[track_caller]
    pub fn seat(&self, member: usize) -> Seat {
        self.member(member).seat
    }

    pub fn is_member(&self, member: usize) -> bool {
        self.ledger.members().contains_key(&self.id(member))
    }

    /// The members with votes, in seat order.
    pub fn validators(&self) -> Vec<usize> {
        self.ledger.members().validators().iter().map(|it| self.number(it.id)).collect()
    }

    pub fn open(&self) -> u64 {
        self.ledger.open_round()
    }

    /// The height that protects a statement for the next block against replay.
    pub fn height(&self) -> u64 {
        self.ledger.next_height()
    }

    #[track_caller]
    pub fn plan(&self, round: u64) -> RoundPlan {
        self.ledger.rounds().get(round).expect("an unknown round").plan.clone()
    }

    pub fn span(&self, author: usize, first: u64) -> SpanId {
        SpanId { first, author: self.id(author) }
    }

    /// The balance of a key's account.
    pub fn balance(&self, member: usize) -> u64 {
        self.ledger.accounts().balance(&self.id(member))
    }

    #[track_caller]
    pub fn funds(&self, member: usize) -> MemberFunds {
        self.ledger.member_funds(self.seat(member)).unwrap()
    }

    /// A key's balance, and its deposit if it is a member.
    pub fn total(&self, member: usize) -> u64 {
        let seat = self.ledger.members().by_key(&self.id(member)).map(|it| it.seat);
        let deposit = seat.and_then(|seat| self.ledger.deposit(seat));
        self.balance(member) + deposit.map_or(0, |deposit| deposit.balance)
    }

    /// The convictions so far, oldest first.
    pub fn convictions(&self) -> Vec<(usize, Offence)> {
        let recent = self.ledger.convictions().recent().iter();
        recent.map(|it| (self.number(it.member), it.offence)).collect()
    }
}

/// Statements.
impl Federation {
    pub fn sign(&self, (member, payload): Statement) -> Transaction {
        Transaction::new(&self.keys[member], self.ledger.rules().federation, payload)
    }

    /// Announces that the member's trainer has started or stopped.
    pub fn announce(&self, member: usize, is_running: bool) -> Statement {
        let sequence = self.ledger.trainer(self.seat(member)).sequence;
        (member, Payload::Trainer { sequence, is_running })
    }

    pub fn receipt(&self, member: usize) -> Statement {
        self.receipt_with(member, |_| {})
    }

    pub fn receipt_with(
        &self,
        member: usize,
        change: impl FnOnce(&mut UpdateReceipt),
    ) -> Statement {
        let mut receipt = receipt(&self.ledger, self.id(member), self.variants[member]);
        receipt.requested_batches = self.requested_batches[member];
        receipt.largest_size = self.largest_size[member];
        change(&mut receipt);
        (member, Payload::Receipt(receipt))
    }

    /// States that the member has all updates of the open round.
    pub fn held(&self, member: usize) -> Statement {
        let mut receipts: Vec<_> = self.ledger.pending().iter().map(|(_, it)| it.id).collect();
        receipts.sort();
        (member, Payload::Held { round: self.open(), receipts, scales: Vec::new() })
    }

    pub fn late(&self, member: usize) -> Statement {
        (member, Payload::Late { round: self.open() })
    }

    /// The true statement about the snapshot before a round.
    pub fn snapshot(&self, member: usize, round: u64) -> Statement {
        let snapshot = SnapshotRef { blob: snapshot(round), state: state(round) };
        (member, Payload::Snapshot { round, snapshot })
    }

    /// The member's draw, if the lottery has chosen it.
    pub fn lottery_draw(&self, member: usize, span: SpanId) -> Option<Statement> {
        let lot = self.ledger.audit_lot(self.ledger.members().by_key(&self.id(member))?, &span)?;
        let (proof, output) = VrfProof::new(&self.keys[member], &lot.input);
        lot.is_drawn_by(&output).then_some((member, Payload::Draw { span, proof }))
    }

    /// The draw of a member that the lottery must have chosen; see [`Self::with_draws`].
    #[track_caller]
    pub fn draw(&self, member: usize, span: SpanId) -> Statement {
        self.lottery_draw(member, span).expect("the member has lost the lottery")
    }

    /// A member's chance of drawing a span.
    pub fn chance(&self, member: usize, span: SpanId) -> f64 {
        let lot = self.ledger.audit_lot(self.member(member), &span);
        lot.map_or(0.0, |lot| lot.chance as f64 / AuditLot::CERTAIN as f64)
    }

    /// The testimony of a member whose replay computes `variant`; 0 is the truth.
    pub fn testimony(&self, member: usize, span: SpanId, variant: u8) -> Statement {
        (member, Payload::Audited(replay(&self.ledger, self.id(member), span, variant).unwrap()))
    }

    /// Reports two conflicting prevotes of `offender` at a height.
    pub fn double_vote(&self, reporter: usize, offender: usize, height: u64) -> Statement {
        let vote = |block| {
            let vote = Vote { height, round: 0, step: VoteStep::Prevote, block };
            SignedVote::new(&self.keys[offender], self.ledger.rules().federation, vote)
        };
        let evidence = borsh::to_vec(&(vote(None), vote(Some(hash(1))))).unwrap();
        (reporter, Payload::DoubleVote { offender: self.id(offender), height, evidence })
    }

    pub fn back(&self, member: usize, amendment: &Amendment) -> Statement {
        let amendment = Box::new(amendment.clone());
        (member, Payload::Back { amendment, is_backed: true, height: self.height() })
    }

    pub fn withdraw(&self, member: usize, amendment: &Amendment) -> Statement {
        let amendment = Box::new(amendment.clone());
        (member, Payload::Back { amendment, is_backed: false, height: self.height() })
    }

    /// The amendment that changes a member's key or grant.
    pub fn change(&self, member: usize, change: impl FnOnce(&mut MemberChange)) -> Amendment {
        let mut amendment = Amendment::default();
        change(amendment.members.entry(self.seat(member)).or_default());
        amendment
    }
}

/// Blocks.
impl Federation {
    pub fn examine(&self, (member, payload): &Statement) -> Result<(), RefusalReason> {
        self.ledger.examine(&self.id(*member), payload)
    }

    /// Applies a block with those of the statements that the ledger accepts. Nothing is signed,
    /// which would take most of the tests' time.
    pub fn offer(&mut self, all: impl IntoIterator<Item = Statement>) -> Vec<LedgerEvent> {
        let all: Vec<_> = all.into_iter().map(|(m, payload)| (self.id(m), payload)).collect();
        let block = hash(self.height());
        let events = self.ledger.apply_unsigned(block, all.iter().map(|(id, it)| (*id, it)));
        check_supply(&self.ledger);
        events
    }

    /// Applies a block with these statements, each of which must be acceptable now.
    #[track_caller]
    pub fn block(&mut self, all: impl IntoIterator<Item = Statement>) -> Vec<LedgerEvent> {
        let all: Vec<_> = all.into_iter().collect();
        for statement in &all {
            assert_eq!(self.examine(statement), Ok(()), "{statement:?}");
        }
        self.offer(all)
    }

    /// Applies a block with one statement by each of the members.
    #[track_caller]
    pub fn each(
        &mut self,
        members: &[usize],
        statement: impl Fn(&Self, usize) -> Statement,
    ) -> Vec<LedgerEvent> {
        self.block(members.iter().map(|&m| statement(self, m)).collect::<Vec<_>>())
    }

    /// All validators that do not back an amendment yet do so, which must accept it.
    #[track_caller]
    pub fn amend(&mut self, amendment: &Amendment) -> Vec<LedgerEvent> {
        let mut others = self.validators();
        others.retain(|m| !self.ledger.proposals().is_backed_by(amendment, self.seat(*m)));
        let events = self.each(&others, |f, m| f.back(m, amendment));
        assert!(self.ledger.proposals().accepted().contains(&amendment.id()));
        events
    }

    /// Gives a member the key with the number `new`.
    #[track_caller]
    pub fn replace_key(&mut self, old: usize, new: usize) -> Vec<LedgerEvent> {
        self.amend(&self.change(old, |change| change.key = Some(self.id(new))))
    }

    /// The validators fetch the published updates, and give up on all others.
    pub fn close(&mut self) -> Vec<LedgerEvent> {
        let all = self.validators();
        let statements = all.iter().flat_map(|&m| [self.held(m), self.late(m)]);
        self.offer(statements.collect::<Vec<_>>())
    }

    /// A whole round in which these members train, and the snapshot after it if one is due.
    #[track_caller]
    pub fn round(&mut self, members: &[usize]) -> Vec<LedgerEvent> {
        let next = self.open() + 1;
        self.each(members, Self::receipt);
        let events = self.close();
        assert_eq!(self.open(), next, "the round has not closed");
        if self.ledger.rounds().is_snapshot_due(next) {
            self.each(&self.validators(), |f, m| f.snapshot(m, next));
        }
        events
    }

    /// Runs rounds until `open` is the open one.
    #[track_caller]
    pub fn train_to(&mut self, open: u64, members: &[usize]) {
        while self.open() < open {
            self.round(members);
        }
    }

    /// Advances a clock by this many ticks. Returns their events.
    pub fn tick(&mut self, window: Window, count: usize) -> Vec<LedgerEvent> {
        let mut events = Vec::new();
        for _ in 0..count {
            let ticks = self.ledger.clocks().ticks(window);
            let tick = |_: &Self, m| (m, Payload::Tick { window, ticks });
            events.extend(self.each(&self.validators(), tick));
        }
        events
    }

    /// Lets a whole window pass.
    pub fn pass(&mut self, window: Window) -> Vec<LedgerEvent> {
        self.tick(window, if window == Window::Draw { 2 } else { 5 })
    }
}
