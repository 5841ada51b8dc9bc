//! Floods a node on this machine with handshakes, for `scripts/bench/federation.sh flood`.
//!
//!     flood silent|retries|complete ADDRESS KEY PROTOCOL MBIT SECONDS SOURCES
//!
//! The flood comes from `SOURCES` loopback addresses, the first of which is 127.0.0.1.

#[path = "../tests/network/flooder.rs"]
mod flooder;

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flooder::{Counts, Flood, Mode};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [mode, address, key, protocol, mbit, seconds, sources] = &arguments[..] else {
        return Err("usage: flood MODE ADDRESS KEY PROTOCOL MBIT SECONDS SOURCES".into());
    };
    let mode = match mode.as_str() {
        "silent" => Mode::Silent,
        "retries" => Mode::Retries,
        "complete" => Mode::Complete,
        _ => return Err("the mode is silent, retries or complete".into()),
    };
    let sources: u8 = sources.parse()?;
    let seconds: u64 = seconds.parse()?;
    let counts = Arc::<Counts>::default();
    for source in 1..=sources {
        let flood = Flood {
            mode,
            from: [127, 0, 0, source].into(),
            victim: address.parse()?,
            key: key.parse()?,
            protocol: protocol.clone().into_bytes(),
            bits_per_second: mbit.parse::<f64>()? * 1e6 / f64::from(sources),
            counts: counts.clone(),
        };
        tokio::spawn(flood.run());
    }
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let [bytes, attempts, retries, accepted] =
        [&counts.sent_bytes, &counts.attempts, &counts.retries, &counts.accepted]
            .map(|counter| counter.load(Ordering::Relaxed));
    let mbit = bytes as f64 * 8e-6 / seconds as f64;
    println!("{mbit:.1} Mbit/s, {attempts} handshakes, {retries} retries, {accepted} accepted");
    Ok(())
}
