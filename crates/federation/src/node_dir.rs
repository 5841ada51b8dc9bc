//! [`NodeDir`]: the operator's handle on a member's node.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::{self, DirLock};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_node as node;
use neuroshard_node::{NodeStatus, StartCommands};
use neuroshard_protocol::{Ledger, Payload, Transaction};
use neuroshard_run::job::{
    AgreedModel, Error, FederationError, GENESIS_FILE, MemberWeights, command_line, genesis_in,
    node_history,
};
use neuroshard_train::StopSignal;

/// The directory of a member's node: its key, its copy of the chain, and the spool of its trainer.
///
/// All methods go through files, so the node may run in this process or in another. Those that
/// write remove write access for group and others from the process's umask, because whoever can
/// write to the directory can act for the member. They refuse one with a symlink that leaves it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDir {
    path: PathBuf,
}

/// What commands change in several steps while the node runs. Each part has its own lock, because
/// a preparation can take hours, and the node holds that of the whole directory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LockedPart {
    /// The folder in which an offered text is prepared.
    Text,
    /// The volunteers' codes.
    Codes,
}

impl NodeDir {
    /// Names the directory, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// The path, as it was given.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Comes before anything is written or deleted in it, because it may be a stranger's.
    #[doc(hidden)]
    pub fn open_for_writing(&self) -> Result<(), Error> {
        node::access::deny_writes_by_others();
        Ok(files::reject_links_out_of(&self.path)?)
    }

    /// Waits until no other command changes `part`, or until `stop` is requested.
    pub(crate) fn lock(&self, part: LockedPart, stop: &StopSignal) -> Result<DirLock, Error> {
        self.open_for_writing()?;
        // A mistyped path must not become a directory.
        self.genesis()?;
        let (name, work) = match part {
            LockedPart::Text => (".lock-text", "prepares a text"),
            LockedPart::Codes => (".lock-codes", "changes the volunteers' addresses"),
        };
        let dir = self.path.join(name);
        files::create_dir(&dir, 0o700)?;
        let mut has_told = false;
        while !stop.is_requested() {
            let owner = match DirLock::take_within(&dir, LOCK_PATIENCE, |_| ())? {
                Ok(lock) => return Ok(lock),
                Err(held) => held.owner,
            };
            if !std::mem::replace(&mut has_told, true) {
                let path = self.path.display();
                neuroshard_run::progress::note(format!("waiting while {owner} {work} in {path}"));
            }
        }
        Err(FederationError::Stopped.into())
    }

    /// Returns the member's public key. Creates the directory and the key if they are missing.
    ///
    /// # Errors
    /// If the key cannot be read or written, or a node that has run here has lost its key.
    pub fn create_key(&self) -> Result<PeerId, Error> {
        self.open_for_writing()?;
        node::check_directory(&self.path, None)?;
        node::access::create(&self.path)?;
        let has_key = || files::exists(&self.path.join(node::KEY_FILE));
        let lock =
            files::lock_unless_done(&self.path.join(node::KEY_FILE), &self.path, has_key, |_| ())?;
        let key = self.load_or_create_key()?;
        // Whoever waits for the lock finds the key, and needs it no longer.
        if let Some(lock) = lock {
            lock.allow_removal();
            files::remove_file(lock.path())?;
        }
        Ok(key)
    }

    /// The same, for a caller that holds the directory's lock.
    pub(crate) fn load_or_create_key(&self) -> Result<PeerId, Error> {
        node::check_directory(&self.path, None)?;
        Ok(node::load_or_create_key(&self.path)?.public_key())
    }

    /// The status that the node wrote last. [`NodeStatus::health`] tells whether it is current.
    ///
    /// # Errors
    /// [`FederationError::NoNode`], or another if it has not written one yet.
    pub fn status(&self) -> Result<NodeStatus, Error> {
        if let Some(status) = NodeStatus::load(&self.path)? {
            return Ok(status);
        }
        self.genesis()?;
        Err(Diagnostic::new(format!("the node in {} has not run yet", self.path.display()))
            .with_remedy(format!(
                "start it with `neuroshard federation start {}`",
                neuroshard_base::shell::quote(&self.path)
            ))
            .into())
    }

    /// The node's status, if the node is running.
    #[doc(hidden)]
    pub fn live_status(&self) -> Option<NodeStatus> {
        NodeStatus::read(&self.path).filter(|status| status.is_alive(node::unix_time()))
    }

    /// Writes the federation's last clean model to the directory `run`, which
    /// [`Model::open`](neuroshard_run::job::Model::open) reads. Returns how many rounds the model
    /// includes.
    ///
    /// # Errors
    /// If `run` is not empty, or the node lacks the dataset or clean, trained weights.
    pub fn write_model(&self, run: &Path) -> Result<u64, Error> {
        let model = AgreedModel::open(&self.path, MemberWeights::default())?;
        model.write_run(run)?;
        Ok(model.rounds())
    }

    /// Refuses the restore point before `round` if it would bring back a cheater's work, and warns
    /// if it keeps some that the model has anyway.
    pub(super) fn check_restore_point(&self, round: u64) -> Result<(), Error> {
        let losses = self.status()?.losses;
        let Some(point) = losses.restore_point(round) else { return Ok(()) };
        let Some(taint) = point.taint else { return Ok(()) };
        let clean = losses.restore_points.iter().filter(|it| it.taint.is_none() && !it.is_undone);
        let clean = clean.map(|it| it.round).max().unwrap_or(0);
        let problem = format!("the restore point of round {round} {taint}");
        let remedy = format!("the newest one without such work is that of round {clean}");
        if point.is_refused() {
            let problem = format!("{problem}, which an earlier rollback has removed");
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        tracing::warn!("{problem}; {remedy}");
        Ok(())
    }

    /// Lets a key that was copied from `old` vote from the first block of the federation
    /// `successor`. A copied key otherwise abstains, because it may have votes that it does not
    /// remember. So this works once for each successor, and `old` keeps the record of that.
    pub(super) fn vote_at_once_in_successor(
        &self,
        old: &NodeDir,
        successor: Hash,
    ) -> Result<(), Error> {
        if self.has_genesis() || self.signing_key()?.public_key() != old.signing_key()?.public_key()
        {
            return Ok(());
        }
        let record = old.path.join(format!("continued-{successor}"));
        if files::exists(&record) || old.genesis()?.hash() == successor {
            tracing::warn!(
                "this key may have voted in this federation from another directory, so its node \
                 abstains at first; `neuroshard status DIR` then says what to do"
            );
            return Ok(());
        }
        node::vote_at_once(&self.path)?;
        Ok(files::replace(&record, b"")?)
    }

    #[doc(hidden)]
    pub fn has_genesis(&self) -> bool {
        files::exists(&self.path.join(GENESIS_FILE))
    }

    /// The node's copy of the genesis file.
    #[doc(hidden)]
    pub fn genesis(&self) -> Result<Genesis, Error> {
        genesis_in(&self.path)
    }

    /// Stores the genesis file. Fails if that of another federation is there.
    #[doc(hidden)]
    pub fn set_genesis(&self, genesis: &Genesis) -> Result<(), Error> {
        if self.has_genesis() && self.genesis()?.hash() != genesis.hash() {
            return Err(FederationError::OtherFederation(self.path.clone()).into());
        }
        Ok(files::replace(&self.path.join(GENESIS_FILE), genesis.to_toml().as_bytes())?)
    }

    #[doc(hidden)]
    pub fn signing_key(&self) -> Result<SigningKey, Error> {
        let key = SigningKey::load(&self.path.join(node::KEY_FILE));
        Ok(key.map_err(node::Error::Key)?)
    }

    #[doc(hidden)]
    pub fn ledger(&self) -> Result<Ledger, Error> {
        Ok(node::read_ledger(&self.path)?)
    }

    /// Signs `payload(height of the next block)` and waits until it is committed. Retries while
    /// other transactions of the same key get there first. Returns the height of its block.
    #[doc(hidden)]
    pub fn submit(&self, key: &SigningKey, payload: impl Fn(u64) -> Payload) -> Result<u64, Error> {
        retry_while_busy(|| {
            let ledger = self.ledger()?;
            let payload = payload(ledger.next_height());
            let transaction = Transaction::new(key, ledger.rules().federation, payload);
            Ok(node::submit_transaction(&self.path, &transaction)?)
        })
    }

    /// The commands that the status suggests, for any working directory.
    #[doc(hidden)]
    pub fn start_commands(&self) -> StartCommands {
        Self::new(self.path.canonicalize().unwrap_or_else(|_| self.path.clone())).typed_commands()
    }

    /// The same with the path as it was given, for a page that others may get.
    #[doc(hidden)]
    pub fn typed_commands(&self) -> StartCommands {
        let dir = self.path.display().to_string();
        StartCommands {
            node: command_line(["federation", "start", &dir]),
            join: command_line(["join", "FILE", "--dir", &dir]),
            auditor: command_line(["federation", "start", &dir, "--only", "auditor"]),
            pool: command_line(["pool", "start", "federation", "start", &dir, "--only", "trainer"]),
            trainer: command_line(["federation", "start", &dir, "--only", "trainer"]),
            vote: command_line(["federation", "vote", &dir]),
            propose: command_line(["federation", "propose", &dir]),
            invite: command_line(["federation", "invite", &dir]),
            chat: command_line(["chat", &dir]),
            adapt: command_line(["train", "--from", &dir]),
            history: node_history(Path::new(&dir)).dir().display().to_string(),
            volunteer: command_line(["join", "--dir", &dir]),
            balance: command_line(["ledger", "show", &dir]),
            pause: command_line(["federation", "pause", &dir]),
            resume: command_line(["federation", "resume", &dir]),
        }
    }

    /// The private text with which its trainer has last started. This is only for the commands
    /// that `status` offers: a trainer reads no text that its owner has not named.
    #[doc(hidden)]
    pub fn private_text(&self) -> Option<PathBuf> {
        neuroshard_run::job::PrivateMember::new(&self.path).text()
    }
}

/// Repeats `attempt` while it returns `None`, because another transaction has taken its block.
pub(super) fn retry_while_busy<T>(
    attempt: impl Fn() -> Result<Option<T>, Error>,
) -> Result<T, Error> {
    for _ in 0..MAX_SUBMIT_TRIES {
        if let Some(outcome) = attempt()? {
            return Ok(outcome);
        }
        sleep(SUBMIT_PAUSE);
    }
    Err(Diagnostic::new(
        "other transactions of the same key keep winning the race; nothing has changed",
    )
    .with_remedy("try again")
    .into())
}

/// A shorter wait for a lock is not worth a message.
const LOCK_PATIENCE: Duration = Duration::from_secs(1);
const MAX_SUBMIT_TRIES: usize = 100;
const SUBMIT_PAUSE: Duration = Duration::from_millis(300);
