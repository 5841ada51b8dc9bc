//! A host's line of applicants.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;

use crate::{CodeKind, PlaceApplication};

/// The most applicants with a public code. Each personal code has room besides.
pub const MAX_PUBLIC_APPLICANTS: usize = 256;
/// An applicant leaves the line after it has been away this long, while its host was running.
pub const LINE_EXPIRY: Duration = Duration::from_secs(25 * 60);
/// The most applicants with a public code from one network.
const MAX_PER_NETWORK: usize = 16;

/// The applicants with personal codes, and then those with the public code, each in the order of
/// their arrival. An applicant keeps its position while it is away, but only those that are present
/// get places.
///
/// The encoding has the order, but no times and nobody's presence. So a line that is restored,
/// however late, gives every applicant the full [`LINE_EXPIRY`] to return.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Line(Vec<Applicant>);

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct Applicant {
    key: PeerId,
    kind: CodeKind,
    network: Option<u64>,
    #[borsh(skip)]
    presence: Presence,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Presence {
    Present(PlaceApplication),
    /// It has gone since the last [`Line::expire`].
    #[default]
    Gone,
    AwaySince(Duration),
}

impl Line {
    /// Notes that an applicant is present, until it [hangs up](Self::hang_up). Returns its position
    /// from 1, or `None` if there is no room for it. `network` identifies the network that it comes
    /// from, unless that is exempt from the limit per network.
    ///
    /// The caller bounds the number of personal codes.
    pub fn ask(
        &mut self,
        application: PlaceApplication,
        kind: CodeKind,
        network: Option<u64>,
    ) -> Option<usize> {
        let key = application.applicant();
        let presence = Presence::Present(application);
        if let Some(known) = self.0.iter_mut().find(|it| it.key == key && it.kind == kind) {
            known.presence = presence;
            return self.position(key);
        }
        self.remove(key);
        let public = self.0.iter().filter(|it| it.kind == CodeKind::Public);
        let neighbors = public.clone().filter(|it| network.is_some() && it.network == network);
        let index = match kind {
            CodeKind::Personal => self.0.len() - public.count(),
            CodeKind::Public if neighbors.count() >= MAX_PER_NETWORK => return None,
            CodeKind::Public if public.count() >= MAX_PUBLIC_APPLICANTS => return None,
            CodeKind::Public => self.0.len(),
        };
        self.0.insert(index, Applicant { key, kind, network, presence });
        Some(index + 1)
    }

    /// Notes that an applicant is no longer present. It keeps its position.
    pub fn hang_up(&mut self, key: PeerId) {
        let is_present = |it: &Applicant| matches!(it.presence, Presence::Present(_));
        if let Some(applicant) = self.0.iter_mut().find(|it| it.key == key && is_present(it)) {
            applicant.presence = Presence::Gone;
        }
    }

    /// Takes an applicant out of the line, as when it has been seated.
    pub fn remove(&mut self, key: PeerId) {
        self.0.retain(|it| it.key != key);
    }

    /// Drops the applicants that have been away for too long. Call it regularly.
    pub fn expire(&mut self, now: Duration) {
        self.0.retain_mut(|applicant| match applicant.presence {
            Presence::Present(_) => true,
            Presence::Gone => {
                applicant.presence = Presence::AwaySince(now);
                true
            }
            Presence::AwaySince(since) => now.saturating_sub(since) < LINE_EXPIRY,
        });
    }

    /// An applicant's position, from 1.
    pub fn position(&self, key: PeerId) -> Option<usize> {
        self.0.iter().position(|it| it.key == key).map(|index| index + 1)
    }

    /// Everybody in the line, in order.
    pub fn iter(&self) -> impl Iterator<Item = (PeerId, CodeKind)> + Clone {
        self.0.iter().map(|it| (it.key, it.kind))
    }

    /// Those that are present, in order: the value of
    /// [`Policy::applicants`](crate::participant::Policy::applicants).
    pub fn applicants(&self) -> Vec<(PlaceApplication, CodeKind)> {
        let present = self.0.iter().filter_map(|it| match &it.presence {
            Presence::Present(application) => Some((application.clone(), it.kind)),
            Presence::Gone | Presence::AwaySince(_) => None,
        });
        present.collect()
    }
}
