//! An inviter's records of its invitations, and the amendments that it backs because of them.

use std::fs;
use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId, random_bytes};
use neuroshard_base::files;
use neuroshard_protocol::{Amendment, Grant, Ledger, Seat};

use super::record_file::RecordFile;
use crate::Error;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct InvitationRecord {
    /// Unix time.
    pub expires: u64,

    pub grant: Grant,
    /// The only node that may use it.
    pub only_for: Option<PeerId>,
    /// The node that has used it.
    pub used_by: Option<PeerId>,
    /// Whether the node is done with it. A later backing of the same key is the operator's own.
    pub is_closed: bool,
}

/// A member's invitations, one file each in its node's directory.
#[derive(Clone, Debug)]
pub(crate) struct Invitations {
    dir: PathBuf,
}

/// What an inviter should back, and what it should no longer back.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Backings {
    /// The amendments that admit the users of valid invitations.
    pub approved: Vec<Amendment>,
    /// Those that it backs for an invitation that has expired, or that are out of date.
    pub stale: Vec<Amendment>,
}

impl InvitationRecord {
    /// Whether `amendment` was this invitation's at some time. Only f can differ between those.
    fn is_proposed_by(&self, amendment: &Amendment) -> bool {
        let join = self.used_by.map(|user| (user, self.grant)).into_iter().collect();
        let byzantine_fraction = amendment.byzantine_fraction;
        self.used_by.is_some()
            && *amendment == Amendment { join, byzantine_fraction, ..Amendment::default() }
    }
}

impl Invitations {
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let dir = dir.join("invitations");
        files::create_dir(&dir, 0o777)?;
        files::keep(&dir);
        Ok(Self { dir })
    }

    /// Stores a new invitation. Returns its ID.
    pub fn create(&self, record: &InvitationRecord) -> Result<Hash, Error> {
        let id = Hash(random_bytes().map_err(files::Error::new("read", "/dev/urandom".as_ref()))?);
        self.write(id, record)?;
        Ok(id)
    }

    /// `None` if the file is missing or damaged.
    pub fn find(&self, id: Hash) -> Result<Option<InvitationRecord>, Error> {
        FILE.read(&self.path(id))
    }

    pub fn write(&self, id: Hash, record: &InvitationRecord) -> Result<(), Error> {
        FILE.write(&self.path(id), record)
    }

    /// Compares the invitations of the member on `seat` with a current ledger at Unix time `now`,
    /// and removes old ones. `is_asking` tells whether an invitee has recently asked for admission.
    pub fn review(
        &self,
        ledger: &Ledger,
        seat: Seat,
        now: u64,
        is_asking: impl Fn(&PeerId) -> bool,
    ) -> Result<Backings, Error> {
        let mut backings = Backings::default();
        for (id, record) in self.all(now)? {
            let Some(user) = record.used_by.filter(|_| !record.is_closed) else { continue };
            let backed = ledger.proposals().backed_by(seat);
            let backed = Vec::from_iter(backed.filter(|it| record.is_proposed_by(it)).cloned());
            let is_over = backed.is_empty() && record.expires.saturating_add(CLOSE_SECONDS) <= now;
            // It must expire when its user joins, or it would readmit that member after a removal.
            if is_over || ledger.members().contains_key(&user) {
                let expires = record.expires.min(now);
                self.write(id, &InvitationRecord { expires, is_closed: true, ..record })?;
                continue;
            }
            // A validator that is absent from its first block on could halt the chain.
            let is_present = record.grant.votes == 0 || is_asking(&user);
            if now < record.expires && is_present && key_replacement(ledger, seat, user).is_none() {
                backings.approved.push(ledger.invitation(user, record.grant));
            }
            backings.stale.extend(backed);
        }
        backings.stale.retain(|amendment| !backings.approved.contains(amendment));
        Ok(backings)
    }

    /// Lets the invitations that `amendment` is for expire at Unix time `now`.
    pub fn cancel(&self, amendment: &Amendment, now: u64) -> Result<(), Error> {
        for (id, record) in self.all(now)? {
            if record.is_proposed_by(amendment) && now < record.expires {
                self.write(id, &InvitationRecord { expires: now, ..record })?;
            }
        }
        Ok(())
    }

    /// The readable records. Removes those that have expired long ago.
    fn all(&self, now: u64) -> Result<Vec<(Hash, InvitationRecord)>, Error> {
        let mut records = Vec::new();
        for name in files::list_names(&self.dir)? {
            let Ok(id) = name.parse::<Hash>() else { continue };
            let is_kept = |it: &InvitationRecord| {
                let may_be_backed = it.used_by.is_some() && !it.is_closed;
                may_be_backed || now <= it.expires.saturating_add(KEPT_SECONDS)
            };
            match self.find(id)? {
                Some(record) if is_kept(&record) => records.push((id, record)),
                // A failed removal is retried later.
                Some(_) => _ = fs::remove_file(self.path(id)),
                None => {}
            }
        }
        Ok(records)
    }

    fn path(&self, id: Hash) -> PathBuf {
        self.dir.join(id.to_string())
    }
}

/// The amendment that `inviter` backs to give an existing seat to `key`, which then needs no new
/// one. Other proposals do not count, or any validator could block an admission with one.
pub(crate) fn key_replacement(ledger: &Ledger, inviter: Seat, key: PeerId) -> Option<&Amendment> {
    let mut backed = ledger.proposals().backed_by(inviter);
    backed.find(|amendment| amendment.members.values().any(|change| change.key == Some(key)))
}

const FILE: RecordFile = RecordFile {
    version: 4,
    max_bytes: 256,
    loss: "its invitation admits nobody; restore it, or invite again",
};
/// A backing that was on its way when the invitation expired has reached a block after this time.
const CLOSE_SECONDS: u64 = 60;
/// How long an expired invitation is kept, to report that it has expired.
const KEPT_SECONDS: u64 = 30 * 24 * 3600;

#[cfg(test)]
mod tests {
    use neuroshard_protocol::MemberChange;

    use super::*;
    use crate::test_ledger::{back, founded, key};

    const EXPIRES: u64 = 100;

    #[test]
    fn records_keep_their_version_4_encoding() {
        let dir = tempfile::tempdir().unwrap();
        let invitations = Invitations::open(dir.path()).unwrap();
        let grant = Grant { votes: 2, shares: 3, is_private: true, places: 4 };
        let record = InvitationRecord {
            expires: EXPIRES,
            grant,
            only_for: None,
            used_by: Some(PeerId([5; 32])),
            is_closed: true,
        };
        let id = invitations.create(&record).unwrap();
        let version_and_expiry = [4, 0, 0, 0, 100, 0, 0, 0, 0, 0, 0, 0];
        let grant = [2, 0, 0, 0, 3, 0, 1, 4, 0];
        let expected = [&version_and_expiry[..], &grant, &[0, 1], &[5; 32], &[1]].concat();
        assert_eq!(fs::read(invitations.path(id)).unwrap(), expected);
    }

    /// The first of three founders, with an invitation that `key(9)` has used.
    struct Inviter {
        ledger: Ledger,
        invitations: Invitations,
        id: Hash,
        grant: Grant,
        _dir: tempfile::TempDir,
    }

    impl Inviter {
        fn new(votes: u32) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let invitations = Invitations::open(dir.path()).unwrap();
            let grant = Grant { votes, ..Grant::TRAINER };
            let record = InvitationRecord {
                expires: EXPIRES,
                grant,
                only_for: None,
                used_by: Some(key(9)),
                is_closed: false,
            };
            let id = invitations.create(&record).unwrap();
            Self { ledger: founded(&[(1, 1), (1, 1), (1, 0)]), invitations, id, grant, _dir: dir }
        }

        fn review(&self, now: u64) -> Backings {
            self.invitations.review(&self.ledger, Seat(0), now, |_| true).unwrap()
        }

        /// Backs the current amendment for the invitee, and returns it.
        fn back(&mut self, backers: &[u8]) -> Amendment {
            let amendment = self.ledger.invitation(key(9), self.grant);
            back(&mut self.ledger, backers, &amendment);
            amendment
        }
    }

    #[test]
    fn an_outdated_or_expired_backing_is_stale() {
        let mut inviter = Inviter::new(0);
        let old = inviter.back(&[0]);
        assert_eq!(inviter.review(0), Backings { approved: vec![old.clone()], stale: vec![] });
        // With a third trainer, the invitee would be the fourth, which raises f.
        let other = inviter.ledger.invitation(key(8), inviter.grant);
        back(&mut inviter.ledger, &[0, 1, 2], &other);
        let new = inviter.ledger.invitation(key(9), inviter.grant);
        assert_eq!(inviter.review(0), Backings { approved: vec![new], stale: vec![old.clone()] });
        let late = EXPIRES + KEPT_SECONDS + 1;
        assert_eq!(inviter.review(late), Backings { approved: vec![], stale: vec![old] });
    }

    #[test]
    fn an_invitation_does_not_readmit_a_removed_member() {
        let mut inviter = Inviter::new(0);
        inviter.back(&[0, 1, 2]);
        assert_eq!(inviter.review(1), Backings::default());
        back(&mut inviter.ledger, &[0, 1, 2], &Amendment::removal(Seat(3)));
        assert!(!inviter.ledger.members().contains_key(&key(9)));
        // Nor does it withdraw the operator's vote for another validator's invitation.
        inviter.back(&[0]);
        assert_eq!(inviter.review(2), Backings::default());
        assert!(inviter.invitations.find(inviter.id).unwrap().is_some());
        inviter.review(2 + KEPT_SECONDS);
        assert_eq!(inviter.invitations.find(inviter.id).unwrap(), None);
    }

    #[test]
    fn votes_are_backed_only_for_an_invitee_that_is_still_asking() {
        for (votes, approved) in [(0, 1), (1, 0)] {
            let Inviter { ledger, invitations, _dir, .. } = Inviter::new(votes);
            let backings = invitations.review(&ledger, Seat(0), 0, |_| false).unwrap();
            assert_eq!(backings.approved.len(), approved);
        }
    }

    #[test]
    fn a_cancelled_invitation_and_a_replacement_key_get_no_seat() {
        let mut inviter = Inviter::new(0);
        let amendment = inviter.back(&[0]);
        inviter.invitations.cancel(&amendment, 5).unwrap();
        assert_eq!(inviter.review(5), Backings { approved: vec![], stale: vec![amendment] });

        let mut inviter = Inviter::new(0);
        let change = MemberChange { key: Some(key(9)), ..MemberChange::default() };
        let replacement = Amendment { members: [(Seat(1), change)].into(), ..Amendment::default() };
        back(&mut inviter.ledger, &[1], &replacement);
        assert_eq!(inviter.review(0).approved.len(), 1, "another validator blocks the admission");
        back(&mut inviter.ledger, &[0], &replacement);
        assert_eq!(inviter.review(0), Backings::default());
    }
}
