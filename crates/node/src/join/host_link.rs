//! A volunteer's link to its host, for the time in which it has no seat.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_protocol::{Amount, Ledger, PlaceApplication, Rules};
use neuroshard_train::StopSignal;
use tokio::time::timeout;

use super::address::{JoinAddress, code_id};
use super::admission::Welcome;
use super::host_messages::{
    CodeRefusal, HostPurpose, HostReply, HostRequest, LineProgress, MAX_ABSENCE,
};
use super::spending::Payee;
use super::{Invitee, JoinError, TrustCheck, final_model};
use crate::NetworkOptions;
use crate::p2p::{RequestError, Watch, WatchError};
use crate::request::encode;

/// Asks a host about its run, waits in its line, and fetches what it serves to keys without a seat.
///
/// It opens a port whenever it needs one, so drop it before the volunteer's node starts. All calls
/// block, and fail with [`JoinError::Stopped`] soon after a stop request. Any of them can fail with
/// [`JoinError::Unreachable`], [`JoinError::OtherHost`], [`JoinError::OtherRelease`] or
/// [`JoinError::Code`].
#[derive(Debug)]
pub struct HostLink {
    dir: PathBuf,
    key: Arc<SigningKey>,
    address: JoinAddress,
    options: NetworkOptions,
    stop: StopSignal,
    /// The open application, and the last reply to it.
    application: Option<(Watch, HostReply)>,
    port: Option<Invitee>,
    /// Whether the port takes the host's relay.
    is_relayed: bool,
    /// When to apply again.
    due: Option<Instant>,
    /// Since when the attempts to apply have failed.
    failing_since: Option<Instant>,
    /// Since when it has been in the line.
    waiting_since: Option<Instant>,
}

impl HostLink {
    /// A link for the volunteer with the directory `dir`. Nothing is sent yet.
    pub fn new(
        dir: &Path,
        key: Arc<SigningKey>,
        address: JoinAddress,
        options: NetworkOptions,
        stop: &StopSignal,
    ) -> Self {
        Self {
            dir: dir.to_owned(),
            key,
            address,
            options,
            stop: stop.clone(),
            application: None,
            port: None,
            is_relayed: false,
            due: None,
            failing_since: None,
            waiting_since: None,
        }
    }

    /// Asks the host once, without entering its line. This costs a handshake of about 8 kB.
    pub fn ask(&mut self) -> Result<HostReply, JoinError> {
        Ok(self.request(HostPurpose::Ask)?.1)
    }

    /// The description of the run `federation`. The caller must check the genesis file's hash.
    pub fn welcome(&mut self, federation: Hash) -> Result<Welcome, JoinError> {
        self.port_for(federation)?.ask_for_welcome()
    }

    /// Applies for a place in the run `federation`, or goes on waiting for one. Returns the host's
    /// next reply, or `None` if there is no news within `patience`.
    ///
    /// Call it in a loop. It keeps a connection over which the host sends every change, and decides
    /// by itself when to reconnect, also after an error.
    ///
    /// # Errors
    /// Among others, [`JoinError::OtherRun`].
    pub fn wait_in_line(
        &mut self,
        federation: Hash,
        patience: Duration,
    ) -> Result<Option<HostReply>, JoinError> {
        let deadline = Instant::now() + patience;
        loop {
            if self.stop.is_requested() {
                return Err(JoinError::Stopped);
            }
            self.spare_relay();
            let slice = deadline.saturating_duration_since(Instant::now()).min(STOP_INTERVAL);
            let news = if self.application.is_some() {
                self.receive(slice)
            } else if self.due.is_none_or(|due| due <= Instant::now()) {
                self.apply(federation).map(Some)
            } else {
                std::thread::sleep(slice);
                Ok(None)
            };
            match news {
                Ok(None) if Instant::now() < deadline => {}
                Ok(None) => return Ok(None),
                Ok(Some(reply)) if reply.federation != federation => {
                    self.hang_up(MIN_RETRY);
                    return Err(JoinError::OtherRun(reply.federation));
                }
                Ok(Some(reply)) => {
                    self.take_reply(&reply);
                    return Ok(Some(reply));
                }
                Err(error) => {
                    let since = *self.failing_since.get_or_insert_with(Instant::now);
                    self.hang_up(backoff(since));
                    return Err(error);
                }
            }
        }
    }

    /// Gives up the position in the line, if the host can be told at once. This works after a stop
    /// request too. A host drops an applicant that has merely gone only after a while.
    pub fn leave_line(&mut self) {
        if self.waiting_since.take().is_some() && self.failing_since.is_none() {
            let stop = std::mem::replace(&mut self.stop, StopSignal::new());
            // The position expires anyway.
            _ = self.request(HostPurpose::Leave);
            self.stop = stop;
        }
        self.hang_up(Duration::ZERO);
    }

    /// Fetches and stores the ledger in which this key [has a seat](LineProgress::Seated). Then the
    /// node can start.
    ///
    /// # Errors
    /// Among others, [`JoinError::NoLedger`], after which it is worth trying again.
    pub fn fetch_ledger(
        &mut self,
        genesis: &Genesis,
        rules: &Rules,
        welcome: &Welcome,
    ) -> Result<Ledger, JoinError> {
        let trust = TrustCheck { expected: None, show: &|_, _| () };
        self.port_for(rules.federation)?.fetch_ledger(genesis, rules, welcome, trust)
    }

    /// Fetches the ledger of a [finished](LineProgress::Finished) run, and stores it. Puts the
    /// final snapshot into the directory's history, with the dataset and the files that the model
    /// needs. `progress` gets the bytes that are here, and their total.
    ///
    /// # Errors
    /// Among others, [`JoinError::Busy`]. A later call continues the download.
    pub fn fetch_model(
        &mut self,
        genesis: &Genesis,
        rules: &Rules,
        progress: &dyn Fn(u64, u64),
    ) -> Result<Ledger, JoinError> {
        self.hang_up(Duration::ZERO);
        let welcome = self.welcome(rules.federation)?;
        let (_turn, reply) = self.request(HostPurpose::Download)?;
        let port = self.port.as_ref().filter(|_| reply.is_served).ok_or(JoinError::Busy)?;
        let fetched = final_model::fetch(port, genesis, rules, &welcome, progress);
        port.network.set_members(&[]);
        fetched
    }

    /// Asks how to pay `key` in the run `federation`.
    pub fn find_payee(&mut self, federation: Hash, key: PeerId) -> Result<Payee, JoinError> {
        self.port_for(federation)?.find_payee(key)
    }

    /// Has the host submit a transfer from this key's account, and returns the height of its block.
    ///
    /// # Errors
    /// Among others, [`JoinError::Unconfirmed`].
    pub fn transfer(
        &mut self,
        federation: Hash,
        to: Payee,
        amount: Amount,
    ) -> Result<u64, JoinError> {
        self.port_for(federation)?.transfer(federation, to, amount)
    }

    fn apply(&mut self, federation: Hash) -> Result<HostReply, JoinError> {
        let application = PlaceApplication::new(&self.key, federation, self.address.host);
        let (watch, reply) = self.request(HostPurpose::Apply(application))?;
        self.application = Some((watch, reply));
        Ok(reply)
    }

    /// Waits for the next reply to the open application.
    fn receive(&mut self, patience: Duration) -> Result<Option<HostReply>, JoinError> {
        let (Some(port), Some((watch, last))) = (&self.port, &mut self.application) else {
            return Ok(None);
        };
        match port.runtime.block_on(async { timeout(patience, watch.next()).await }) {
            Err(_) => Ok(None),
            Ok(Ok(Some(bytes))) => {
                *last = decode(&bytes)?;
                Ok(Some(*last))
            }
            Ok(Ok(None)) => {
                let absence = absence(last);
                self.hang_up(absence.max(MIN_RETRY));
                Ok(None)
            }
            Ok(Err(error)) => Err(self.explain(error)),
        }
    }

    fn take_reply(&mut self, reply: &HostReply) {
        self.failing_since = None;
        self.waiting_since = match reply.progress {
            LineProgress::Seated => None,
            _ => self.waiting_since.or_else(|| Some(Instant::now())),
        };
    }

    /// Hangs up during a long wait through a relay. An idle connection costs three times as much
    /// over TCP, and a relay has few links for strangers.
    fn spare_relay(&mut self) {
        let (Some((_, last)), Some(since)) = (&self.application, self.waiting_since) else {
            return;
        };
        // A wait that has just begun may end soon, whatever the host expects.
        let absence = absence(last).min(backoff(since));
        if self.is_relayed && absence >= MIN_RELAY_ABSENCE {
            self.hang_up(absence);
        }
    }

    /// Closes the port, and applies again after `pause`.
    fn hang_up(&mut self, pause: Duration) {
        self.application = None;
        self.port = None;
        self.due = Some(Instant::now() + pause);
    }

    /// Opens a watch, and awaits its first reply. A relay is tried only if UDP fails, because a
    /// link to it costs traffic while the port is open.
    fn request(&mut self, purpose: HostPurpose) -> Result<(Watch, HostReply), JoinError> {
        let request = encode(&HostRequest { code: code_id(&self.address.code), purpose });
        let relays = self.address.addresses.iter().filter(|it| it.is_relay()).count();
        if self.port.is_none() {
            self.is_relayed = relays == self.address.addresses.len();
        }
        let outcome = match self.request_once(&request) {
            Err(JoinError::Unreachable { .. }) if relays > 0 && !self.is_relayed => {
                self.application = None;
                self.port = None;
                self.is_relayed = true;
                self.request_once(&request)
            }
            outcome => outcome,
        };
        if outcome.is_err() {
            self.application = None;
            self.port = None;
        }
        outcome
    }

    fn request_once(&mut self, request: &[u8]) -> Result<(Watch, HostReply), JoinError> {
        // A watch needs no federation.
        let federation = self.port.as_ref().map_or(Hash([0; 32]), |it| it.invitation.federation);
        let port = self.open_port(federation)?;
        let exchange = async {
            let mut watch = Watch::open(&port.network, &port.inviter, request).await?;
            match timeout(REPLY_TIMEOUT, watch.next()).await {
                Ok(Ok(Some(reply))) => Ok((watch, reply)),
                Ok(Err(error)) => Err(error),
                Ok(Ok(None)) | Err(_) => Err(WatchError::Unreachable("no reply".into())),
            }
        };
        let (watch, reply) = port.unless_stopped(exchange)?.map_err(|it| self.explain(it))?;
        Ok((watch, decode(&reply)?))
    }

    /// A port on which the host is known to answer, for requests within a federation.
    fn port_for(&mut self, federation: Hash) -> Result<&Invitee, JoinError> {
        if self.port.is_none() {
            let present = self.ask()?.federation;
            if present != federation {
                return Err(JoinError::OtherRun(present));
            }
        }
        self.open_port(federation)
    }

    fn open_port(&mut self, federation: Hash) -> Result<&Invitee, JoinError> {
        let port = match self.port.take().filter(|it| it.invitation.federation == federation) {
            Some(port) => port,
            None => {
                self.application = None;
                let mut address = self.address.clone();
                address.addresses.retain(|it| self.is_relayed || !it.is_relay());
                let invitation = address.to_invitation(federation);
                let key = self.key.clone();
                let mut port =
                    Invitee::start(&self.dir, key, invitation, address.host, &self.options)?;
                port.is_volunteer = true;
                port
            }
        };
        let port = self.port.insert(port);
        port.stop = self.stop.clone();
        Ok(port)
    }

    fn explain(&self, error: WatchError) -> JoinError {
        match error {
            WatchError::OtherKey => JoinError::OtherHost,
            WatchError::OtherVersion(why) => JoinError::OtherRelease(why),
            WatchError::Unreachable(why) => JoinError::Unreachable {
                addresses: self.address.addresses.clone(),
                source: RequestError::Unreachable(why),
            },
        }
    }
}

fn decode(bytes: &[u8]) -> Result<HostReply, JoinError> {
    let reply: Result<HostReply, CodeRefusal> =
        borsh::from_slice(bytes).map_err(|_| JoinError::Other("a malformed reply"))?;
    Ok(reply?)
}

/// How long the host lets this key stay away.
fn absence(reply: &HostReply) -> Duration {
    Duration::from_secs(reply.return_after_s.into()).min(MAX_ABSENCE)
}

/// The pause before the next attempt at something that has not happened `since` then. This makes
/// about 170 attempts in the first day.
fn backoff(since: Instant) -> Duration {
    (since.elapsed() / 4).clamp(MIN_RETRY, MAX_ABSENCE)
}

const MIN_RETRY: Duration = Duration::from_secs(1);
/// An absence below this saves no traffic.
const MIN_RELAY_ABSENCE: Duration = Duration::from_secs(2 * 60);
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// How soon a stop request is noticed.
const STOP_INTERVAL: Duration = Duration::from_millis(100);
