//! From a join address to a seat and its ledger.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::one_line;
use neuroshard_diloco::genesis::{Genesis, UpdateFormat};
use neuroshard_node::node::{
    self, HostLink, JoinError, LineProgress, Readiness, WaitingPage, Welcome,
};

use super::{Activity, Costs, Volunteer, VolunteerEvent};
use crate::job::Error;
use crate::job::federation::error::FederationError;
use crate::job::federation::member::sleep;
use crate::job::federation::node::received_genesis;

pub(super) struct Applicant<'a> {
    volunteer: &'a Volunteer<'a>,
    host: HostLink,
    page: Option<WaitingPage>,
    /// Whether the stored ledger has a seat for this key, which may then owe a move in a dispute.
    had_seat: bool,
    /// The run, once this machine has been checked for it.
    run: Option<(Genesis, Welcome)>,
}

enum Step {
    Seated,
    Finished,
    Wait(String, Duration),
}

impl<'a> Applicant<'a> {
    /// Starts the local page, on another port if the volunteer's is taken.
    pub fn new(volunteer: &'a mut Volunteer<'_>, is_first: bool) -> Result<Self, Error> {
        let any_port = SocketAddr::new(volunteer.page.ip(), 0);
        let page =
            WaitingPage::start(volunteer.page).or_else(|_| WaitingPage::start(any_port)).ok();
        if let Some(page) =
            page.as_ref().filter(|page| is_first || page.address() != volunteer.page)
        {
            volunteer.page = page.address();
            (volunteer.observer)(VolunteerEvent::Page(page.address()));
        }
        let dir = &volunteer.config.dir;
        let key = dir.signing_key()?.public_key();
        let had_seat = is_first && dir.has_genesis() && dir.ledger()?.members().contains_key(&key);
        let options = volunteer.network().resolve(dir.path())?;
        let address = volunteer.config.address.clone();
        let key = Arc::new(dir.signing_key()?);
        let host = HostLink::new(dir.path(), key, address, options, volunteer.stop);
        Ok(Self { volunteer, host, page, had_seat, run: None })
    }

    /// Returns whether the node can start: `false` after a stop request or the end of the run.
    pub fn wait_for_place(mut self) -> Result<bool, Error> {
        let volunteer = self.volunteer;
        // Commands take whoever holds this lock for a running node, and wait for its answer.
        drop(node::access::claim(volunteer.config.dir.path())?);
        self.show("contacting the host".into());
        let mut deadline =
            (!volunteer.config.dir.has_genesis()).then(|| Instant::now() + FIRST_CONTACT);
        while !volunteer.stop.is_requested() {
            volunteer.check_disk()?;
            let step = match self.step() {
                Err(Error::Federation(FederationError::Join(error))) => match *error {
                    JoinError::Stopped => break,
                    // The other validators can serve a seated volunteer.
                    _ if self.had_seat => Step::Seated,
                    JoinError::NoLedger => Step::Wait("fetching the ledger".into(), RETRY_INTERVAL),
                    JoinError::Unreachable { .. }
                        if deadline.is_none_or(|it| Instant::now() < it) =>
                    {
                        Step::Wait(format!("retrying: {}", one_line(&*error)), RETRY_INTERVAL)
                    }
                    error => return Err(error.into()),
                },
                step => step?,
            };
            if self.run.is_some() {
                deadline = None;
            }
            match step {
                Step::Seated => return Ok(!volunteer.stop.is_requested()),
                Step::Finished => {
                    volunteer.notify("the run has finished");
                    break;
                }
                Step::Wait(why, time) => {
                    self.show(why);
                    sleep(time, volunteer.stop);
                }
            }
        }
        Ok(false)
    }

    /// Waits for the host's next reply.
    fn step(&mut self) -> Result<Step, Error> {
        let config = self.volunteer.config;
        if self.run.is_none() {
            let federation = self.host.ask()?.federation;
            let welcome = self.host.welcome(federation)?;
            self.run = self.check(federation, welcome)?;
        }
        let Some((genesis, welcome)) = &self.run else {
            return Ok(Step::Wait("this machine will be checked again".into(), RECHECK_INTERVAL));
        };
        let reply = loop {
            if let Some(reply) = self.host.wait_in_line(genesis.hash(), RETRY_INTERVAL)? {
                break reply;
            }
        };
        Ok(match reply.progress {
            LineProgress::Finished => Step::Finished,
            LineProgress::Seated => {
                let _lock = node::access::claim(config.dir.path())?;
                let format = UpdateFormat::new(genesis)?;
                let rules = genesis.rules(format.initial_state(), &format.max_update_bytes());
                self.host.fetch_ledger(genesis, &rules, welcome)?;
                config.dir.set_genesis(genesis)?;
                Step::Seated
            }
            _ => Step::Wait(reply.to_string(), Duration::ZERO),
        })
    }

    /// Describes the run, and returns it if this machine can take part.
    fn check(
        &self,
        federation: Hash,
        welcome: Welcome,
    ) -> Result<Option<(Genesis, Welcome)>, Error> {
        let Volunteer { config, observer, .. } = self.volunteer;
        let genesis = received_genesis(&welcome, federation, None)?;
        let costs = Costs::new(&genesis, &welcome)?;
        observer(VolunteerEvent::Described(&costs));
        if self.had_seat && welcome.grant.is_none() {
            return Ok(Some((genesis, welcome)));
        }
        self.show("checking this machine".into());
        let checks = costs.check(&config.limits, self.volunteer.disk_bytes)?;
        observer(VolunteerEvent::Checked(&checks));
        let failed = checks.iter().filter(|(_, check)| matches!(check, Readiness::Bad(..)));
        let failed = Vec::from_iter(failed.map(|(name, _)| *name));
        // Once it has worked, its operator may be away, and the cause may pass.
        if !config.dir.has_genesis() && !failed.is_empty() {
            return Err(FederationError::CannotVolunteer(failed).into());
        }
        Ok(failed.is_empty().then_some((genesis, welcome)))
    }

    fn show(&self, mut text: String) {
        let offer = self.run.as_ref().and_then(|(_, welcome)| welcome.offer);
        if let Some(offer) = offer.filter(|offer| offer.balance.0 > 0) {
            text += &format!("; {} NEURO spendable", offer.balance);
        }
        if let Some(page) = &self.page {
            page.show(text.clone());
        }
        (self.volunteer.observer)(VolunteerEvent::Doing(&Activity::Waiting(text)));
    }
}

/// How long a new volunteer tries to reach the host.
const FIRST_CONTACT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
