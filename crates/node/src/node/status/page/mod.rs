//! The page of a member or a volunteer, and the small read-only web server that shows it live.
//!
//! The server cannot harm the node: it sees only copies of the status and the logs on disk, and
//! `http` bounds the requests. `routes` rejects DNS rebinding.
//!
//! * `record`: what a page is made from. `picture`, `frauds`, `trust`, `duties`: its parts.
//! * `member`, `volunteer`: the two pages. `live`: how often they are rendered.
//! * `metrics`: the status for Prometheus.

mod duties;
mod frauds;
mod live;
mod member;
mod metrics;
mod picture;
mod record;
mod routes;
mod trust;
mod volunteer;
mod words;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use frauds::PROOFS;
pub use frauds::ProofFile;
use live::PageSource;
use neuroshard_serve::http;
use neuroshard_serve::http::Limits;
pub use record::FederationRecord;
use routes::Site;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
pub use volunteer::VolunteerView;

use crate::node::{NodeStatus, StartCommands};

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

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves the page of the node in `dir` until the runtime ends.
    pub(crate) async fn serve(
        self,
        dir: PathBuf,
        status: watch::Receiver<Option<Arc<NodeStatus>>>,
    ) {
        let source = PageSource::Member(status, Box::new(self.commands));
        serve(self.listener, Site::new(dir, source)).await;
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
    let limits = Limits { connections: MAX_CONNECTIONS, duration: MAX_DURATION };
    if let Err(error) = http::serve(listener, limits, respond).await {
        tracing::warn!("the dashboard is unavailable: {error}");
    }
}

/// The maximum number of concurrent requests. Further ones wait.
const MAX_CONNECTIONS: usize = 32;
/// Deadline for a request and its response.
const MAX_DURATION: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;
    use std::time::Instant;

    use super::*;
    use crate::node::status::example;

    /// Sends these bytes. Returns the whole response.
    fn ask(address: SocketAddr, bytes: &[u8]) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        // The server may close the connection before it has read everything.
        _ = stream.write_all(bytes);
        let mut response = Vec::new();
        _ = stream.read_to_end(&mut response);
        String::from_utf8_lossy(&response).into_owned()
    }

    #[test]
    fn hostile_requests_are_rejected_and_the_server_survives() {
        let commands = StartCommands::default();
        let page = PageServer::bind(([127, 0, 0, 1], 0).into(), commands).unwrap();
        let address = page.address();
        let (tell, status) = watch::channel(None);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        runtime.spawn(page.serve(dir.path().to_owned(), status));
        let request = |line: &str, head: &str, body: &str| {
            format!("{line} HTTP/1.1\r\nHost: {address}\r\n{head}\r\n{body}")
        };
        let expect = |request: &str, code: &str| {
            let response = ask(address, request.as_bytes());
            assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{request}\n{response}");
            response
        };
        expect(&request("GET /", "", ""), "503");
        tell.send_replace(Some(Arc::new(example())));
        let html = expect(&request("GET /", "", ""), "200");
        assert!(html.contains("default-src 'none'") && html.contains("david"));

        // Malformed requests, and oversized or truncated headers.
        let noise = (0..100_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8);
        let long = request("GET /", &format!("A: {}\r\n", "b".repeat(1 << 20)), "");
        let many = request("GET /", &"A: b\r\n".repeat(1000), "");
        let half = &request("GET /", "", "")[..20];
        assert!(!ask(address, &noise.collect::<Vec<_>>()).contains(" 200 "));
        for text in [long.as_str(), many.as_str(), half, "\0", "\r\n\r\n"] {
            assert!(!ask(address, text.as_bytes()).contains(" 200 "));
        }

        // DNS rebinding, and requests to change something.
        let rebound = "GET /status.json HTTP/1.1\r\nHost: evil.example\r\n\r\n";
        assert!(!expect(rebound, "421").contains("david"));
        for line in ["DELETE /", "POST /", "OPTIONS /"] {
            expect(&request(line, "", ""), "405");
        }
        expect(&request("GET /../key", "", ""), "404");
        expect(&request("GET /key", "", ""), "404");

        // A silent or stalled client holds its slot only for a while.
        let slow = request("POST /", "Content-Length: 4\r\n", "On");
        for said in ["", &slow] {
            let begun = Instant::now();
            let waiting = (0..MAX_CONNECTIONS).map(|_| {
                let mut stream = TcpStream::connect(address).unwrap();
                stream.write_all(said.as_bytes()).unwrap();
                stream
            });
            let waiting: Vec<_> = waiting.collect();
            expect(&request("GET /metrics", "", ""), "200");
            assert!(begun.elapsed() < MAX_DURATION / 2, "{said}");
            drop(waiting);
        }
    }
}
