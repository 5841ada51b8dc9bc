//! `demo --volunteers`: processes that come and go, some of which cheat.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::event::Notice;
use neuroshard_base::shell::quote;
use neuroshard_node::NodeStatus;
use neuroshard_protocol::Amount;
use neuroshard_train::StopSignal;
use rustix::process::Signal;
use serde::Serialize;

use super::member::{LocalMember, Process};
use super::view::report;
use crate::cli::Failure;
use crate::cli::terminal::ScreenLine;
use crate::job::federation::{Ballot, Changes, MemberChange, NodeDir, PUBLIC_CODE};

/// The volunteers, and what the members have seen of them in this invocation.
pub struct Volunteers {
    all: Vec<Volunteer>,
    /// The host's directory.
    host: NodeDir,
    opened_at: Option<Instant>,
    seated: BTreeSet<PeerId>,
}

struct Volunteer {
    name: String,
    dir: PathBuf,
    has_personal_code: bool,
    /// Its join address, once the places are open.
    address: String,
    is_cheating: bool,
    is_online: bool,
    process: Option<Process>,
}

/// What has become of the volunteers.
#[derive(Serialize)]
pub struct VolunteerSummary {
    /// The keys that have had a place.
    pub seated: usize,
    pub counted_updates: u64,
    pub passed_checks: u64,
    /// The cheaters that have failed a check.
    pub caught: usize,
    /// The honest volunteers that have failed one.
    pub falsely_accused: usize,
    /// The volunteers that the host has paid.
    pub paid: usize,
    pub earned: Amount,
    /// The part of `earned` that went to cheaters with the public code.
    pub earned_by_public_cheaters: Amount,
}

impl Volunteers {
    /// Every other one is a friend of the member in `host`, and gets a personal code.
    pub fn new(dir: &Path, host: &Path, count: u16) -> Self {
        let volunteer = |index| {
            let has_personal_code = index % 2 == 0;
            let kind = if has_personal_code { "friend" } else { "stranger" };
            let name = format!("{kind}-{}", index / 2 + 1);
            Volunteer {
                dir: dir.join(&name),
                name,
                has_personal_code,
                address: String::new(),
                is_cheating: [2, 5].contains(&(index % 8)),
                is_online: false,
                process: None,
            }
        };
        Self {
            all: (0..count).map(volunteer).collect(),
            host: NodeDir::new(host),
            opened_at: None,
            seated: BTreeSet::new(),
        }
    }

    /// Opens the places once training has begun, and then starts and stops the processes. Each
    /// honest one is online half of the time; a cheater stays.
    pub fn follow(&mut self, members: &[LocalMember], status: &NodeStatus) -> Result<(), Failure> {
        self.seated.extend(status.members.iter().filter(|it| it.is_volunteer).map(|it| it.id));
        if self.opened_at.is_none() && status.round > 0 {
            self.open_places(members)?;
            self.opened_at = Some(Instant::now());
        }
        let Some(opened_at) = self.opened_at else { return Ok(()) };
        let count = self.all.len() as f64;
        for (index, volunteer) in self.all.iter_mut().enumerate() {
            let phase = opened_at.elapsed().div_duration_f64(PERIOD) + index as f64 / count;
            let is_online = volunteer.is_cheating || phase.fract() < 0.5;
            let was_online = std::mem::replace(&mut volunteer.is_online, is_online);
            if let Some(ended) = volunteer.process.take_if(|it| was_online && !it.is_running()) {
                let last_words = ended.last_lines(1).join("\n");
                report(&Notice::warning(format!("{} has ended: {last_words}", volunteer.name)));
            }
            match (was_online, is_online, &mut volunteer.process) {
                (false, true, _) => volunteer.start()?,
                // Some say goodbye, and others just vanish.
                (true, false, Some(process)) => {
                    process.signal([Signal::INT, Signal::KILL][index % 2])
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Votes as the members' operators, and hands out the join addresses.
    fn open_places(&mut self, members: &[LocalMember]) -> Result<(), Failure> {
        let LocalMember { name, id, .. } = &members[0];
        let cheaters = self.all.iter().filter(|it| it.is_cheating).count();
        let places = ((self.all.len() - cheaters).div_ceil(2) + cheaters) as u16;
        let change = MemberChange { places: Some(places), ..MemberChange::default() };
        let changes = Changes::default().member(&id.to_string(), change);
        if self.host.ledger()?.members().total_places() != u64::from(places) {
            for member in members {
                let dir = NodeDir::new(&member.dir);
                let ballot = dir.draft_proposal(&changes, &StopSignal::new(), |_| {});
                match ballot.and_then(Ballot::cast) {
                    Ok(outcome) if outcome.is_accepted() => break,
                    Ok(_) => {}
                    Err(why) => {
                        report(&Notice::warning(format!("{} could not vote: {why}", member.name)))
                    }
                }
            }
        }
        for volunteer in &mut self.all {
            let code = if volunteer.has_personal_code { &volunteer.name } else { PUBLIC_CODE };
            volunteer.address = self.host.join_address(code)?;
        }
        let count = self.all.len();
        let text = format!(
            "{name} has {places} places for {count} volunteers, of which {cheaters} will cheat"
        );
        let join = format!("neuroshard join {}", quote(self.host.join_address(PUBLIC_CODE)?));
        report(&Notice::info(text).suggest("to join them", join));
        Ok(())
    }

    /// Lets all of them leave.
    pub fn stop(&mut self) {
        Process::stop_all(self.all.iter_mut().filter_map(|it| it.process.take()).collect());
    }

    /// The outcome according to the host's ledger and record.
    pub fn summarize(&self) -> Result<VolunteerSummary, Failure> {
        let ledger = self.host.ledger()?;
        let checks = self.host.status()?.checks.unwrap_or_default();
        let has_failed = |key| checks.record.iter().any(|it| it.id == key && it.failed_checks > 0);
        let failed = self.all.iter().filter(|it| it.key().is_some_and(has_failed));
        let balance = |it: &Volunteer| it.key().map_or(0, |key| ledger.accounts().balance(&key));
        let public_cheaters = self.all.iter().filter(|it| it.is_cheating && !it.has_personal_code);
        Ok(VolunteerSummary {
            seated: self.seated.len(),
            counted_updates: ledger.volunteer_totals().updates,
            passed_checks: checks.counts.passed,
            caught: failed.clone().filter(|it| it.is_cheating).count(),
            falsely_accused: failed.filter(|it| !it.is_cheating).count(),
            paid: self.all.iter().filter(|it| balance(it) > 0).count(),
            earned: Amount(self.all.iter().map(balance).sum()),
            earned_by_public_cheaters: Amount(public_cheaters.map(balance).sum()),
        })
    }
}

impl VolunteerSummary {
    /// Its row in the final report.
    pub fn line(&self) -> ScreenLine {
        let Self { seated, counted_updates, caught, paid, .. } = self;
        let text = format!(
            "{seated} seated, {counted_updates} updates counted, {caught} caught cheating, {paid} \
             paid"
        );
        ScreenLine::field("volunteers", text)
    }
}

impl Volunteer {
    /// `None` until it has run.
    fn key(&self) -> Option<PeerId> {
        Some(NodeDir::new(&self.dir).signing_key().ok()?.public_key())
    }

    fn start(&mut self) -> Result<(), Failure> {
        self.process = None;
        let dir = self.dir.display().to_string();
        let mut arguments = vec!["join", &self.address, "--dir", &dir, "--threads=1"];
        if self.is_cheating {
            arguments.push("--cheat=false_step");
        }
        let arguments = arguments.into_iter().map(String::from).collect();
        self.process = Some(Process::start(self.dir.with_extension("log"), arguments)?);
        Ok(())
    }
}

/// One visit of a volunteer, and its absence.
const PERIOD: Duration = Duration::from_secs(150);
