//! A host's line of applicants. It is not saved: they keep asking, and so rebuild it.

use std::collections::BTreeMap;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_protocol::PlaceApplication;

/// The applicants in the order of their arrival. Times are on the node's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Line(Vec<Applicant>);

#[derive(Debug)]
struct Applicant {
    application: PlaceApplication,
    code: Hash,
    asked_at: Duration,
}

impl Line {
    /// Notes a request. Returns the applicant's position from 1, or `None` if the line is full.
    /// A full line makes room at the expense of the most used code, so a leaked one locks out only
    /// its own users.
    pub fn ask(&mut self, application: PlaceApplication, code: Hash, now: Duration) -> Option<u16> {
        let key = application.applicant();
        let applicant = Applicant { application, code, asked_at: now };
        if let Some(index) = self.0.iter().position(|it| it.application.applicant() == key) {
            self.0[index] = applicant;
            return Some(index as u16 + 1);
        }
        if self.0.len() >= MAX_APPLICANTS {
            let mut users = BTreeMap::from([(code, 1)]);
            for other in &self.0 {
                *users.entry(other.code).or_insert(0) += 1;
            }
            let (most_used, _) =
                users.iter().max_by_key(|(_, n)| **n).filter(|(_, n)| **n > users[&code])?;
            self.0.remove(self.0.iter().rposition(|it| it.code == *most_used)?);
        }
        self.0.push(applicant);
        Some(self.0.len() as u16)
    }

    /// Drops the applicants that are seated, have stopped asking, or lack one of the `codes`.
    pub fn prune(&mut self, codes: &[Hash], is_seated: impl Fn(&PeerId) -> bool, now: Duration) {
        self.0.retain(|it| {
            codes.contains(&it.code)
                && !is_seated(&it.application.applicant())
                && now < it.asked_at + EXPIRY
        });
    }

    /// The applicants that have asked so recently that a place would not be wasted on them.
    pub fn online(&self, now: Duration) -> impl Iterator<Item = &PlaceApplication> {
        self.0.iter().filter(move |it| now < it.asked_at + ONLINE_TIME).map(|it| &it.application)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }
}

/// How long an applicant at this position waits between its requests. A full line costs its host
/// about 25 handshakes per second.
pub fn asking_interval(position: u16) -> Duration {
    Duration::from_secs((position / 3).clamp(1, 30).into())
}

const MAX_APPLICANTS: usize = 256;
const ONLINE_TIME: Duration = Duration::from_secs(10);
/// Three times the longest [`asking_interval`].
const EXPIRY: Duration = Duration::from_secs(90);

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::SigningKey;

    use super::*;

    const LEAKED: Hash = Hash([1; 32]);
    const SECRET: Hash = Hash([2; 32]);

    fn application(number: u64) -> PlaceApplication {
        let key = SigningKey::from_secret(&PeerId::from_index(number).0);
        PlaceApplication::new(&key, Hash([0; 32]), PeerId([0; 32]))
    }

    #[test]
    fn a_flood_is_bounded_and_locks_out_no_other_code() {
        let mut line = Line::default();
        let now = Duration::ZERO;
        assert_eq!((0..1000).filter_map(|n| line.ask(application(n), LEAKED, now)).count(), 256);
        assert_eq!(line.ask(application(1000), SECRET, now), Some(256));
        assert_eq!(line.ask(application(1001), LEAKED, now), None);
        assert_eq!(line.ask(application(7), LEAKED, now), Some(8));
        line.prune(&[SECRET], |_| false, now);
        assert_eq!(line.ask(application(1000), SECRET, now), Some(1));
    }

    #[test]
    fn a_silent_applicant_is_skipped_and_then_dropped() {
        let mut line = Line::default();
        line.ask(application(0), SECRET, Duration::ZERO);
        line.ask(application(1), SECRET, ONLINE_TIME);
        assert!(line.online(ONLINE_TIME).eq([&application(1)]));
        line.prune(&[SECRET], |_| false, EXPIRY);
        assert_eq!(line.len(), 1);
    }
}
