//! Amendments that a validator's node suggests to its operator: more batches for fast members, a
//! growth of the model, and what to do after a timeout. None rests on evidence, so people decide.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::Policy;
use neuroshard_protocol::{
    Amendment, ClosedRound, Ledger, MAX_BATCHES, MemberChange, Offence, Seat, Seats,
};
use serde::{Deserialize, Serialize};

use super::members::{MemberStatus, Standing};

/// An amendment that would be worth proposing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suggestion {
    /// What it does, in few words.
    pub summary: String,
    /// What it would gain, and what that rests on.
    pub detail: String,
    /// The arguments of `neuroshard node propose`.
    pub arguments: String,
}

/// What a member has trained, and could train, in batches per inner step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    trained: u16,
    possible: u16,
}

/// Measures how long the members take for their updates. Trainers report their speed only if the
/// federation has a target round time.
#[derive(Debug, Default)]
pub(super) struct Speeds {
    /// When the open round began, if this node has seen that. Times count from its start.
    opened_at: Option<Duration>,
    /// When each receipt of the open round came.
    arrivals: BTreeMap<Seat, Duration>,
    /// Each member's batches and compute seconds in the last rounds of this epoch.
    samples: BTreeMap<Seat, VecDeque<(u16, f64)>>,
}

impl Speeds {
    pub fn note_receipt(&mut self, seat: Seat, now: Duration) {
        self.arrivals.entry(seat).or_insert(now);
    }

    /// A round has closed at `now`; `None` if this node has seen that late. Trainers take the share
    /// `overlap` of their steps before the previous round closes.
    pub fn note_close(&mut self, closed: &ClosedRound, now: Option<Duration>, overlap: f64) {
        let arrivals = std::mem::take(&mut self.arrivals);
        let opened_at = std::mem::replace(&mut self.opened_at, now);
        let Some((opened_at, now)) = opened_at.zip(now) else { return };
        let round = now.saturating_sub(opened_at).as_secs_f64();
        self.samples.retain(|seat, _| closed.updates.iter().any(|update| update.seat == *seat));
        for update in &closed.updates {
            let Some(arrival) = arrivals.get(&update.seat) else { continue };
            let visible = arrival.saturating_sub(opened_at).as_secs_f64();
            let seconds = (visible / (1.0 - overlap).max(f64::EPSILON)).min(round);
            let samples = self.samples.entry(update.seat).or_default();
            samples.push_back((update.receipt.batches, seconds));
            samples.drain(..samples.len().saturating_sub(TIMED_ROUNDS));
        }
    }

    /// What each member could train in the time that the slowest takes now.
    pub fn capacities(&self, ledger: &Ledger) -> BTreeMap<Seat, Capacity> {
        let timed = self.samples.iter().filter(|(_, samples)| samples.len() == TIMED_ROUNDS);
        let medians = Vec::from_iter(timed.map(|(seat, samples)| {
            let mut sorted = Vec::from_iter(samples.iter().copied());
            sorted.sort_by(|a, b| a.1.total_cmp(&b.1));
            (*seat, sorted[TIMED_ROUNDS / 2])
        }));
        let slowest = medians.iter().map(|(_, (_, seconds))| *seconds).fold(0.0, f64::max);
        let capacities = medians.into_iter().filter_map(|(seat, (trained, seconds))| {
            // A trainer that does not use its grant lacks the memory for more.
            let uses_grant = trained == ledger.members().get(seat)?.grant.batches;
            let factor = if uses_grant { slowest / seconds.max(MIN_SECONDS) } else { 1.0 };
            let possible = (f64::from(trained) * factor.max(1.0)) as u16;
            Some((seat, Capacity { trained, possible }))
        });
        capacities.collect()
    }
}

/// What the authors of recent updates say that they could train in the target round time.
pub(super) fn reported_capacities(ledger: &Ledger) -> BTreeMap<Seat, Capacity> {
    let closed = ledger.rounds().iter().filter_map(|(_, record)| record.closed.as_ref());
    let authors = Seats::from_iter(closed.flat_map(|it| &it.updates).map(|update| update.seat));
    let capacities = authors.into_iter().filter_map(|seat| {
        let possible = ledger.trainer(seat).requested_batches;
        let trained = possible.min(ledger.members().get(seat)?.grant.batches);
        (trained > 0).then_some((seat, Capacity { trained, possible }))
    });
    capacities.collect()
}

impl Suggestion {
    /// Larger grants for the members that could train more, if that would gain noticeably. They are
    /// capped so that a false report gains no power over the others.
    pub(super) fn batches(
        ledger: &Ledger,
        capacities: &BTreeMap<Seat, Capacity>,
        members: &[MemberStatus],
    ) -> Option<Self> {
        let mut candidates = (2..=MAX_FACTOR).rev().map(|it| raise(capacities, members, it));
        let amendment =
            candidates.find(|it| is_safe(ledger, it)).filter(|it| is_new(ledger, it))?;
        let mut arguments = Vec::new();
        let mut gained = 0_u64;
        for member in members {
            let Some(change) = amendment.members.get(&member.seat) else { continue };
            let batches = change.batches?;
            gained += u64::from(batches - capacities.get(&member.seat)?.trained);
            arguments.push(format!("--batches {}={batches}", argument_for(member, members)));
        }
        let trained: u64 = capacities.values().map(|it| u64::from(it.trained)).sum();
        let percent = (100 * gained).checked_div(trained).filter(|it| *it >= MIN_GAIN_PERCENT)?;
        Some(Self {
            summary: "more batches for fast members".into(),
            detail: format!(
                "about {percent}% more tokens per round, judging by the members' own reports and \
                 timing, which nobody has verified; batches are also weight in aggregation"
            ),
            arguments: arguments.join(" "),
        })
    }

    /// Both ways to end each suspension for a timeout, about which no node decides by itself.
    pub(super) fn after_timeouts(ledger: &Ledger, members: &[MemberStatus]) -> Vec<Self> {
        let timed_out = members.iter().filter(|member| {
            member.standing == Standing::Suspended
                && ledger.convictions().suspended_for(member.seat) == Some(Offence::TimedOut)
        });
        let choices = timed_out.flat_map(|member| {
            TIMEOUT_CHOICES.map(|(verb, detail)| Self {
                summary: format!("{verb} {}", member.name),
                detail: detail.into(),
                arguments: format!("--{verb} {}", argument_for(member, members)),
            })
        });
        choices.collect()
    }

    /// The growth that this node would back if its operator allowed that.
    pub(super) fn growth(ledger: &Ledger, policy: &Policy) -> Option<Self> {
        let wanted = Policy { backs_growth: true, ..Policy::default() }.wanted(ledger);
        let is_due = wanted.iter().any(|it| it.model_size.is_some() && is_new(ledger, it));
        (is_due && !policy.backs_growth).then(|| Self {
            summary: "grow the model".into(),
            detail: "enough trainers report the memory and the speed for the next size, which \
                nobody has verified; `node --auto-back growth` backs this by itself"
                .into(),
            arguments: "--grow".into(),
        })
    }
}

/// The grants that the members could use, up to `factor` times their current ones.
fn raise(
    capacities: &BTreeMap<Seat, Capacity>,
    members: &[MemberStatus],
    factor: u16,
) -> Amendment {
    let changes =
        members.iter().filter(|it| !it.is_private && !it.is_volunteer).filter_map(|member| {
            let most = member.batches.saturating_mul(factor).min(MAX_BATCHES);
            let batches = capacities.get(&member.seat)?.possible.min(most);
            let change = MemberChange { batches: Some(batches), ..MemberChange::default() };
            (batches > member.batches).then_some((member.seat, change))
        });
    Amendment { members: changes.collect(), ..Amendment::default() }
}

/// Whether larger grants are valid, keep the fault tolerance, and raise nobody to a majority of the
/// weight.
fn is_safe(ledger: &Ledger, amendment: &Amendment) -> bool {
    let Ok(next) = ledger.epoch_after(amendment) else { return false };
    let largest = amendment.members.values().filter_map(|change| change.batches).max();
    2 * u64::from(largest.unwrap_or(0)) <= next.members.total_weight()
        && !next.tolerance().is_worse_than(&ledger.epoch().tolerance())
}

/// How a command names a member: by its name, or by its key if the name is ambiguous.
fn argument_for(member: &MemberStatus, members: &[MemberStatus]) -> String {
    let is_unique = members.iter().filter(|it| it.name == member.name).count() == 1;
    // Commands read a name that looks like a key as that key.
    let is_usable = is_unique && member.name.parse::<PeerId>().is_err();
    if is_usable { member.name.clone() } else { member.id.to_string() }
}

/// Whether nobody has proposed this yet.
fn is_new(ledger: &Ledger, amendment: &Amendment) -> bool {
    ledger.proposals().iter().all(|proposal| proposal.amendment != *amendment)
}

/// The options of `node propose` after a timeout, and when each is right.
const TIMEOUT_CHOICES: [(&str, &str); 2] = [
    (
        "reinstate",
        "it timed out in a dispute, which proves nothing; if its trainer was only away, end its \
         suspension, and suspect the other party",
    ),
    (
        "remove",
        "if it has stalled on purpose; this raises every other member's share, including that of \
         the other party",
    ),
];
/// The window of the median, which ignores the rounds in which a trainer has audited.
const TIMED_ROUNDS: usize = 9;
/// Shorter times mostly measure blocks and polling.
const MIN_SECONDS: f64 = 2.0;
/// An amendment costs a round and ends all spans, so a smaller gain is not suggested.
const MIN_GAIN_PERCENT: u64 = 20;
/// One false report must not suggest a grant that outweighs all others.
const MAX_FACTOR: u16 = 4;

#[cfg(test)]
mod tests {
    use neuroshard_protocol::{ByzantineFraction, Member};

    use super::*;
    use crate::node::test_ledger::{back, founded};

    /// The suggestion for members `m0`, `m1`, ... that take these times for these batches.
    fn suggest(ledger: &Ledger, times: &[(u16, f64)]) -> Option<Suggestion> {
        let samples =
            (0..).zip(times).map(|(seat, time)| (Seat(seat), [*time; TIMED_ROUNDS].into()));
        let speeds = Speeds { samples: samples.collect(), ..Speeds::default() };
        let status = |it: &Member| MemberStatus::new(ledger, it, format!("m{}", it.seat.0), None);
        let members = Vec::from_iter(ledger.members().iter().map(status));
        Suggestion::batches(ledger, &speeds.capacities(ledger), &members)
    }

    #[test]
    fn a_suggestion_neither_makes_a_majority_nor_lowers_the_tolerance() {
        let arguments = |ledger: &Ledger| {
            let mut times = vec![(1, 60.0); ledger.members().len()];
            times[0].1 = 3.0;
            suggest(ledger, &times).map(|it| it.arguments)
        };
        assert_eq!(arguments(&founded(&[(1, 1); 2])), None);
        let mut ledger = founded(&[(1, 1); 4]);
        assert_eq!(arguments(&ledger).as_deref(), Some("--batches m0=3"));
        let byzantine_fraction = Some(ByzantineFraction::THIRD);
        back(&mut ledger, &[0, 1, 2], &Amendment { byzantine_fraction, ..Amendment::default() });
        assert_eq!(ledger.epoch().tolerance().training.byzantine, 1);
        assert_eq!(arguments(&ledger), None);
    }

    #[test]
    fn only_a_noticeable_gain_is_suggested() {
        let mut ledger = founded(&[(1, 1), (1, 1), (1, 4)]);
        let arguments = |times: [_; 3]| suggest(&ledger, &times).map(|it| it.arguments);
        let both = arguments([(1, 20.0), (1, 3.0), (4, 60.0)]);
        assert_eq!(both.as_deref(), Some("--batches m0=3 --batches m1=4"));
        // One more batch of six; noise; a trainer that lacks the memory for its grant.
        assert_eq!(arguments([(1, 30.0), (1, 60.0), (4, 60.0)]), None);
        assert_eq!(arguments([(1, 0.1), (1, 0.1), (4, 1.5)]), None);
        assert_eq!(arguments([(1, 60.0), (1, 60.0), (2, 10.0)]), None);

        let times = [(1, 20.0), (1, 60.0), (4, 60.0)];
        assert!(suggest(&ledger, &times).unwrap().detail.starts_with("about 33% more"));
        let change = MemberChange { batches: Some(3), ..MemberChange::default() };
        let proposed = Amendment { members: [(Seat(0), change)].into(), ..Amendment::default() };
        back(&mut ledger, &[1], &proposed);
        assert_eq!(suggest(&ledger, &times), None);
    }
}
