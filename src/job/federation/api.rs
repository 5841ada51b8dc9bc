//! [`Node`]: a member's node with its dashboard and its public site.

use std::time::Duration;

use neuroshard_federation::node::{NodeConfig, NodeEvent};
use neuroshard_federation::{MemberEvent, NodeDir, TrainerConfig, node};
#[cfg(doc)]
use neuroshard_run::job::FederationError;
use neuroshard_train::StopSignal;
use neuroshard_view::site::NODE_VIEWS;

use crate::job::Error;

/// A member's running node, which signs, takes part in consensus and exchanges updates. It does not
/// train: a [`FederatedTrainer`](crate::job::federation::FederatedTrainer) does, in another process
/// or [in this one](Self::run_with_trainer).
///
/// The node runs on threads of its own. Dropping this handle stops it.
#[derive(Debug)]
#[must_use = "dropping the handle stops the node"]
pub struct Node(pub(crate) node::Node);

impl Node {
    /// Locks the directory, joins the federation if necessary, and returns once the node listens.
    /// The node runs until `stop` is requested, [`Self::stop`] is called, its membership ends or it
    /// fails. `observer` is called from several threads, and blocks the node while it runs.
    ///
    /// Restricts the process's umask, as the methods of [`NodeDir`] do.
    ///
    /// # Errors
    /// [`FederationError::NotAFounder`], [`FederationError::OtherFederation`] or
    /// [`FederationError::NoNode`] if the directory and the entry do not match;
    /// [`FederationError::Join`]; [`FederationError::Stopped`] after a stop request while joining;
    /// [`FederationError::Node`] if the directory or the port is in use.
    pub fn start(
        config: &NodeConfig,
        stop: &StopSignal,
        observer: impl Fn(NodeEvent<'_>) + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        node::Node::start(config, NODE_VIEWS, stop, observer).map(Self)
    }

    /// The node's directory.
    pub fn dir(&self) -> &NodeDir {
        self.0.dir()
    }

    /// Whether the node still runs. If not, [`Self::wait`] returns at once.
    pub fn is_running(&self) -> bool {
        self.0.is_running()
    }

    /// Waits until the node has ended. It keeps running after the last round, to serve the others.
    ///
    /// # Errors
    /// [`FederationError::Node`] if it has failed. It can be started again: all that it has signed
    /// is on disk.
    pub fn wait(self) -> Result<(), Error> {
        self.0.wait()
    }

    /// Stops this node, and waits until it has released its directory and its ports.
    ///
    /// # Errors
    /// As for [`Self::wait`].
    pub fn stop(self) -> Result<(), Error> {
        self.0.stop()
    }

    /// Runs a trainer beside this node until `stop` is requested, the membership ends or the node
    /// fails, and then stops both. This is `neuroshard federation start`.
    ///
    /// The trainer runs only while the member has work, so it never ends for being idle. A
    /// validator without shares opens no device, and after the last round the trainer returns if a
    /// span is challenged.
    ///
    /// An error or a panic of the trainer does not stop the node, because the others may need its
    /// votes and its updates. It is logged with `tracing`, and the trainer is tried again after a
    /// pause that grows. Until then, an auditor job takes the member's audits and moves.
    ///
    /// # Errors
    /// Those of [`Self::wait`]. Invalid settings, if the trainer finds them right at the start.
    pub fn run_with_trainer(
        self,
        config: &TrainerConfig,
        stop: &StopSignal,
        observer: impl FnMut(MemberEvent<'_>) + Send,
    ) -> Result<(), Error> {
        self.0.run_with_trainer(config, stop, observer)
    }

    /// Waits until a founder's node has reached another member, or needs none to commit a block.
    /// Returns at once if the genesis file has no address of another founder, who must then dial.
    ///
    /// # Errors
    /// [`FederationError::NoFounder`] after `timeout`.
    pub fn wait_for_founders(&self, stop: &StopSignal, timeout: Duration) -> Result<(), Error> {
        self.0.wait_for_founders(stop, timeout)
    }
}
