//! The bounds of one exhaustive search.

use neuroshard_protocol::{Amendment, Seat};

/// The faulty member. It has the lowest seat, so that it wins ties.
pub const FAULTY: Seat = Seat(0);

/// The honest member that has the place for a volunteer, if a scope has one.
pub const HOST: Seat = Seat(1);

/// The members of a federation. Each has one share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seating {
    /// Four validators and f = 1/3. One of them is Byzantine.
    Four,
    /// Two honest validators, a Byzantine trainer without votes, and f = 0.
    ThreeWithInvitee,
    /// Three validators and f = 0. One has a Byzantine trainer, but votes honestly.
    ThreeValidators,
}

/// A statement that the faulty member can make whenever the ledger accepts it. It can always post
/// the draws of its tickets, make any move in any dispute, or stay silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Letter {
    TrueReceipt,
    /// A receipt with false losses.
    FalseTraining,
    /// A receipt with true losses and another update.
    FalseUpdate,
    /// A receipt that names another outer state.
    OtherState,
    /// That its trainer has started or stopped.
    Announce,
    /// That it holds any one update.
    Held,
    Late,
    /// A true or a false snapshot.
    Snapshot,
    /// A tick of either clock.
    Tick,
    Attest,
    FalseChallenge,
    /// Either verdict on any proof.
    Verdict,
    /// Two conflicting votes, which an honest member reports. At most until its second slashing.
    DoubleVote,
}

/// A winning lottery ticket. Its holder may post the draw or not.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    pub auditor: Seat,
    pub author: Seat,
    /// The first round of the span.
    pub first: u64,
}

/// How far a step advances the clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stride {
    /// By one tick, which each group of validators states on its own.
    Tick,
    /// By a whole draw window, or by this many ticks of the audit clock, one block each.
    Jump(u32),
}

/// What must be reached in a scope, so that its properties do not hold vacuously.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Milestone {
    FalseTraining,
    FalseUpdate,
    DoubleVote,
    FalseChallenge,
    Conceded,
    TimedOut,
    Amended,
    Reinstated,
    Removed,
    KeyReplaced,
    RolledBack,
    RecordDeleted,
    ReceiptReplaced,
    OtherStateRejected,
    SpanSettled,
    AuditPaid,
    DrawExpired,
    /// Pay waits for an older span.
    PayQueued,
    /// Funds leave a deposit that still backs a span.
    ExcessReleased,
    /// An amendment is accepted while a dispute is open.
    AmendedInDispute,
    /// A removed member is party to a dispute.
    RemovedInDispute,
    /// An honest member owes two moves, and has used all its time for the first.
    MovesQueued,
    /// Only the pin keeps a restore point.
    PinOutlivesHistory,
    HostPaid,
    LateVolunteerUpdate,
    VolunteerDisplaced,
    /// A volunteer has made all four statements in one round.
    VolunteerExhausted,
}

/// A finite part of the ledger's behavior.
#[derive(Clone, Debug)]
pub struct Scope {
    pub seating: Seating,
    /// The run ends after this many rounds, including those that amendments close.
    pub rounds: u64,
    /// The search starts once the honest members alone have closed this many.
    pub opening_rounds: u64,
    /// K.
    pub span_rounds: u64,
    /// Whether validators state a snapshot after each round.
    pub has_snapshots: bool,
    /// The answers after which a challenger publishes its proof. The faulty one may do so earlier.
    pub answers: usize,
    /// The groups of honest trainers that publish their receipts in one block.
    pub trainers: &'static [&'static [u32]],
    /// The groups of honest validators that make their identical statements in one block.
    pub validators: &'static [&'static [u32]],
    /// Whether the honest validators hold each update in the block of its receipt.
    pub holds_at_once: bool,
    pub stride: Stride,
    /// Whether the faulty member can also put a statement first or last into any other block.
    pub shares_blocks: bool,
    /// Whether [`HOST`] has a place, on which it may seat either of two hostile keys in any round.
    /// They try every kind of statement.
    pub has_place: bool,
    pub alphabet: Vec<Letter>,
    /// The tickets that their holders may use.
    pub tickets: Vec<Ticket>,
    /// What honest operators may approve, once each. A removal is that member's request to leave.
    pub approved: Vec<Amendment>,
    /// What the faulty member may back and withdraw.
    pub backed: Vec<Amendment>,
    pub milestones: Vec<Milestone>,
    /// One in this many of the transitions to a known state tests that the projection is sound.
    pub merges_per_test: usize,
}

impl Scope {
    /// One round, in which the honest members act as one and the faulty member is silent.
    pub fn new(seating: Seating) -> Self {
        let trainers: &[&[u32]] = if seating == Seating::Four { &[&[1, 2, 3]] } else { &[&[1, 2]] };
        Self {
            seating,
            rounds: 1,
            opening_rounds: 0,
            span_rounds: 1,
            has_snapshots: false,
            answers: 1,
            trainers,
            validators: if seating == Seating::ThreeValidators { &[&[0, 1, 2]] } else { trainers },
            holds_at_once: true,
            stride: Stride::Jump(8),
            shares_blocks: false,
            has_place: false,
            alphabet: Vec::new(),
            tickets: Vec::new(),
            approved: Vec::new(),
            backed: Vec::new(),
            milestones: Vec::new(),
            merges_per_test: 101,
        }
    }

    pub fn seats(&self) -> u32 {
        if self.seating == Seating::Four { 4 } else { 3 }
    }

    pub fn honest_seats(&self) -> impl Iterator<Item = Seat> + use<> {
        (1..self.seats()).map(Seat)
    }

    pub fn honest_validators(&self) -> impl Iterator<Item = Seat> + use<> {
        self.validators.iter().flat_map(|group| group.iter().copied().map(Seat))
    }
}
