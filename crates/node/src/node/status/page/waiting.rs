//! The page of a volunteer that waits for a place. Its node's dashboard takes over the address.

use std::io;
use std::net::SocketAddr;

use hyper::body::Incoming;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use neuroshard_base::plot::escape_html;
use neuroshard_serve::http::{self, Limits, is_address};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::routes::{HTML, respond};
use super::{MAX_CONNECTIONS, MAX_DURATION, content};

/// Serves one line of text until it is dropped.
#[derive(Debug)]
pub struct WaitingPage {
    address: SocketAddr,
    text: watch::Sender<String>,
    _runtime: Runtime,
}

impl WaitingPage {
    /// Binds the port, and starts serving.
    pub fn start(address: SocketAddr) -> io::Result<Self> {
        let (listener, address) = http::listen(address)?;
        let (text, shown) = watch::channel(String::new());
        let handle = move |request: Request<Incoming>| {
            let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
            std::future::ready(match request.uri().path() {
                "/" if host.is_some_and(is_address) => {
                    respond(StatusCode::OK, HTML, page(&shown.borrow()))
                }
                "/page.css" => respond(StatusCode::OK, "text/css", content::style()),
                _ => respond(StatusCode::SERVICE_UNAVAILABLE, HTML, String::new()),
            })
        };
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let limits = Limits { connections: MAX_CONNECTIONS, duration: MAX_DURATION };
        runtime.spawn(http::serve(listener, limits, handle));
        Ok(Self { address, text, _runtime: runtime })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the text.
    pub fn show(&self, text: String) {
        self.text.send_replace(text);
    }
}

fn page(text: &str) -> String {
    format!(
        "<!doctype html><html lang=\"en\"><meta http-equiv=\"refresh\" content=\"3\">\
         <link rel=\"stylesheet\" href=\"/page.css\"><title>NeuroShard volunteer</title>\
         <main><section><h1>NeuroShard volunteer</h1><p>{}</p></section></main></html>",
        escape_html(text)
    )
}
