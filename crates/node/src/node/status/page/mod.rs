//! The dashboard: a small read-only web server for the node's operator.
//!
//! It cannot harm the node: it sees only copies of the status, and `http` bounds the requests.
//! `routes` rejects DNS rebinding.
//!
//! * `content`: the status as HTML. `metrics`: the status for Prometheus.
//! * `waiting`: the page of a volunteer that has no node yet.

mod content;
mod metrics;
mod routes;
mod waiting;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use neuroshard_serve::http;
use neuroshard_serve::http::Limits;
use routes::Site;
use tokio::sync::watch;
pub use waiting::WaitingPage;

use super::curves::Curves;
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

    /// Serves requests until the runtime ends.
    pub(crate) async fn serve(
        self,
        status: watch::Receiver<Option<Arc<NodeStatus>>>,
        curves: watch::Receiver<Curves>,
    ) {
        let site = Arc::new(Site { status, curves, commands: self.commands });
        let respond = move |request| {
            let site = site.clone();
            async move { site.respond(&request) }
        };
        let limits = Limits { connections: MAX_CONNECTIONS, duration: MAX_DURATION };
        if let Err(error) = http::serve(self.listener, limits, respond).await {
            tracing::warn!("the dashboard is unavailable: {error}");
        }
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
        runtime.spawn(page.serve(status, watch::channel(Curves::default()).1));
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
