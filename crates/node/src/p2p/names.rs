//! Host name resolution that never blocks the runtime.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::lock;
use crate::address::NodeAddress;

/// Resolves names with the system's resolver, anew for every call.
///
/// A lookup can hang for a long time, so each has its own thread and there is at most one per name.
/// While it hangs or fails, the previous answer applies.
#[derive(Debug)]
pub(super) struct Resolver {
    look_up: fn(&str) -> Vec<IpAddr>,
    /// With the time of the last use.
    names: Mutex<BTreeMap<String, (watch::Sender<Answer>, Instant)>>,
}

#[derive(Debug, Default)]
struct Answer {
    ips: Vec<IpAddr>,
    is_pending: bool,
}

impl Resolver {
    pub(super) fn new() -> Self {
        let look_up = |host: &str| {
            (host, 0).to_socket_addrs().into_iter().flatten().map(|socket| socket.ip()).collect()
        };
        Self { look_up, names: Mutex::default() }
    }

    /// The sockets behind these addresses. Waits at most [`MAX_WAIT`].
    pub(super) async fn resolve(&self, addresses: &[NodeAddress]) -> Vec<SocketAddr> {
        let deadline = Instant::now() + MAX_WAIT;
        let mut sockets: Vec<_> = addresses.iter().filter_map(NodeAddress::socket).collect();
        let names = addresses.iter().filter(|address| address.socket().is_none());
        let lookups: Vec<_> = names.map(|name| (self.start(name.host()), name.port())).collect();
        for (mut answer, port) in lookups {
            _ = timeout_at(deadline, answer.wait_for(|answer| !answer.is_pending)).await;
            sockets.extend(answer.borrow().ips.iter().map(|ip| SocketAddr::new(*ip, port)));
        }
        sockets
    }

    /// Whether this name was looked up, and has never had an IP address.
    pub(super) fn is_unknown(&self, host: &str) -> bool {
        lock(&self.names).get(host).is_some_and(|(answer, _)| answer.borrow().ips.is_empty())
    }

    /// Starts a lookup, unless one is running.
    fn start(&self, host: &str) -> watch::Receiver<Answer> {
        let mut names = lock(&self.names);
        // A member can announce any number of names in turn.
        names.retain(|_, (_, used)| used.elapsed() < KEPT);
        let new = || (watch::Sender::default(), Instant::now());
        let (answer, used) = names.entry(host.to_owned()).or_insert_with(new);
        *used = Instant::now();
        if !answer.borrow().is_pending {
            answer.send_modify(|answer| answer.is_pending = true);
            let (look_up, host, sender) = (self.look_up, host.to_owned(), answer.clone());
            let started = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
                let mut ips = look_up(&host);
                ips.truncate(MAX_IPS);
                if ips.is_empty() {
                    ips.clone_from(&sender.borrow().ips);
                }
                sender.send_replace(Answer { ips, is_pending: false });
            });
            if started.is_err() {
                answer.send_modify(|answer| answer.is_pending = false);
            }
        }
        answer.subscribe()
    }
}

/// A slower answer serves the next attempt to connect.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// How long an unused answer is kept.
const KEPT: Duration = Duration::from_secs(600);
const MAX_IPS: usize = 8;
const STACK_BYTES: usize = 512 << 10;

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;

    #[tokio::test]
    async fn a_name_follows_its_host_and_outlasts_a_failing_resolver() {
        static CALLS: AtomicU8 = AtomicU8::new(0);
        let look_up = |_: &str| match CALLS.fetch_add(1, Ordering::Relaxed) {
            call @ 0..2 => vec![IpAddr::from([10, 0, 0, call])],
            2 => Vec::new(),
            _ => loop {
                thread::park();
            },
        };
        let resolver = Resolver { look_up, names: Mutex::default() };
        let addresses = ["moves.example:7".parse().unwrap(), "[::1]:8".parse().unwrap()];
        // It moves, then fails, then hangs.
        for expected in ["10.0.0.0:7", "10.0.0.1:7", "10.0.0.1:7", "10.0.0.1:7", "10.0.0.1:7"] {
            let expected: [SocketAddr; 2] = ["[::1]:8", expected].map(|it| it.parse().unwrap());
            assert_eq!(resolver.resolve(&addresses).await, expected);
        }
        assert_eq!(CALLS.load(Ordering::Relaxed), 4);
    }
}
