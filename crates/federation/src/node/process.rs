//! [`Node`]: starts a member's node, and stops it.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::files::DirLock;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_diloco::history::OuterSetup;
use neuroshard_kernels::backend;
use neuroshard_node as node;
use neuroshard_node::{AutoBack, BindAddress, NetworkOptions, NodeSetup, NodeStatus, Readiness};
use neuroshard_protocol::Grant;
use neuroshard_protocol::replica::Pace;
use neuroshard_run::job::{
    Error, FederationError, read_genesis, readers_of_inputs, restore_stories,
};
use neuroshard_train::StopSignal;

use super::NodeViews;
use super::joining::Joiner;
use super::measuring::Measuring;
use super::network::{NodeNetwork, bind_dashboard, with_free_port};
use crate::agreed::{check_dataset_is_named, check_local_copy};
use crate::archiving::Archiving;
use crate::governance::check_name;
use crate::node_dir::NodeDir;
use crate::publishing::Publishing;
use crate::trainer::TrainerConfig;

/// How a `Node` starts: the node's arguments of `neuroshard join` and `federation start`.
#[derive(Clone)]
pub struct NodeConfig {
    /// The node's directory.
    pub dir: NodeDir,
    /// How it finds its federation. Required for the first start, and harmless later.
    pub entry: Option<NodeEntry>,
    /// The validators' fingerprint, from other members' `neuroshard status`. A joining node
    /// adopts no ledger of other validators. A key that has a seat may need it to join.
    pub trust: Option<String>,
    /// This member's directory in the federation that this one continues. [`Self::dir`] gets a copy
    /// of its key, which owns the member's old funds. Only for the first start.
    pub previous_dir: Option<NodeDir>,
    /// The name that others see, if this member is not in the genesis file.
    pub name: Option<String>,
    /// A copy of the federation's dataset on this machine, which saves its download.
    pub data: Option<PathBuf>,
    /// Votes immediately although this member's files were lost. Conflicting votes are slashed, so
    /// use it only if the others need this vote, and no other node has this key.
    pub vote_at_once: bool,
    /// Keeps every update, snapshot and block for offline audits, as a founder does by default.
    /// Later starts remember it.
    pub archive: bool,
    /// Ends the archive, and deletes its old rounds. A start that is refused leaves it.
    pub no_archive: bool,
    /// Whether the node keeps a public site. Default: as at its last start.
    pub publish: Option<Publishing>,
    /// What the node backs without its operator, besides requests to leave and the reinstatement or
    /// removal of a slashed member. Later starts do not remember it.
    pub auto_back: AutoBack,
    /// Its ports and addresses.
    pub network: NodeNetwork,
    /// The trainer that will run beside it. If that could not start, no invitation is used up.
    pub trainer: Option<TrainerConfig>,
}

/// How a node finds its federation at its first start.
#[derive(Clone)]
pub enum NodeEntry {
    /// The genesis file, which must list the node.
    Genesis(PathBuf),
    /// The text of an invitation from [`NodeDir::invite`].
    Invitation(String),
}

/// What a `Node` reports to its observer.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum NodeEvent<'a> {
    /// The directory is shared: users in the group with this ID may run trainers.
    SharedWithGroup(u32),
    /// The node begins to join, with the key in this file. The operator should back that up.
    Joining(&'a Path),
    /// A member has described the federation, and this machine has been checked for it.
    Welcomed {
        /// The federation's name.
        name: &'a str,
        /// Its identity.
        federation: Hash,
        /// What the invitation grants. `None` if this key has or gets an existing seat.
        grant: Option<Grant>,
        /// The results for the clock, the disk and the data. A bad one ends the start.
        checks: &'a [(&'static str, Readiness)],
    },
    /// More than two thirds of the votes must [back](NodeDir::draft_vote) this node's admission.
    AwaitingApproval {
        /// The ID of the proposal. It can change while the node waits.
        id: &'a str,
        /// The votes that back it.
        votes: u64,
        /// The votes of all members.
        total_votes: u64,
    },
    /// The node is about to adopt a ledger on the word of these validators, which its inviter has
    /// named. The operator should compare the fingerprint with another member's.
    Trusting {
        /// Their names, keys and votes, one line each.
        validators: &'a [String],
        /// What [`NodeConfig::trust`] must be.
        fingerprint: &'a str,
    },
    /// The node is a member, and has the ledger.
    Joined {
        /// The height of the ledger's last block.
        height: u64,
        /// The number of members.
        members: usize,
    },
    /// The node is about to open its ports.
    Starting(&'a NodeInfo),
    /// The running node has learned something. It may quote untrusted text from other nodes.
    Federation(&'a node::FederationEvent),
}

/// Who a node is, and where it listens.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// The member's public key.
    pub member: PeerId,
    /// Its name, from the genesis file or from [`NodeConfig::name`].
    pub name: Option<String>,
    /// The federation's identity.
    pub federation: Hash,
    /// The federation's name.
    pub federation_name: String,
    /// The UDP address that it binds.
    pub listen: SocketAddr,
    /// The TCP address of its relay, if it runs one.
    pub relay: Option<SocketAddr>,
    /// The addresses that it announces, besides those of its machine.
    pub advertised: Vec<NodeAddress>,
    /// The address of its dashboard, if it has one.
    pub dashboard: Option<SocketAddr>,
    /// The directory of its public site, if it keeps one.
    pub site: Option<PathBuf>,
}

/// A member's node, which runs on threads of its own until this handle is dropped.
#[derive(Debug)]
#[must_use = "dropping the handle stops the node"]
pub struct Node {
    dir: NodeDir,
    /// Stops only this node, unlike the caller's signal.
    stop: StopSignal,
    thread: Option<JoinHandle<Result<(), node::Error>>>,
}

impl Node {
    /// Locks the directory, joins the federation if necessary, and returns once the node listens.
    /// `observer` is called from several threads, and blocks the node while it runs.
    pub fn start(
        config: &NodeConfig,
        views: NodeViews,
        stop: &StopSignal,
        observer: impl Fn(NodeEvent<'_>) + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let lock = config.claim(&observer)?;
        let chosen = config.network.resolve(config.dir.path())?;
        let network = with_free_port(chosen.clone(), &[], &config.dir);
        let genesis =
            config.enter(&Joiner { config, network: &network, stop, observer: &observer })?;
        let observer = Arc::new(observer);
        let log = observer.clone();
        let report = Arc::new(move |event| log(NodeEvent::Federation(&event)));
        let setup = config.setup(genesis, chosen, views, report)?;
        observer(NodeEvent::Starting(&NodeInfo::new(&setup)));
        Self::spawn(setup, views, lock, stop.clone())
    }

    fn spawn(
        setup: NodeSetup,
        views: NodeViews,
        lock: DirLock,
        shared_stop: StopSignal,
    ) -> Result<Self, Error> {
        let dir = NodeDir::new(&setup.dir);
        let stop = StopSignal::new();
        let own_stop = stop.clone();
        let (started, has_started) = mpsc::channel();
        let run = move || {
            let _lock = lock;
            // It is dropped first, so its last page shows that the node has stopped.
            let _publisher = (views.publish)(&NodeDir::new(&setup.dir), &setup.genesis);
            let _measuring = Measuring::start(NodeDir::new(&setup.dir), setup.genesis.clone());
            let is_stopped = || own_stop.is_requested() || shared_stop.is_requested();
            node::run(setup, move || _ = started.send(()), is_stopped)
        };
        let thread = thread::Builder::new().name("node".into()).stack_size(STACK_BYTES).spawn(run);
        let mut node = Self { dir, stop, thread: Some(thread.map_err(node::Error::Runtime)?) };
        // A start that fails drops the sender.
        if has_started.recv().is_err() {
            node.join()?;
        }
        Ok(node)
    }

    /// The node's directory.
    pub fn dir(&self) -> &NodeDir {
        &self.dir
    }

    /// Whether the node still runs. If not, [`Self::wait`] returns at once.
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Waits until the node has ended. It keeps running after the last round, to serve the others.
    ///
    /// # Errors
    /// [`FederationError::Node`] if it has failed. It can be started again: all that it has signed
    /// is on disk.
    pub fn wait(mut self) -> Result<(), Error> {
        self.join()
    }

    /// Stops this node, and waits until it has released its directory and its ports.
    ///
    /// # Errors
    /// As for [`Self::wait`].
    pub fn stop(self) -> Result<(), Error> {
        self.stop.request();
        self.wait()
    }

    fn join(&mut self) -> Result<(), Error> {
        match self.thread.take().map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(outcome)) => Ok(outcome?),
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop.request();
        if let Some(thread) = self.thread.take() {
            // A failure is also recorded in the node's status.
            _ = thread.join();
        }
    }
}

impl NodeConfig {
    /// A restart of the node in `dir`, with the options of its last start.
    pub fn new(dir: &NodeDir) -> Self {
        Self {
            dir: dir.clone(),
            entry: None,
            trust: None,
            previous_dir: None,
            name: None,
            data: None,
            vote_at_once: false,
            archive: false,
            no_archive: false,
            publish: None,
            auto_back: AutoBack::default(),
            network: NodeNetwork::default(),
            trainer: None,
        }
    }

    /// Starts from a genesis file.
    #[must_use]
    pub fn genesis(self, file: impl Into<PathBuf>) -> Self {
        Self { entry: Some(NodeEntry::Genesis(file.into())), ..self }
    }

    /// Joins a running federation with the text of an invitation.
    #[must_use]
    pub fn invitation(self, text: impl Into<String>) -> Self {
        Self { entry: Some(NodeEntry::Invitation(text.into())), ..self }
    }

    /// Joins the federation as `Node::start` does, but starts no node. Later starts need only the
    /// directory.
    ///
    /// # Errors
    /// As for `Node::start`.
    pub fn join(&self, stop: &StopSignal, observer: impl Fn(NodeEvent<'_>)) -> Result<(), Error> {
        let _lock = self.claim(&observer)?;
        let chosen = self.network.resolve(self.dir.path())?;
        // The inviter notes this node's addresses, so they should be those of its later start. If
        // it advertises one, the port that it binds now does not matter.
        let mut network = with_free_port(chosen.clone(), &[], &self.dir);
        if network.advertise.iter().any(|address| !address.is_relay()) {
            network.listen = network.listen.or(Some(BindAddress::ANY_PORT));
        }
        self.enter(&Joiner { config: self, network: &network, stop, observer: &observer })?;
        Ok(chosen.write(self.dir.path())?)
    }

    /// Finds the genesis file, checks the directory against it, and stores it there.
    fn enter(&self, joiner: &Joiner<'_>) -> Result<Genesis, Error> {
        let is_first_start = !self.dir.has_genesis();
        let genesis = self.find_genesis(joiner)?;
        let is_given = matches!(self.entry, Some(NodeEntry::Genesis(_)));
        if is_given && is_first_start {
            joiner.compare_with_predecessor(&genesis)?;
        }
        let dir = self.dir.path();
        let genesis = self.with_data(genesis)?;
        check_dataset_is_named(&genesis)?;
        readers_of_inputs(genesis.data.dirs()).restrict(dir)?;
        if self.data.is_some() {
            // Fail now, not after the trainer's job has waited in its queue.
            check_local_copy(&genesis, dir)?;
        }
        node::check_directory(dir, (!is_given).then(|| genesis.hash()))?;
        if is_given && is_first_start && !self.archive && !self.no_archive {
            // An operator can free a disk later, but nobody can bring back a deleted round.
            self.dir.choose_archiving(None, &genesis, &|space| {
                tracing::warn!(
                    "{space}; to keep none, use {}",
                    named("no_archive").in_command("federation start")
                );
                Ok(Archiving::On)
            })?;
        }
        if is_given || self.data.is_some() {
            self.dir.set_genesis(&genesis)?;
        }
        Ok(genesis)
    }

    /// Locks the node's directory.
    fn claim(&self, observer: &dyn Fn(NodeEvent<'_>)) -> Result<DirLock, Error> {
        if let Some(name) = &self.name {
            check_name(name)?;
        }
        if self.entry.is_none() {
            // A mistyped path must not become a directory.
            self.dir.genesis()?;
        }
        self.dir.open_for_writing()?;
        let dir = self.dir.path();
        let lock = node::access::claim(dir)?;
        let metadata = files::metadata(dir).map_err(files::Error::new("read", dir))?;
        if files::is_group_shared(dir) && metadata.mode() & 0o010 != 0 {
            observer(NodeEvent::SharedWithGroup(metadata.gid()));
        }
        Ok(lock)
    }

    /// The genesis file with which the node starts, after joining if necessary.
    fn find_genesis(&self, joiner: &Joiner<'_>) -> Result<Genesis, Error> {
        if let Some(previous) = &self.previous_dir {
            self.dir.inherit_from(previous)?;
        }
        let file = match &self.entry {
            None => return self.dir.genesis(),
            Some(NodeEntry::Invitation(text)) => {
                if !self.dir.has_genesis() {
                    self.check_has_previous_key("")?;
                }
                return joiner.join(text);
            }
            Some(NodeEntry::Genesis(file)) => file,
        };
        let genesis = self.with_data(read_genesis(file)?)?;
        let key = self.dir.load_or_create_key()?;
        if genesis.members.iter().all(|member| member.key != key) {
            self.check_has_previous_key(", which the genesis file does not list")?;
            return Err(FederationError::NotAFounder { key, dir: self.dir.path().into() }.into());
        }
        if let Some(previous) = &self.previous_dir {
            self.dir.vote_at_once_in_successor(previous, genesis.hash())?;
        }
        Ok(genesis)
    }

    /// A directory with a key of its own, as a refused `join` leaves it, has inherited nothing: no
    /// funds, and no record of a spent privacy budget.
    fn check_has_previous_key(&self, remark: &str) -> Result<(), Error> {
        let Some(previous) = &self.previous_dir else { return Ok(()) };
        if previous.signing_key()?.public_key() == self.dir.signing_key()?.public_key() {
            return Ok(());
        }
        let dir = self.dir.path().display();
        let reason = format!("{dir} has another key already{remark}; name a new {}", named("dir"));
        Err(Error::invalid(&named("previous_dir"), reason))
    }

    /// Sets the local dataset directory: [`Self::data`], else that of `genesis` if it exists, else
    /// the one that the node used before. It is absolute, because jobs start in other directories.
    fn with_data(&self, mut genesis: Genesis) -> Result<Genesis, Error> {
        let named = genesis.data.dir.take();
        let found = self.data.clone().or(named.clone().filter(|dir| files::is_dir(dir)));
        genesis.data.dir = match found {
            Some(dir) => Some(std::path::absolute(&dir).map_err(files::Error::new("read", &dir))?),
            None => self.dir.genesis().ok().and_then(|earlier| earlier.data.dir).or(named),
        };
        // The built-in stories may be on the machine that wrote the genesis file.
        if matches!(self.entry, Some(NodeEntry::Genesis(_))) {
            restore_stories(&mut genesis.data, &genesis.model, &genesis.train, self.dir.path())?;
        }
        Ok(genesis)
    }

    /// Stores the choices that later starts remember.
    fn setup(
        &self,
        genesis: Genesis,
        network: NetworkOptions,
        views: NodeViews,
        report: node::Report,
    ) -> Result<NodeSetup, Error> {
        let dir = self.dir.path();
        let key = Arc::new(node::load_or_create_key(dir)?);
        if self.vote_at_once {
            NodeStatus::read(dir).ok_or_else(|| {
                Diagnostic::new(format!("{} would vote again on old blocks", named("vote_at_once")))
                    .with_remedy(
                        "first run without it, until `status` shows the same block as the other \
                     members",
                    )
            })?;
            node::vote_at_once(dir)?;
        }
        self.dir.check_site_version()?;
        if let Some(publishing) = &self.publish {
            self.dir.set_publishing(publishing)?;
        }
        let archive = self.archive || !self.no_archive && self.dir.is_archiving()?;
        self.dir.set_archiving(if archive { Archiving::On } else { Archiving::Off })?;
        let founder = genesis.members.iter().find(|member| member.key == key.public_key());
        let listed = founder.map(GenesisMember::parsed_addresses).unwrap_or_default();
        let network = with_free_port(network, &listed, &self.dir);
        Ok(NodeSetup {
            dir: dir.to_owned(),
            outer: OuterSetup::new(&genesis, &genesis.member_plan(0)?)?,
            name: founder.map(|member| member.name.clone()).or_else(|| self.name.clone()),
            cpu: backend::select(&backend::Config { threads: 1, ..backend::Config::cpu() })?,
            pace: Pace::default(),
            page: bind_dashboard(&network, views, &self.dir),
            commands: self.dir.start_commands(),
            archive,
            auto_back: self.auto_back,
            genesis,
            key,
            network,
            report,
        })
    }
}

impl NodeInfo {
    fn new(setup: &NodeSetup) -> Self {
        let network = setup.network_config();
        Self {
            member: setup.key.public_key(),
            name: setup.name.clone(),
            federation: setup.genesis.hash(),
            federation_name: setup.genesis.federation.name.clone(),
            listen: network.listen,
            relay: network.relay,
            advertised: network.advertised,
            dashboard: setup.page.as_ref().map(|page| page.address()),
            site: NodeDir::new(&setup.dir).site(),
        }
    }
}

/// That of a main thread, because the event loop's state lives on the stack.
pub(crate) const STACK_BYTES: usize = 8 << 20;
