//! What a host knows about keys: who came with which code, who waits, and who has volunteered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::time::{Duration, SystemTime};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files;
use neuroshard_protocol::participant::{Line, Turns};
use neuroshard_protocol::{CodeKind, Ledger, Member};

use crate::join::codes::Code;
use crate::join::record_file::RecordFile;
use crate::{CodeRefusal, Error, JoinCodes};

/// The operator's codes, and the node's record of their users.
pub(super) struct Register {
    files: JoinCodes,
    /// When the directory had last changed, if that was long enough ago to rely on.
    read_at: Option<SystemTime>,
    codes: Vec<Code>,
    /// The index in `codes` for each key that has a name.
    named: BTreeMap<PeerId, usize>,
    pub record: HostRecord,
    /// The encoding of `record` that is on disk.
    saved: Vec<u8>,
    /// The first round whose updates have not been searched for veterans.
    next_round: u64,
}

/// The part that survives a restart, and moves to a successor.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HostRecord {
    /// The first key that has applied with each personal code.
    first_users: BTreeMap<Hash, PeerId>,
    /// The [`Code::issues`] that the node has acted on.
    issues: BTreeMap<Hash, u32>,
    /// The code of each key that waits or is seated.
    codes_used: BTreeMap<PeerId, Hash>,
    /// The keys that have had an update counted, the oldest first.
    veterans: VecDeque<PeerId>,
    pub(super) line: Line,
    /// The turns, and the federation to whose seats they refer.
    pub(super) turns: Option<(Hash, Turns)>,
}

impl HostRecord {
    /// `None` if the bytes are damaged, or of another version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        FILE.decode(bytes).ok()?
    }

    pub fn encode(&self) -> Vec<u8> {
        FILE.encode(self)
    }
}

impl Register {
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let files = JoinCodes::new(dir);
        let record: HostRecord = FILE.read(files.record_path())?.unwrap_or_default();
        let saved = record.encode();
        let named = BTreeMap::new();
        let mut register =
            Self { files, read_at: None, codes: Vec::new(), named, record, saved, next_round: 0 };
        register.reload()?;
        Ok(register)
    }

    /// Reads the codes again if the operator may have changed them.
    pub fn reload(&mut self) -> Result<(), Error> {
        let changed = files::metadata(self.files.dir()).and_then(|it| it.modified()).ok();
        if changed.is_some() && changed == self.read_at {
            return Ok(());
        }
        self.codes = self.files.read()?;
        // A further change within the resolution of the file system's clock would go unnoticed.
        self.read_at = changed.filter(|it| it.elapsed().is_ok_and(|age| age > TIME_RESOLUTION));
        let valid = BTreeSet::from_iter(self.codes.iter().map(Code::id));
        self.record.first_users.retain(|id, _| valid.contains(id));
        self.record.issues.retain(|id, _| valid.contains(id));
        let codes = self.codes.iter().enumerate();
        let used = codes.clone().filter_map(|(index, it)| Some((self.owner(it)?, index)));
        let given = codes.filter_map(|(index, it)| Some((it.key?, index)));
        self.named = used.chain(given).collect();
        Ok(())
    }

    /// Writes the record if it has changed, unless this member has never had a code.
    pub fn save(&mut self) -> Result<(), Error> {
        let bytes = self.record.encode();
        if bytes != self.saved && files::is_dir(self.files.dir()) {
            files::replace_private(self.files.record_path(), &bytes)?;
            self.saved = bytes;
        }
        Ok(())
    }

    pub fn codes(&self) -> &[Code] {
        &self.codes
    }

    /// The key that a personal code belongs to.
    pub fn owner(&self, code: &Code) -> Option<PeerId> {
        code.key.or_else(|| self.record.first_users.get(&code.id()).copied())
    }

    pub fn names(&self) -> BTreeMap<PeerId, String> {
        self.named.iter().map(|(key, index)| (*key, self.codes[*index].name.clone())).collect()
    }

    /// The kind of the code under which `key` is admitted if it has `shown` the one with this ID.
    pub fn examine(&self, key: PeerId, shown: Hash) -> Result<CodeKind, CodeRefusal> {
        Ok(self.codes[self.find(key, shown)?].kind())
    }

    fn find(&self, key: PeerId, shown: Hash) -> Result<usize, CodeRefusal> {
        if let Some(index) = self.named.get(&key) {
            return Ok(*index);
        }
        let index = self.codes.iter().position(|it| it.id() == shown);
        let index = index.ok_or(CodeRefusal::Unknown)?;
        match self.owner(&self.codes[index]) {
            Some(_) => Err(CodeRefusal::Used),
            None => Ok(index),
        }
    }

    /// Notes that a key applies with a valid code. An unused personal code becomes its own, which
    /// is on disk when this returns.
    pub fn note_application(&mut self, key: PeerId, shown: Hash) -> Result<(), Error> {
        let Ok(index) = self.find(key, shown) else { return Ok(()) };
        let code = &self.codes[index];
        self.record.codes_used.insert(key, code.id());
        if code.kind() == CodeKind::Personal && self.named.insert(key, index).is_none() {
            self.record.first_users.insert(code.id(), key);
            self.record.issues.insert(code.id(), code.issues);
            self.save()?;
        }
        Ok(())
    }

    /// The keys whose codes the operator has issued again since the last call.
    pub fn take_readmitted(&mut self) -> Vec<PeerId> {
        let mut readmitted = Vec::new();
        for (key, index) in &self.named {
            let code = &self.codes[*index];
            if self.record.issues.insert(code.id(), code.issues) != Some(code.issues) {
                readmitted.push(*key);
            }
        }
        readmitted
    }

    /// Drops from the line the keys that are seated or have lost their codes. Returns the seated
    /// ones that have lost them.
    pub fn follow(&mut self, ledger: &Ledger, host: &Member) -> BTreeSet<PeerId> {
        let seated = Vec::from_iter(ledger.members().hosted_by(host.seat));
        let waiting = Vec::from_iter(self.record.line.iter().map(|(key, _)| key));
        let public = self.codes.iter().find(|it| it.kind() == CodeKind::Public).map(Code::id);
        let before = std::mem::take(&mut self.record.codes_used);
        let mut revoked = BTreeSet::new();
        // An admitted key is seated at the close, even if it has left the line since.
        let admitted = before.keys().copied().filter(|key| ledger.is_admitted(*key));
        for key in seated.iter().map(|it| it.key).chain(waiting).chain(admitted) {
            let own = self.named.get(&key).map(|index| self.codes[*index].id());
            // A crash can lose the last applications. Those with personal codes have names.
            let used = own.or(before.get(&key).copied()).or(public);
            self.record.codes_used.extend(used.map(|id| (key, id)));
            let is_valid = used.is_some() && (used == own || used == public);
            let is_seated = ledger.members().contains_key(&key);
            if is_seated || !is_valid {
                self.record.line.remove(key);
            }
            if is_seated && !is_valid {
                revoked.insert(key);
            }
        }
        self.note_veterans(ledger, host);
        revoked
    }

    /// Reads the closed rounds rather than the seats, because a volunteer can lose its seat with
    /// the round that counts its first update.
    fn note_veterans(&mut self, ledger: &Ledger, host: &Member) {
        let first = std::mem::replace(&mut self.next_round, ledger.open_round());
        let new = ledger.rounds().iter().filter(|(round, _)| *round >= first);
        let closed = new.filter_map(|(_, record)| record.closed.as_ref());
        for update in closed.flat_map(|closed| &closed.updates) {
            let is_hosted = update.place.is_some_and(|place| place.host == host.seat);
            if is_hosted && !self.is_veteran(update.member) {
                self.record.veterans.push_back(update.member);
            }
        }
        let excess = self.record.veterans.len().saturating_sub(MAX_VETERANS);
        self.record.veterans.drain(..excess);
    }

    /// Whether an update of this key has counted.
    pub fn is_veteran(&self, key: PeerId) -> bool {
        self.record.veterans.contains(&key)
    }
}

const FILE: RecordFile = RecordFile {
    version: 1,
    // Three times the size of a full record.
    max_bytes: 1 << 20,
    loss: "the line starts anew, and each personal address admits the next key that uses it",
};
const MAX_VETERANS: usize = 2048;
/// Covers a file server whose clock is a little behind.
const TIME_RESOLUTION: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use neuroshard_protocol::{PlaceApplication, Seat};

    use super::*;
    use crate::join::address::code_id;
    use crate::test_ledger::{founded, key};
    use crate::{PUBLIC_CODE, load_or_create_key};

    #[test]
    fn a_personal_code_stays_with_its_first_user_and_each_issue_readmits_once() {
        let dir = tempfile::tempdir().unwrap();
        let codes = JoinCodes::new(dir.path());
        let alice = code_id(&codes.issue("alice", None).unwrap());
        Register::open(dir.path()).unwrap().note_application(key(1), alice).unwrap();

        let mut register = Register::open(dir.path()).unwrap();
        assert_eq!(register.examine(key(1), alice), Ok(CodeKind::Personal));
        assert_eq!(register.examine(key(2), alice), Err(CodeRefusal::Used));
        assert!(register.take_readmitted().is_empty());
        assert_eq!(code_id(&codes.issue("alice", None).unwrap()), alice);
        register.reload().unwrap();
        assert_eq!(register.take_readmitted(), [key(1)]);
        assert!(register.take_readmitted().is_empty());

        codes.issue("alice", Some(key(2))).unwrap();
        register.reload().unwrap();
        assert_eq!(register.examine(key(1), alice), Err(CodeRefusal::Used));
        assert_eq!(register.names(), [(key(2), "alice".to_owned())].into());
        assert!(matches!(codes.issue("bob", Some(key(2))), Err(Error::NamedKey(_))));
    }

    #[test]
    fn a_new_public_code_does_not_keep_the_users_of_the_revoked_one() {
        let dir = tempfile::tempdir().unwrap();
        let codes = JoinCodes::new(dir.path());
        let old = code_id(&codes.issue(PUBLIC_CODE, None).unwrap());
        let mut register = Register::open(dir.path()).unwrap();
        let applicant = load_or_create_key(dir.path()).unwrap();
        register.note_application(applicant.public_key(), old).unwrap();
        let application = PlaceApplication::new(&applicant, Hash([0; 32]), key(0));
        register.record.line.ask(application, CodeKind::Public, None);
        let ledger = founded(&[(1, 1)]);
        let mut waiting = || {
            register.reload().unwrap();
            register.follow(&ledger, ledger.members().get(Seat(0)).unwrap());
            register.record.line.iter().count()
        };
        assert_eq!(waiting(), 1);
        codes.revoke(PUBLIC_CODE).unwrap();
        codes.issue(PUBLIC_CODE, None).unwrap();
        assert_eq!(waiting(), 0);
    }
}
