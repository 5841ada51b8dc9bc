//! The applicants that keep a connection open, and when each is told the news.

use std::net::IpAddr;
use std::time::Duration;

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::PlaceApplication;
use tokio::sync::mpsc;

use crate::request::encode;
use crate::{CodeRefusal, HostReply, LineProgress};

/// An open application.
pub(super) struct Watcher {
    /// The ID of the code that it has shown.
    pub code: Hash,
    /// Verified for this run.
    pub application: PlaceApplication,
    /// See [`network_of`].
    pub network: Option<u64>,
    pub replies: mpsc::Sender<Vec<u8>>,
    /// The last reply, and when it was sent.
    pub told: Option<(HostReply, Duration)>,
}

impl Watcher {
    /// Sends a reply if it is news. Returns whether the watch goes on.
    pub fn tell(&mut self, now: Duration, reply: Result<HostReply, CodeRefusal>) -> bool {
        let Ok(new) = reply else {
            send(&self.replies, &reply);
            return false;
        };
        if self.told.is_none_or(|(old, at)| delay(&old, &new).is_some_and(|it| now >= at + it)) {
            if !send(&self.replies, &reply) {
                return false;
            }
            self.told = Some((new, now));
        }
        !matches!(new.progress, LineProgress::Seated | LineProgress::Revoked)
    }
}

/// Returns whether the requester is there, and reads its replies.
pub(super) fn send(to: &mpsc::Sender<Vec<u8>>, reply: &Result<HostReply, CodeRefusal>) -> bool {
    to.try_send(encode(reply)).is_ok()
}

/// How long after the `old` reply the `new` one is worth its traffic, if at all.
fn delay(old: &HostReply, new: &HostReply) -> Option<Duration> {
    let standing = |reply: &HostReply| match reply.progress {
        LineProgress::Waiting { position, expected_s } => {
            LineProgress::Waiting { position, expected_s: expected_s.map(|_| 0) }
        }
        other => other,
    };
    if standing(old) != standing(new) || old.places != new.places {
        Some(Duration::ZERO)
    } else if old.pause != new.pause {
        Some(PAUSE_INTERVAL)
    } else {
        (old != new).then_some(ESTIMATE_INTERVAL)
    }
}

/// The network of an applicant: an IPv4 /24, an IPv6 /48, or all behind the relays of other
/// members. `None` for the host's own site, where a classroom may share one.
pub(super) fn network_of(ip: Option<IpAddr>) -> Option<u64> {
    match ip {
        Some(IpAddr::V4(ip)) if ip.is_loopback() || ip.is_private() => None,
        Some(IpAddr::V6(ip)) if ip.is_loopback() || ip.is_unique_local() => None,
        Some(IpAddr::V4(ip)) => Some(u64::from(ip.to_bits() >> 8)),
        Some(IpAddr::V6(ip)) => Some((ip.to_bits() >> 80) as u64 | 1 << 48),
        None => Some(u64::MAX),
    }
}

/// A host whose trainer alternates between spans and checks pauses a small run often.
const PAUSE_INTERVAL: Duration = Duration::from_secs(2);
const ESTIMATE_INTERVAL: Duration = Duration::from_secs(60);
