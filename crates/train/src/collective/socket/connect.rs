//! Builds a full mesh of TCP connections from a rendezvous.
//!
//! Rank 0 listens. The others connect to it and send the addresses at which they listen. When all
//! ranks have connected, rank 0 sends the table of addresses to all. Then every rank connects to
//! the lower ranks and accepts the higher ones. If ranks are missing at the timeout, all others get
//! their numbers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;
use std::{io, thread};

use neuroshard_base::timeout::Countdown;

use super::addresses;
use super::handshake::{Failure, Hello, Reply, Token};
use super::rendezvous::{Endpoint, Rendezvous, RendezvousFile, resolve};
use crate::collective::Error;
use crate::collective::error::list;

/// The connections of a rank: one per other rank, in rank order, and `None` for itself.
pub type Connections = Vec<Option<TcpStream>>;

/// Connects to all other ranks. Also returns the token of the job.
pub fn connect_ranks(
    rendezvous: &Rendezvous,
    timeout: Duration,
) -> Result<(Connections, Token), Error> {
    let countdown = &Countdown::new(timeout);
    let Rendezvous { rank, ranks, .. } = *rendezvous;
    let joining = |token| JoiningRank { rank, ranks, token, timeout, countdown };
    if rank > 0 {
        return connect_as_other_rank(rendezvous, joining);
    }
    match &rendezvous.endpoint {
        Endpoint::Address(address) => {
            let joining = joining(rendezvous.address_token());
            Ok((connect_as_rank_zero(&joining, &listen_at(address)?)?, joining.token))
        }
        Endpoint::File(place) => {
            let path = rendezvous.file(place);
            let dir = place.parent().unwrap_or(place);
            let joining = joining(random_token()?);
            let listener = listen()?;
            let port = port_of(&listener)?;
            rendezvous.publish(&path, &joining.token, addresses::local_addresses(port))?;
            let connections = connect_as_rank_zero(&joining, &listener);
            // All ranks have read the file, or the start has failed.
            let _ = std::fs::remove_file(&path);
            let explain = |error| match error {
                Error::Start { what } => {
                    Error::Start { what: format!("{what}; all hosts must share {}", dir.display()) }
                }
                other => other,
            };
            Ok((connections.map_err(explain)?, joining.token))
        }
    }
}

struct JoiningRank<'a> {
    rank: usize,
    ranks: usize,
    token: Token,
    /// How long all ranks may take to connect.
    timeout: Duration,
    countdown: &'a Countdown,
}

impl JoiningRank<'_> {
    fn left(&self) -> Duration {
        self.countdown.left()
    }

    fn hello(&self, addresses: String) -> Hello {
        Hello { token: self.token, rank: self.rank, ranks: self.ranks, addresses }
    }

    /// Why a caller is rejected. `None` if it belongs to this job and its rank is still missing.
    fn refuse(&self, hello: &Hello, connections: &[Option<(TcpStream, String)>]) -> Option<String> {
        if hello.token != self.token {
            return Some("it belongs to another job (its token differs)".into());
        }
        if hello.ranks != self.ranks {
            let ours = self.ranks;
            let theirs = hello.ranks;
            return Some(format!("this job has {ours} ranks, the caller's {theirs}"));
        }
        match connections.get(hello.rank) {
            Some(None) if hello.rank > self.rank => None,
            Some(Some(_)) => Some(format!("there is already a rank {}", hello.rank)),
            _ => Some(format!("rank {} must not connect to this rank", hello.rank)),
        }
    }

    /// Waits for all higher ranks and reads their hellos. A rejected caller gets the reason, and
    /// the wait continues.
    fn gather(&self, listener: &TcpListener) -> Result<Vec<Option<(TcpStream, String)>>, Error> {
        let mut callers: Vec<_> = (0..self.ranks).map(|_| None).collect();
        let mut missing = self.ranks - self.rank - 1;
        let mut refused = Vec::new();
        let (sender, hellos) = channel();
        listener.set_nonblocking(true).map_err(Error::system("listening"))?;
        while missing > 0 {
            accept(listener, &sender)?;
            let Ok((hello, mut stream, ip)) = hellos.recv_timeout(LOOK) else {
                if self.left().is_zero() {
                    return Err(self.too_late(callers, &refused));
                }
                continue;
            };
            let hello: Hello = hello;
            if let Some(why) = self.refuse(&hello, &callers) {
                refused.push(format!("{ip} was rejected: {why}"));
                let _ = Reply::Refused(why).send(&mut stream);
                continue;
            }
            missing -= 1;
            callers[hello.rank] = Some((stream, reachable(ip, &hello.addresses)));
        }
        Ok(callers)
    }

    /// Reports the missing ranks to those that have connected.
    fn too_late(&self, callers: Vec<Option<(TcpStream, String)>>, refused: &[String]) -> Error {
        let absent = |rank: &usize| callers[*rank].is_none();
        let missing: Vec<_> = (self.rank + 1..self.ranks).filter(absent).collect();
        let waited = self.timeout.as_secs_f64();
        let mut what = format!("{} did not connect within {waited:.1} s", ranks(&missing));
        if let Some(last) = refused.last() {
            what += &format!("; {} callers were rejected, the last: {last}", refused.len());
        }
        for (mut stream, _) in callers.into_iter().flatten() {
            let _ = Reply::Refused(what.clone()).send(&mut stream);
        }
        Error::Start { what }
    }
}

/// For rank 0: waits for all ranks, then sends the table of addresses to all.
fn connect_as_rank_zero(
    joining: &JoiningRank<'_>,
    listener: &TcpListener,
) -> Result<Connections, Error> {
    let callers = joining.gather(listener)?;
    let lines = callers.iter().map(|caller| caller.as_ref().map_or("", |(_, text)| text));
    let table = lines.collect::<Vec<_>>().join("\n");
    let welcome = |(rank, caller): (usize, Option<(TcpStream, String)>)| {
        caller
            .map(|(mut stream, _)| {
                let sent = Reply::Welcome(table.clone()).send(&mut stream);
                sent.map(|()| stream).map_err(|_| Error::Lost { rank })
            })
            .transpose()
    };
    callers.into_iter().enumerate().map(welcome).collect()
}

/// For all other ranks.
fn connect_as_other_rank<'a>(
    rendezvous: &Rendezvous,
    joining: impl Fn(Token) -> JoiningRank<'a>,
) -> Result<(Connections, Token), Error> {
    let listener = listen()?;
    let own: Vec<_> =
        addresses::local_addresses(port_of(&listener)?).iter().map(ToString::to_string).collect();
    let (stream, table, token) = call_rank_zero(rendezvous, &joining, &own.join(" "))?;
    let joining = joining(token);
    let mut connections: Connections = (0..joining.ranks).map(|_| None).collect();
    connections[0] = Some(stream);
    let lines: Vec<_> = table.lines().collect();
    for (rank, place) in connections.iter_mut().enumerate().take(joining.rank).skip(1) {
        let addresses = lines.get(rank).copied().unwrap_or_default();
        *place = Some(call(&joining, rank, addresses)?);
    }
    for (rank, caller) in joining.gather(&listener)?.into_iter().enumerate() {
        if let Some((mut stream, _)) = caller {
            let welcomed = Reply::Welcome(String::new()).send(&mut stream);
            welcomed.map_err(|_| Error::Lost { rank })?;
            connections[rank] = Some(stream);
        }
    }
    Ok((connections, token))
}

/// Connects to rank 0, retrying until it responds with the table.
fn call_rank_zero<'a>(
    rendezvous: &Rendezvous,
    joining: &impl Fn(Token) -> JoiningRank<'a>,
    own: &str,
) -> Result<(TcpStream, String, Token), Error> {
    let mut tried =
        String::from("this host does not see it; is its directory shared by all hosts?");
    loop {
        let (token, found, whom) = match &rendezvous.endpoint {
            Endpoint::Address(address) => {
                (rendezvous.address_token(), resolve(address)?, address.clone())
            }
            Endpoint::File(place) => {
                let path = rendezvous.file(place);
                match rendezvous.look(&path)? {
                    Some((token, RendezvousFile { addresses, host, .. })) => {
                        (token, addresses, format!("{host}, as {} says,", path.display()))
                    }
                    None => ([0; 16], Vec::new(), format!("a file {}", path.display())),
                }
            }
        };
        let joining = joining(token);
        for address in found {
            match send_hello(&joining, address, own) {
                Ok((stream, Reply::Welcome(table))) => return Ok((stream, table, token)),
                Ok((_, Reply::Refused(why))) => {
                    return Err(Error::Start { what: format!("rank 0 at {address} says: {why}") });
                }
                Err(failure) => tried = format!("{address}: {failure}"),
            }
        }
        if joining.left().is_zero() {
            let waited = joining.timeout.as_secs_f64();
            let what =
                format!("rank 0 is missing: {whom} did not answer within {waited:.1} s ({tried})");
            return Err(Error::Start { what });
        }
        thread::sleep(RETRY.min(joining.left()));
    }
}

/// Connects to a rank between rank 0 and this one. Addresses are separated by spaces.
fn call(joining: &JoiningRank<'_>, rank: usize, addresses: &str) -> Result<TcpStream, Error> {
    let mut tried = String::from("it sent no address");
    loop {
        for address in addresses.split(' ').filter_map(|a| a.parse::<SocketAddr>().ok()) {
            match send_hello(joining, address, "") {
                Ok((stream, Reply::Welcome(_))) => return Ok(stream),
                Ok((_, Reply::Refused(why))) => tried = format!("{address}: {why}"),
                Err(failure) => tried = format!("{address}: {failure}"),
            }
        }
        if joining.left().is_zero() {
            let waited = joining.timeout.as_secs_f64();
            let what = format!("rank {rank} did not answer within {waited:.1} s ({tried})");
            return Err(Error::Start { what });
        }
        thread::sleep(RETRY.min(joining.left()));
    }
}

/// Sends a hello and waits for the reply, which arrives when the other rank is ready.
fn send_hello(
    joining: &JoiningRank<'_>,
    address: SocketAddr,
    own: &str,
) -> Result<(TcpStream, Reply), Failure> {
    let left = joining.left();
    let mut stream = TcpStream::connect_timeout(&address, left.clamp(RETRY, CONNECT))?;
    joining.hello(own.to_owned()).send(&mut stream)?;
    // Rank 0's timeout started a little earlier or later than ours. It knows which ranks are
    // missing.
    let reply = within(left + joining.timeout.min(SLACK), &mut stream, Reply::receive);
    if matches!(&reply, Err(Failure::Connection(it)) if it.kind() == io::ErrorKind::WouldBlock) {
        joining.countdown.expire();
    }
    Ok((stream, reply?))
}

/// Receives a message. `timeout` limits the wait between its bytes.
fn within<T>(
    timeout: Duration,
    stream: &mut TcpStream,
    receive: fn(&mut TcpStream) -> Result<T, Failure>,
) -> Result<T, Failure> {
    stream.set_read_timeout(Some(timeout.max(Duration::from_millis(1))))?;
    let message = receive(stream)?;
    stream.set_read_timeout(None)?;
    Ok(message)
}

/// Accepts waiting callers. Each gets its own thread, so a silent caller does not delay the others.
fn accept(
    listener: &TcpListener,
    hellos: &Sender<(Hello, TcpStream, IpAddr)>,
) -> Result<(), Error> {
    // Any error ends this pass: nobody waits, the caller hung up, or too many files are open now.
    // Others may still connect.
    while let Ok((mut stream, from)) = listener.accept() {
        let hellos = hellos.clone();
        let greet = move || {
            let _ = stream.set_nonblocking(false);
            match within(GREETING, &mut stream, Hello::receive) {
                // The receiver is gone if all ranks have connected.
                Ok(hello) => _ = hellos.send((hello, stream, from.ip().to_canonical())),
                Err(failure @ (Failure::Version(_) | Failure::Garbage)) => {
                    let _ = Reply::Refused(failure.to_string()).send(&mut stream);
                }
                Err(Failure::Connection(_)) => {}
            }
        };
        let spawned = thread::Builder::new().name("greeting".into()).spawn(greet);
        spawned.map_err(Error::system("starting a thread"))?;
    }
    Ok(())
}

/// Where a caller can be reached: first the address of its connection, then those that it sent.
fn reachable(ip: IpAddr, sent: &str) -> String {
    let port = sent.split(' ').find_map(|a| a.parse::<SocketAddr>().ok()).map(|a| a.port());
    port.map_or_else(String::new, |port| format!("{} {sent}", SocketAddr::new(ip, port)))
}

/// Listens at `host:port`. If this is a loopback address, rank 0 listens only there, else on all
/// its addresses: on another host, the name may stand for another address.
fn listen_at(address: &str) -> Result<TcpListener, Error> {
    let found = resolve(address)?;
    let port = found.first().map_or(0, SocketAddr::port);
    let literal = address.rsplit_once(':').map_or("", |(host, _)| host);
    let listener = match literal.parse::<Ipv4Addr>() {
        Ok(ip) if ip.is_loopback() => TcpListener::bind((ip, port)),
        _ => addresses::listen(port),
    };
    listener.map_err(Error::system(format!(
        "cannot start the ranks: rank 0 cannot listen at {address}"
    )))
}

fn listen() -> Result<TcpListener, Error> {
    addresses::listen(0).map_err(Error::system("listening"))
}

fn port_of(listener: &TcpListener) -> Result<u16, Error> {
    listener.local_addr().map(|a| a.port()).map_err(Error::system("listening"))
}

fn random_token() -> Result<Token, Error> {
    let mut token = [0; 16];
    let read = std::fs::File::open("/dev/urandom")
        .and_then(|mut random| io::Read::read_exact(&mut random, &mut token));
    read.map_err(Error::system("reading /dev/urandom"))?;
    Ok(token)
}

fn ranks(which: &[usize]) -> String {
    let word = if which.len() == 1 { "rank" } else { "ranks" };
    format!("{word} {}", list(which))
}

/// Time between checks of the listener.
const LOOK: Duration = Duration::from_millis(10);
/// Time between attempts to connect.
const RETRY: Duration = Duration::from_millis(100);
/// Timeout for one attempt to connect.
const CONNECT: Duration = Countdown::MAX_SLEEP;
/// Timeout for a caller's hello.
const GREETING: Duration = Duration::from_secs(5);
/// Grace period beyond the timeout, for rank 0's report of missing ranks.
const SLACK: Duration = Duration::from_secs(5);
