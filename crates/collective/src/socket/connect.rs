//! Builds a full mesh of TCP connections from a rendezvous.
//!
//! Rank 0 listens. The others connect to it and send the addresses at which they listen. When all
//! ranks have connected, rank 0 sends the table of addresses to all. Then every rank connects to
//! the lower ranks and accepts the higher ones. If ranks are missing at the timeout, all others get
//! their numbers. Every connection begins with the proofs of handshake.rs.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use neuroshard_base::timeout::Countdown;

use super::dial::Answer;
use super::handshake::{Failure, Hello, Reply, Secret};
use super::reception::{Caller, Reception};
use super::rendezvous::{Endpoint, Rendezvous, resolve};
use super::{addresses, handshake};
use crate::Error;
use crate::error::list;

/// The connections of a rank: one per other rank, in rank order, and `None` for itself.
pub type Connections = Vec<Option<TcpStream>>;

/// Connects to all other ranks. Setting `is_cancelled` has the effect of the timeout.
pub fn connect_ranks(
    rendezvous: &Rendezvous,
    timeout: Duration,
    is_cancelled: &AtomicBool,
) -> Result<Connections, Error> {
    let countdown = Countdown::new(timeout);
    let joining = JoiningRank { rendezvous, timeout, countdown, is_cancelled };
    match rendezvous.rank {
        0 => joining.connect_as_rank_zero(),
        _ => joining.connect_as_other_rank(),
    }
}

struct JoiningRank<'a> {
    rendezvous: &'a Rendezvous,
    /// How long all ranks may take to connect.
    timeout: Duration,
    countdown: Countdown,
    is_cancelled: &'a AtomicBool,
}

/// The connection to rank 0, once it has sent the table of addresses.
struct Admission {
    stream: TcpStream,
    table: String,
    secret: Secret,
}

impl JoiningRank<'_> {
    /// Waits for all ranks, then sends the table of addresses to all.
    fn connect_as_rank_zero(&self) -> Result<Connections, Error> {
        let listener = match &self.rendezvous.endpoint {
            Endpoint::Address(address) => listen_at(address)?,
            Endpoint::File(_) => listen()?,
        };
        let addresses = addresses::local_addresses(port_of(&listener)?);
        let published = self.rendezvous.publish(addresses)?;
        let callers = self.gather(&listener, &published.secret, &published.files)?;
        drop(published);
        let line = |caller: &Option<Caller>| {
            caller.as_ref().map_or_else(String::new, |it| reachable(it.ip, &it.hello.addresses))
        };
        let table = callers.iter().map(line).collect::<Vec<_>>().join("\n");
        welcome(callers, table)
    }

    fn connect_as_other_rank(&self) -> Result<Connections, Error> {
        let listener = listen()?;
        let own = addresses::local_addresses(port_of(&listener)?);
        let own = own.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let Admission { stream, table, secret } = self.call_rank_zero(&own)?;
        let mut connections = vec![Some(stream)];
        let lines: Vec<_> = table.lines().collect();
        for rank in 1..self.rendezvous.rank {
            let addresses = lines.get(rank).copied().unwrap_or_default();
            connections.push(Some(self.call(rank, addresses, &secret)?));
        }
        let higher = welcome(self.gather(&listener, &secret, &[])?, String::new())?;
        connections.extend(higher.into_iter().skip(self.rendezvous.rank));
        Ok(connections)
    }

    fn left(&self) -> Duration {
        if self.is_cancelled.load(Ordering::Relaxed) {
            self.countdown.expire();
        }
        self.countdown.left()
    }

    /// Waits for all higher ranks. A rejected rank gets the reason, and the wait continues.
    fn gather(
        &self,
        listener: &TcpListener,
        secret: &Secret,
        files: &[PathBuf],
    ) -> Result<Vec<Option<Caller>>, Error> {
        let Rendezvous { rank, ranks, .. } = *self.rendezvous;
        let reception = Reception::open(listener, rank, secret, files);
        let mut reception = reception.map_err(Error::system("listening"))?;
        let mut callers: Vec<_> = (0..ranks).map(|_| None).collect();
        loop {
            for mut caller in reception.poll() {
                if let Some(why) = self.refuse(&caller.hello, &callers) {
                    reception.reject(caller.ip, &why);
                    let _ = handshake::send(&mut caller.stream, &Reply::Refused(why));
                } else {
                    let rank = caller.hello.rank;
                    callers[rank] = Some(caller);
                }
            }
            if callers[rank + 1..].iter().all(Option::is_some) {
                return Ok(callers);
            }
            if self.left().is_zero() {
                return Err(self.too_late(callers, files, reception.last_rejection));
            }
            thread::sleep(LOOK);
        }
    }

    /// Why a caller is rejected. `None` if it belongs to this job and its rank is still missing.
    fn refuse(&self, hello: &Hello, callers: &[Option<Caller>]) -> Option<String> {
        let Rendezvous { job, rank, ranks, .. } = self.rendezvous;
        if hello.job != *job {
            return Some("it belongs to another job (its name differs)".into());
        }
        if hello.ranks != *ranks {
            return Some(format!("this job has {ranks} ranks, the caller's {}", hello.ranks));
        }
        match callers.get(hello.rank) {
            Some(None) if hello.rank > *rank => None,
            Some(Some(_)) => Some(format!("there is already a rank {}", hello.rank)),
            _ => Some(format!("rank {} must not connect to this rank", hello.rank)),
        }
    }

    /// Reports the missing ranks to those that have connected.
    fn too_late(
        &self,
        callers: Vec<Option<Caller>>,
        files: &[PathBuf],
        last_rejection: Option<String>,
    ) -> Error {
        let higher = self.rendezvous.rank + 1..self.rendezvous.ranks;
        let missing: Vec<_> = higher.filter(|rank| callers[*rank].is_none()).collect();
        let waited = self.timeout.as_secs_f64();
        let mut what = format!("{} did not connect within {waited:.1} s", ranks(&missing));
        if let Some(rejection) = last_rejection {
            what += &format!("; {rejection}");
        }
        if let Some(dir) = files.first().and_then(|path| path.parent()) {
            what += &format!("; all hosts must share {}", dir.display());
        }
        for mut caller in callers.into_iter().flatten() {
            let _ = handshake::send(&mut caller.stream, &Reply::Refused(what.clone()));
        }
        Error::Start { what }
    }

    /// Connects to rank 0, retrying until it responds with the table.
    fn call_rank_zero(&self, own: &str) -> Result<Admission, Error> {
        let mut tried = format!("this host does not see it; {IS_IT_SHARED}");
        let mut secret = None;
        let mut has_warned = false;
        loop {
            let (found, whom) = self.locate_rank_zero(&mut secret)?;
            for address in found {
                match self.try_rank_zero(address, own, &mut secret)? {
                    Ok(admission) => return Ok(admission),
                    Err(failure @ Failure::NoSecret(_)) => {
                        tried = format!("{address}: {failure}");
                        if !has_warned && self.timeout - self.left() > WARNING_DELAY {
                            has_warned = true;
                            tracing::warn!("waiting for rank 0 at {tried}");
                        }
                        break;
                    }
                    Err(failure) => tried = format!("{address}: {failure}"),
                }
            }
            if self.left().is_zero() {
                let waited = self.timeout.as_secs_f64();
                let what = format!(
                    "rank 0 is missing: {whom} did not answer within {waited:.1} s ({tried})"
                );
                return Err(Error::Start { what });
            }
            thread::sleep(RETRY.min(self.left()));
        }
    }

    /// The addresses of rank 0, and their source in words. A file also gives the `secret`.
    fn locate_rank_zero(
        &self,
        secret: &mut Option<Secret>,
    ) -> Result<(Vec<SocketAddr>, String), Error> {
        let path = match &self.rendezvous.endpoint {
            Endpoint::Address(address) => return Ok((resolve(address)?, address.clone())),
            Endpoint::File(place) => self.rendezvous.file(place),
        };
        let Some((found, contents)) = self.rendezvous.look(&path)? else {
            return Ok((Vec::new(), format!("a file {}", path.display())));
        };
        *secret = Some(found);
        Ok((contents.addresses, format!("{}, as {} says,", contents.host, path.display())))
    }

    /// One call to rank 0. After a [`Failure`], another call may succeed. The `secret` is kept for
    /// that, because reading it may take longer than a crowded listener waits.
    fn try_rank_zero(
        &self,
        address: SocketAddr,
        own: &str,
        secret: &mut Option<Secret>,
    ) -> Result<Result<Admission, Failure>, Error> {
        // A given address may well be a tunnel.
        let is_given = matches!(self.rendezvous.endpoint, Endpoint::Address(_));
        let dialed = if is_given { Answer::dial(address) } else { dial_directly(address, 0) };
        let answer = match dialed {
            Ok(answer) => answer,
            Err(failure) => return Ok(Err(failure)),
        };
        if is_given && !secret.as_ref().is_some_and(|secret| answer.knows(secret)) {
            match self.read_secret(address, &answer)? {
                Ok(found) => *secret = Some(found),
                Err(failure) => return Ok(Err(failure)),
            }
        }
        let Some(secret) = secret.clone() else { return Ok(Err(Failure::Stranger)) };
        match self.greet(answer, &secret, own) {
            Ok((stream, Reply::Welcome(table))) => Ok(Ok(Admission { stream, table, secret })),
            Ok((_, Reply::Refused(why))) => {
                Err(Error::Start { what: format!("rank 0 at {address} says: {why}") })
            }
            Err(failure) => Ok(Err(failure)),
        }
    }

    /// Reads the secret from the files that `answer` names. A file of another account is an error:
    /// that account holds the address, so this job's rank 0 cannot listen there.
    fn read_secret(
        &self,
        address: SocketAddr,
        answer: &Answer,
    ) -> Result<Result<Secret, Failure>, Error> {
        let mut failure = Failure::Stranger;
        let mut are_foreign = !answer.files().is_empty();
        for named in answer.files().iter().take(MAX_COPIES).rev() {
            let why = match self.rendezvous.read_named(named) {
                Ok(Some(secret)) => return Ok(Ok(secret)),
                Ok(None) => {
                    are_foreign = false;
                    format!("this host does not see it; {IS_IT_SHARED}")
                }
                Err(error) => {
                    are_foreign &= error.kind() == ErrorKind::PermissionDenied;
                    error.to_string()
                }
            };
            let path = String::from_utf8_lossy(named);
            failure = Failure::NoSecret(format!("its secret is in {path:?}, but {why}"));
        }
        if are_foreign {
            let what = format!(
                "the job at {address} is another account's ({failure}); start all ranks under one \
                 account, or choose another port in NEUROSHARD_RENDEZVOUS"
            );
            return Err(Error::Start { what });
        }
        Ok(Err(failure))
    }

    /// Connects to a rank between rank 0 and this one. Addresses are separated by spaces.
    fn call(&self, rank: usize, addresses: &str, secret: &Secret) -> Result<TcpStream, Error> {
        let mut tried = String::from("it sent no address");
        loop {
            for address in addresses.split(' ').filter_map(|a| a.parse::<SocketAddr>().ok()) {
                match dial_directly(address, rank).and_then(|it| self.greet(it, secret, "")) {
                    Ok((stream, Reply::Welcome(_))) => return Ok(stream),
                    Ok((_, Reply::Refused(why))) => tried = format!("{address}: {why}"),
                    Err(failure) => tried = format!("{address}: {failure}"),
                }
            }
            if self.left().is_zero() {
                let waited = self.timeout.as_secs_f64();
                let what = format!("rank {rank} did not answer within {waited:.1} s ({tried})");
                return Err(Error::Start { what });
            }
            thread::sleep(RETRY.min(self.left()));
        }
    }

    /// Sends a hello and waits for the reply, which arrives when the other rank is ready.
    fn greet(
        &self,
        answer: Answer,
        secret: &Secret,
        own: &str,
    ) -> Result<(TcpStream, Reply), Failure> {
        let Rendezvous { rank, ranks, .. } = *self.rendezvous;
        let hello = Hello { job: self.rendezvous.job.clone(), rank, ranks, addresses: own.into() };
        // Rank 0's timeout started a little earlier or later than ours. It knows which ranks are
        // missing.
        answer.greet(secret, hello, self.left() + self.timeout.min(SLACK))?.ok_or_else(|| {
            self.countdown.expire();
            Failure::Connection(ErrorKind::TimedOut.into())
        })
    }
}

fn dial_directly(address: SocketAddr, rank: usize) -> Result<Answer, Failure> {
    let answer = Answer::dial(address)?;
    answer.check_direct(rank)?;
    Ok(answer)
}

fn welcome(callers: Vec<Option<Caller>>, table: String) -> Result<Connections, Error> {
    let reply = Reply::Welcome(table);
    let welcome = |Caller { hello, mut stream, .. }| {
        let sent = handshake::send(&mut stream, &reply);
        sent.map(|()| stream).map_err(|_| Error::Lost { rank: hello.rank })
    };
    callers.into_iter().map(|caller| caller.map(welcome).transpose()).collect()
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

fn ranks(which: &[usize]) -> String {
    let word = if which.len() == 1 { "rank" } else { "ranks" };
    format!("{word} {}", list(which))
}

const IS_IT_SHARED: &str = "is its directory shared by all hosts?";
/// Rank 0 stores its secret in at most this many places.
const MAX_COPIES: usize = 2;
/// Time between checks of the listener.
const LOOK: Duration = Duration::from_millis(2);
/// Time between attempts to connect.
const RETRY: Duration = Duration::from_millis(100);
/// A network file system usually shows a new file within this time.
const WARNING_DELAY: Duration = Duration::from_secs(10);
/// Grace period beyond the timeout, for rank 0's report of missing ranks.
const SLACK: Duration = Duration::from_secs(5);
