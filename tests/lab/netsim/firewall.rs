//! A typical stateful firewall: it admits replies, and traffic to one UDP port.

use std::collections::HashMap;

/// Decides which frames reach its host. It handles ARP and IPv4, and drops everything else.
#[derive(Debug)]
pub struct Firewall {
    open_port: Option<u16>,
    /// When the host last sent something, in seconds, by protocol and the two ends.
    sent_s: HashMap<(u8, End, End), f64>,
}

type End = ([u8; 4], u16);

impl Firewall {
    /// A firewall in which this UDP port is open to everybody, or none.
    pub fn new(open_port: Option<u16>) -> Self {
        Self { open_port, sent_s: HashMap::new() }
    }

    /// Records an outgoing frame, which admits replies for a while.
    pub fn note_sent(&mut self, frame: &[u8], now_s: f64) {
        if let Some((protocol, from, to)) = ends(frame) {
            self.sent_s.insert((protocol, from, to), now_s);
        }
    }

    /// Whether a frame reaches the host.
    pub fn lets_in(&self, frame: &[u8], now_s: f64) -> bool {
        let Some((protocol, from, to)) = ends(frame) else { return frame[12..14] == ARP };
        let sent_s = self.sent_s.get(&(protocol, to, from));
        (protocol == UDP && Some(to.1) == self.open_port)
            || sent_s.is_some_and(|sent_s| now_s < sent_s + MEMORY_S)
    }
}

/// Protocol, sender and receiver of an IPv4 packet in a frame. Only the first part of a packet has
/// ports, and QUIC sends no others.
fn ends(frame: &[u8]) -> Option<(u8, End, End)> {
    let packet = frame.get(14..).filter(|_| frame[12..14] == IPV4)?;
    let ports = 4 * usize::from(packet.first()? & 15);
    let end = |address: usize, port: usize| {
        let address = packet.get(address..address + 4)?.try_into().ok()?;
        Some((address, u16::from_be_bytes(packet.get(port..port + 2)?.try_into().ok()?)))
    };
    Some((*packet.get(9)?, end(12, ports)?, end(16, ports + 2)?))
}

/// EtherTypes.
const ARP: [u8; 2] = [8, 6];
const IPV4: [u8; 2] = [8, 0];
/// The IP protocol number.
const UDP: u8 = 17;
/// How long the firewall tracks a flow.
const MEMORY_S: f64 = 30.0;
