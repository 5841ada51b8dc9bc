//! The page of a member or a volunteer, and the small read-only web server that shows it live.
//!
//! The server cannot harm the node: it sees only copies of the status and the logs on disk, and
//! `http` bounds the requests. `routes` rejects DNS rebinding.
//!
//! * `record`: what a page is made from. `picture`, `frauds`, `statement`: its parts. Its
//!   answers are the status's own judgment.
//! * `member`, `volunteer`: the two pages. `live`: how often they are rendered.
//! * `metrics`: the status for Prometheus.

#[cfg(test)]
#[path = "../../../node/tests/support/example_status.rs"]
mod example;
mod frauds;
mod live;
mod member;
mod metrics;
mod picture;
mod record;
mod routes;
mod statement;
#[cfg(test)]
mod tests;
mod volunteer;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use frauds::ProofFile;
use live::PageSource;
use neuroshard_http as http;
use neuroshard_http::Limits;
use neuroshard_node::{LatestStatus, StartCommands, StatusServer};
pub use record::FederationRecord;
use routes::Site;
pub(crate) use statement::statement_section;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
pub use volunteer::{VolunteerState, VolunteerView};

/// A node's dashboard server.
pub struct PageServer {
    listener: TcpListener,
    address: SocketAddr,
    commands: StartCommands,
}

impl PageServer {
    /// Binds the port. Requests are served once the node runs.
    pub fn bind(address: SocketAddr, commands: StartCommands) -> io::Result<Self> {
        let (listener, address) = http::listen(address)?;
        Ok(Self { listener, address, commands })
    }
}

impl StatusServer for PageServer {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn spawn(self: Box<Self>, dir: PathBuf, status: LatestStatus) {
        let source = PageSource::Member(status, Box::new(self.commands));
        tokio::spawn(serve(self.listener, Site::new(dir, source)));
    }
}

/// Serves a volunteer's page until it is dropped, whether the volunteer has a place or not.
#[derive(Debug)]
pub struct VolunteerPageServer {
    address: SocketAddr,
    view: watch::Sender<VolunteerView>,
    _runtime: Runtime,
}

impl VolunteerPageServer {
    /// Binds the port, and starts serving the page of the volunteer in `dir`.
    pub fn start(address: SocketAddr, dir: &Path) -> io::Result<Self> {
        let (listener, address) = http::listen(address)?;
        let (view, shown) = watch::channel(VolunteerView::default());
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        runtime.spawn(serve(listener, Site::new(dir.to_owned(), PageSource::Volunteer(shown))));
        Ok(Self { address, view, _runtime: runtime })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces what the page says about the volunteer itself.
    pub fn show(&self, view: VolunteerView) {
        self.view.send_replace(view);
    }
}

async fn serve(listener: TcpListener, site: Site) {
    let site = Arc::new(site);
    let respond = move |request| {
        let site = site.clone();
        async move { site.respond(request).await }
    };
    let limits =
        Limits { connections: MAX_CONNECTIONS, waiting: MAX_CONNECTIONS, duration: MAX_DURATION };
    if let Err(error) = http::serve(listener, limits, respond).await {
        tracing::warn!("the dashboard is unavailable: {error}");
    }
}

/// The maximum number of concurrent requests. Further ones wait.
const MAX_CONNECTIONS: usize = 32;
/// Deadline for a request and its response.
const MAX_DURATION: Duration = Duration::from_secs(60);
