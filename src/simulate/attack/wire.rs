//! Malformed updates, and updates from another round. They must be rejected, counted and reported;
//! none may reach an aggregate.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Attack, AttackerOutput, AttackerView};
use crate::rng::{Address, Purpose};

/// How an update's encoding or values are corrupted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpdateFault {
    /// Random bytes, as many as in an honest update.
    #[default]
    Garbage,
    /// An honest update whose last bytes are random. Usually this is not canonical.
    GarbageTail,
    /// An honest update whose last bytes have all bits set: NaN in every IEEE format.
    Ones,
    /// An honest update with one bit flipped.
    BitFlip,
    /// The first half of an honest update.
    Truncated,
    /// An honest update with one trailing byte.
    Trailing,
    /// An honest update of the previous round (of the next, in the first round).
    OldRound,
    /// An honest update of the next round.
    NextRound,
    /// No bytes.
    Empty,
    /// An honest update plus 4 MiB of zeros.
    Long,
    /// The largest finite f32 values. The update is valid; the rule must handle it.
    Huge,
    /// Subnormal f32 values. The update is valid.
    Subnormal,
}

impl UpdateFault {
    /// All faults.
    pub const ALL: [Self; 12] = [
        Self::Garbage,
        Self::GarbageTail,
        Self::Ones,
        Self::BitFlip,
        Self::Truncated,
        Self::Trailing,
        Self::OldRound,
        Self::NextRound,
        Self::Empty,
        Self::Long,
        Self::Huge,
        Self::Subnormal,
    ];
}

#[derive(Debug)]
pub(super) struct Wire {
    pub fault: UpdateFault,
}

impl Attack for Wire {
    fn round(&mut self, view: &AttackerView<'_>) -> Vec<AttackerOutput> {
        let sent = |k: &super::KnownUpdate<'_>| self.sent(view, k.cluster as u64, k.update);
        view.colluders.iter().map(sent).collect()
    }
}

impl Wire {
    fn sent(&self, view: &AttackerView<'_>, cluster: u64, own: &[f32]) -> AttackerOutput {
        let scaled = |factor: f32| {
            let finite = |x: &f32| (x * factor).clamp(f32::MIN, f32::MAX);
            own.iter().map(finite).collect()
        };
        match self.fault {
            UpdateFault::Huge => return AttackerOutput::Dense(scaled(f32::MAX)),
            UpdateFault::Subnormal => {
                return AttackerOutput::Dense(scaled(f32::MIN_POSITIVE / 1024.0));
            }
            UpdateFault::Empty => return AttackerOutput::Bytes(Vec::new()),
            UpdateFault::OldRound => {
                let round = view.round.checked_sub(1).unwrap_or(view.round + 1);
                return AttackerOutput::Bytes((view.encode)(own, round));
            }
            UpdateFault::NextRound => {
                return AttackerOutput::Bytes((view.encode)(own, view.round + 1));
            }
            _ => {}
        }
        let mut bytes = (view.encode)(own, view.round);
        let random = Random { view, cluster };
        let tail = bytes.len() - TAIL_BYTES.min(bytes.len() / 4);
        match self.fault {
            UpdateFault::Garbage => random.fill(&mut bytes),
            UpdateFault::GarbageTail => random.fill(&mut bytes[tail..]),
            UpdateFault::Ones => bytes[tail..].fill(0xff),
            UpdateFault::BitFlip => {
                let bit = random.address(0).below(8 * bytes.len() as u64);
                if let Some(byte) = bytes.get_mut((bit / 8) as usize) {
                    *byte ^= 1 << (bit % 8);
                }
            }
            UpdateFault::Truncated => bytes.truncate(bytes.len() / 2),
            UpdateFault::Trailing => bytes.push(0),
            _ => bytes.resize(bytes.len() + LONG_BYTES, 0),
        }
        AttackerOutput::Bytes(bytes)
    }
}

/// Random bits for one attacker in one round.
struct Random<'a> {
    view: &'a AttackerView<'a>,
    cluster: u64,
}

impl Random<'_> {
    fn address(&self, index: u64) -> Address {
        let index = u64::from(self.view.fragment) << 56 | self.cluster << 36 | index;
        Address { seed: self.view.seed, purpose: Purpose::Attack, step: self.view.round, index }
    }

    fn fill(&self, bytes: &mut [u8]) {
        for (i, bytes) in bytes.chunks_mut(8).enumerate() {
            let random = self.address(i as u64).bits64().to_le_bytes();
            bytes.copy_from_slice(&random[..bytes.len()]);
        }
    }
}

/// Number of bytes at the end that a fault changes. They are inside the last block of a real
/// update.
const TAIL_BYTES: usize = 64;

/// Number of extra bytes.
const LONG_BYTES: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::super::testing::TestRound;
    use super::super::{AttackKind, Config};
    use super::*;
    use crate::codec;
    use crate::codec::Update;

    /// Only faults with valid bytes give a readable update. One exception: with a wrong bit, an
    /// update may still be valid.
    #[test]
    fn faulty_bytes_are_rejected_and_well_formed_ones_are_finite() {
        let test_round =
            TestRound { round: 3, ..TestRound::with_tensors(3, 2, &[("a", 5000), ("b", 7)]) };
        let codec = codec::Config::default().codec().expect("a codec");
        let readable = |bytes: &[u8]| {
            let update =
                Update::parse(bytes, codec.as_ref(), &test_round.layout(), &test_round.about(3));
            let mut codes = codec::Codes::default();
            update.and_then(|u| (0..2).try_for_each(|i| u.block(i, &mut codes)))
        };
        for fault in UpdateFault::ALL {
            let config = Config { fault: Some(fault), ..Config::from_kind(AttackKind::Wire) };
            let sent = test_round.view(|view| config.attack().expect("valid").round(&view));
            assert_eq!(sent.len(), 2);
            for (own, sent) in test_round.colluders.iter().zip(&sent) {
                match sent {
                    AttackerOutput::Dense(values) => {
                        assert!([UpdateFault::Huge, UpdateFault::Subnormal].contains(&fault));
                        assert!(values.iter().all(|x| x.is_finite()));
                        let signs = |(a, b): (&f32, &f32)| *b == 0.0 || a.signum() == b.signum();
                        assert!(values.iter().zip(own).all(signs));
                    }
                    AttackerOutput::Bytes(bytes) if fault == UpdateFault::BitFlip => {
                        let honest = test_round.encode(own, 3);
                        let turned = bytes.iter().zip(&honest).map(|(a, b)| (a ^ b).count_ones());
                        assert_eq!(turned.sum::<u32>(), 1);
                    }
                    AttackerOutput::Bytes(bytes)
                        if [UpdateFault::Ones, UpdateFault::GarbageTail].contains(&fault) =>
                    {
                        // The codec decides whether this is valid. It must not panic.
                        let _ = readable(bytes);
                        assert_ne!(*bytes, test_round.encode(own, 3));
                    }
                    AttackerOutput::Bytes(bytes) => assert!(readable(bytes).is_err(), "{fault:?}"),
                    other => panic!("{fault:?} sent {other:?}"),
                }
            }
        }
    }

    #[test]
    fn faults_are_the_same_every_time_and_differ_between_attackers() {
        let test_round = TestRound::new(2, 2, 600);
        let config =
            Config { fault: Some(UpdateFault::Garbage), ..Config::from_kind(AttackKind::Wire) };
        let of = |test_round: &TestRound| {
            test_round.view(|view| config.attack().expect("valid").round(&view))
        };
        assert_eq!(of(&test_round), of(&test_round));
        assert_ne!(of(&test_round)[0], of(&test_round)[1]);
        assert_ne!(of(&TestRound { round: 1, ..test_round.clone() }), of(&test_round));
    }
}
