//! Packet loss and the cost of retransmission.

use crate::rng::{Address, Purpose};

/// The random numbers of one exchange.
#[derive(Clone, Copy, Debug)]
pub struct ExchangeRng {
    /// The scenario's seed.
    pub seed: u64,
    /// The exchange's number.
    pub exchange: u64,
}

/// The purpose of a random number in a simulation: the top byte of its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum DrawPurpose {
    /// Lost packets.
    Loss = 1,
    /// The time for computing.
    Jitter = 2,
    /// Whether a cluster is slow.
    Slow = 3,
    /// When a cluster crashes.
    Crash = 4,
    /// The gradient noise of the toy.
    Noise = 6,
    /// The optima and examples of the toy.
    Toy = 7,
}

impl ExchangeRng {
    /// The address of random number `index` (below 2^56) for `what`.
    pub fn address(self, what: DrawPurpose, index: u64) -> Address {
        debug_assert!(index < 1 << 56);
        let index = (what as u64) << 56 | index;
        Address { seed: self.seed, purpose: Purpose::Simulation, step: self.exchange, index }
    }
}

/// The cost of a transfer with its repetitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transmission {
    /// Number of bits sent, including repeated packets.
    pub bits: u64,
    /// The number of retransmissions. Each costs a round trip.
    pub repeats: u64,
}

/// The cost of sending `bits` in packets of `packet_bits` if the fraction `loss` is lost. Uses up
/// to 2^24 random numbers, starting at `first`.
pub fn send(bits: u64, packet_bits: u64, loss: f64, first: Address) -> Transmission {
    let mut sent = Transmission { bits, repeats: 0 };
    let mut packets = bits.div_ceil(packet_bits);
    while loss > 0.0 && sent.repeats < MAX_REPEATS {
        packets = lost(packets, loss, first.with_index(first.index + (sent.repeats << 16)));
        if packets == 0 {
            break;
        }
        // The last packet may be shorter. Only the number of lost packets is random, not which
        // ones.
        sent.bits = sent.bits.saturating_add(packets.saturating_mul(packet_bits).min(bits));
        sent.repeats += 1;
    }
    sent
}

/// How many of `packets` are lost. The distribution is binomial: for few packets, each one is
/// drawn; for many, a normal distribution with the same mean and variance is used.
fn lost(packets: u64, loss: f64, first: Address) -> u64 {
    if packets <= FEW {
        let is_lost = |i: &u64| first.with_index(first.index + i).uniform_f64() < loss;
        return (0..packets).filter(is_lost).count() as u64;
    }
    let mean = packets as f64 * loss;
    let deviation = (mean * (1.0 - loss)).sqrt();
    let drawn = mean + deviation * f64::from(first.normal_f32());
    (drawn.round().max(0.0) as u64).min(packets)
}

/// Up to this number, each packet is drawn.
const FEW: u64 = 256;
/// If half of all packets are lost, 2^40 packets arrive after 40 repetitions.
const MAX_REPEATS: u64 = 200;

#[cfg(test)]
mod tests {
    use super::*;

    const RNG: ExchangeRng = ExchangeRng { seed: 5, exchange: 9 };

    #[test]
    fn lost_packets_are_sent_again() {
        let packet = 9600;
        for (packets, loss) in [(1, 0.3), (40, 0.02), (256, 0.1), (257, 0.1), (100_000, 0.01)] {
            let (mut bits, mut repeats, n) = (0.0, 0.0, 2000);
            for i in 0..n {
                let sent =
                    send(packets * packet, packet, loss, RNG.address(DrawPurpose::Loss, i << 24));
                (bits, repeats) = (bits + sent.bits as f64, repeats + sent.repeats as f64);
            }
            let mean = bits / f64::from(n as u32) / (packets * packet) as f64;
            // On average, every packet is sent 1 / (1 - loss) times. The tolerance is 5 deviations.
            let deviation = (loss / (packets as f64 * n as f64)).sqrt() / (1.0 - loss);
            let expected = 1.0 / (1.0 - loss);
            assert!((mean - expected).abs() < 5.0 * deviation + 1e-5, "{packets} {loss} {mean}");
            assert!(repeats > 0.0);
        }
    }

    #[test]
    fn without_loss_nothing_is_drawn() {
        let sent = send(12_345, 9600, 0.0, RNG.address(DrawPurpose::Loss, 0));
        assert_eq!(sent, Transmission { bits: 12_345, repeats: 0 });
        assert_eq!(
            send(0, 9600, 0.5, RNG.address(DrawPurpose::Loss, 0)),
            Transmission { bits: 0, repeats: 0 }
        );
    }
}
