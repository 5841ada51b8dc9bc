//! Passes a node's events to its observer, and keeps the recent ones for other processes.

use std::collections::VecDeque;
use std::sync::{Arc, mpsc};

use neuroshard_base::event::{Event, Level};
use neuroshard_page::{Fact, Severity};
use serde::{Deserialize, Serialize};

use super::{FederationEvent, Report};
use crate::status::audits::ConvictionStatus;
use crate::status::unix_time;

/// An event in a node's status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EventRecord {
    /// It grows with every event of this node, also across restarts.
    pub sequence: u64,
    /// The height of the ledger. With it, a reader can continue with the events of another node.
    pub block: u64,
    /// Unix time.
    pub time: u64,
    /// What has happened.
    pub event: FederationEvent,
}

impl EventRecord {
    /// The event as a line of a status.
    #[doc(hidden)]
    pub fn fact(&self) -> Fact {
        let notice = self.event.notice();
        let severity = match notice.level {
            Level::Routine | Level::Info | Level::Success => Severity::Good,
            Level::Warning | Level::Error => Severity::Warning,
        };
        let fact = Fact::new(format!("block {}", self.block), notice.text).with_severity(severity);
        fact.detail(notice.details.join("; ")).at(self.time)
    }
}

pub(crate) struct EventLog {
    /// For the parts of the node. It tells the observer at once, also while the disk hangs.
    pub report: Report,
    reported: mpsc::Receiver<FederationEvent>,
    /// Oldest first.
    pub records: Vec<EventRecord>,
    /// A slashing that waits for its proof and the events behind it, with their Unix times.
    held: VecDeque<(u64, FederationEvent)>,
}

impl EventLog {
    pub fn new(observer: Report) -> Self {
        let (sender, reported) = mpsc::channel();
        let report = Arc::new(move |event: FederationEvent| {
            _ = sender.send(event.clone());
            observer(event);
        });
        Self { report, reported, records: Vec::new(), held: VecDeque::new() }
    }

    /// Reports an event of the ledger. A slashing waits a moment for this node to check the proof,
    /// because only that has the last parts of the narrowing. The later events keep their order.
    pub fn add(&mut self, event: FederationEvent) {
        let now = unix_time();
        self.held.push_back((now, event));
        self.release(now);
    }

    /// Completes the slashing of a `conviction` whose proof has arrived.
    pub fn add_proof(&mut self, conviction: ConvictionStatus) {
        let held = self.held.iter_mut().find_map(|(_, event)| match event {
            FederationEvent::Slashed(held) if held.is_same(&conviction) => Some(held),
            _ => None,
        });
        match held {
            Some(held) => **held = conviction,
            None => self.held.push_back((0, FederationEvent::ProofArrived(Box::new(conviction)))),
        }
        self.release(unix_time());
    }

    /// Reports the events that need not wait any longer at Unix time `now`.
    pub fn release(&mut self, now: u64) {
        let is_due = |(time, event): &(u64, FederationEvent)| {
            !awaits_proof(event) || now >= *time + PROOF_SECONDS
        };
        while self.held.front().is_some_and(is_due)
            && let Some((_, event)) = self.held.pop_front()
        {
            if let FederationEvent::Slashed(it) | FederationEvent::ProofArrived(it) = &event
                && let Some(proof) = it.proof.as_ref().filter(|it| !it.narrowing.is_empty())
            {
                let author = it.name.clone();
                let narrowing = proof.narrowing.clone();
                (self.report)(FederationEvent::Narrowed { author, narrowing, is_proven: true });
            }
            (self.report)(event);
        }
    }

    /// Records what has been reported since the last call, at the height `block`.
    pub fn record(&mut self, block: u64) {
        for event in self.reported.try_iter() {
            let sequence = self.records.last().map_or(1, |last| last.sequence + 1);
            // Neither the routine of a large federation nor a flapping peer displaces a dispute.
            let class = |event: &FederationEvent| {
                (matches!(event, FederationEvent::Local(_)), event.is_frequent())
            };
            let own_class = class(&event);
            let mut alike = (0..self.records.len())
                .rev()
                .filter(|index| class(&self.records[*index].event) == own_class);
            if let Some(oldest) = alike.nth(KEPT_EVENTS - 1) {
                self.records.remove(oldest);
            }
            self.records.push(EventRecord { sequence, block, time: unix_time(), event });
        }
    }
}

fn awaits_proof(event: &FederationEvent) -> bool {
    matches!(event, FederationEvent::Slashed(it) if it.proof_hash.is_some() && it.proof.is_none())
}

/// Of each class.
const KEPT_EVENTS: usize = 64;
/// A slashing waits this long for its proof. A volunteer's node never fetches it.
const PROOF_SECONDS: u64 = 10;

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::{Hash, PeerId};
    use neuroshard_diloco::dispute::{DisputedPart, TraceLevel};
    use neuroshard_protocol::{Amount, Offence, Seat};

    use super::*;
    use crate::{KeptProof, LocalEvent};

    fn events(log: &mut EventLog) -> Vec<FederationEvent> {
        log.record(1);
        log.records.iter().map(|record| record.event.clone()).collect()
    }

    #[test]
    fn frequent_events_do_not_displace_a_challenge() {
        let mut log = EventLog::new(Arc::new(drop));
        let challenged =
            FederationEvent::Challenged { challenger: "a".into(), author: "b".into(), round: 0 };
        log.add(challenged.clone());
        for round in 0..200 {
            log.add(FederationEvent::DownWeighted { member: "b".into(), round });
            log.add(LocalEvent::WrongOuterState { round }.into());
        }
        let kept = events(&mut log);
        assert_eq!((kept.len(), &kept[0]), (2 * KEPT_EVENTS + 1, &challenged));
        assert!(log.records.is_sorted_by(|a, b| a.sequence < b.sequence));
        let json = serde_json::to_string(&log.records).unwrap();
        assert_eq!(serde_json::from_str::<Vec<EventRecord>>(&json).unwrap(), log.records);
    }

    #[test]
    fn a_slashing_waits_for_its_proof_but_not_for_ever() {
        let conviction = ConvictionStatus {
            id: PeerId::from_index(4),
            seat: Seat(4),
            name: "david".into(),
            caught_by: None,
            round: 2,
            offence: Offence::FalseTraining,
            was_challenged: None,
            lost: Amount(5),
            proof_hash: Some(Hash([1; 32])),
            proof: None,
        };
        let narrowing = vec![DisputedPart { level: TraceLevel::Tile, name: "a".into(), among: 2 }];
        let proof =
            KeptProof { path: "a".into(), finding: "b".into(), narrowing: narrowing.clone() };
        let proven = Box::new(ConvictionStatus { proof: Some(proof), ..conviction.clone() });
        let slashed = FederationEvent::Slashed(Box::new(conviction));
        let removed = FederationEvent::Removed { member: "david".into(), was_slashed: true };
        let narrowed =
            FederationEvent::Narrowed { author: "david".into(), narrowing, is_proven: true };
        for is_late in [false, true] {
            let mut log = EventLog::new(Arc::new(drop));
            log.add(slashed.clone());
            log.add(removed.clone());
            assert_eq!(events(&mut log), []);
            log.release(if is_late { u64::MAX } else { 0 });
            log.add_proof(*proven.clone());
            let arrived = FederationEvent::ProofArrived(proven.clone());
            let complete = FederationEvent::Slashed(proven.clone());
            let expected = match is_late {
                true => vec![slashed.clone(), removed.clone(), narrowed.clone(), arrived],
                false => vec![narrowed.clone(), complete, removed.clone()],
            };
            assert_eq!(events(&mut log), expected);
            let json = serde_json::to_string(&log.records).unwrap();
            assert_eq!(serde_json::from_str::<Vec<EventRecord>>(&json).unwrap(), log.records);
        }
    }
}
