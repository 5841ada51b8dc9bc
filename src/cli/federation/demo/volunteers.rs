//! `demo --volunteers`: processes that come and go, some of which cheat.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::shell::quote;
use neuroshard_node::node::NodeStatus;
use neuroshard_protocol::Amount;
use neuroshard_train::train::StopSignal;
use rustix::process::Signal;
use serde::Serialize;

use super::member::{LocalMember, Process};
use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::job::federation::{Changes, MemberChange, NodeDir};

/// The volunteers, and what the members have seen of them in this invocation.
pub struct Volunteers {
    all: Vec<Volunteer>,
    /// The join address, and when the places opened.
    opened: Option<(String, Instant)>,
    seated: BTreeSet<PeerId>,
    /// By round.
    counted: BTreeSet<(u64, PeerId)>,
}

struct Volunteer {
    dir: PathBuf,
    is_cheating: bool,
    is_online: bool,
    process: Option<Process>,
}

/// Numbers of volunteers and of their updates.
#[derive(Serialize)]
pub struct VolunteerSummary {
    pub seated: usize,
    pub counted_updates: usize,
    pub slashed: usize,
    /// Those among the slashed that did not cheat.
    pub honest_slashed: usize,
    /// Those that own NEURO, in an account or a deposit.
    pub paid: usize,
    pub earned: Amount,
}

impl Volunteers {
    pub fn new(dir: &Path, count: u16) -> Self {
        let volunteer = |index| Volunteer {
            dir: dir.join(format!("volunteer-{}", index + 1)),
            is_cheating: index % 8 == 2,
            is_online: false,
            process: None,
        };
        Self {
            all: (0..count).map(volunteer).collect(),
            opened: None,
            seated: BTreeSet::new(),
            counted: BTreeSet::new(),
        }
    }

    /// Opens the places once training has begun, and then starts and stops the processes. Each
    /// honest one is online half of the time; a cheater stays until it is caught.
    pub fn follow(
        &mut self,
        members: &[LocalMember],
        status: &NodeStatus,
        out: &mut Stdout,
    ) -> Result<(), Failure> {
        self.seated.extend(status.members.iter().filter(|it| it.is_volunteer).map(|it| it.id));
        for done in &status.rounds {
            let authors = done.counted.iter().filter(|id| self.seated.contains(id));
            self.counted.extend(authors.map(|id| (done.round, *id)));
        }
        if self.opened.is_none() && status.round > 0 {
            self.opened = Some((self.open_places(members, out)?, Instant::now()));
        }
        let Some((address, opened)) = &self.opened else { return Ok(()) };
        let count = self.all.len() as f64;
        for (index, volunteer) in self.all.iter_mut().enumerate() {
            let phase = opened.elapsed().div_duration_f64(PERIOD) + index as f64 / count;
            let is_online = volunteer.is_cheating || phase.fract() < 0.5;
            let was_online = std::mem::replace(&mut volunteer.is_online, is_online);
            if let Some(ended) = volunteer.process.take_if(|it| was_online && !it.is_running()) {
                let words = ended.last_words();
                let last = words.lines().last().unwrap_or_default().trim();
                out.line(format_args!("volunteers  number {} has ended: {last}", index + 1))?;
            }
            match (was_online, is_online, &mut volunteer.process) {
                (false, true, _) => volunteer.start(address)?,
                // Some say goodbye, and others just vanish.
                (true, false, Some(process)) => {
                    process.signal([Signal::INT, Signal::KILL][index % 2])
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Votes as the members' operators. Returns the join address.
    fn open_places(&self, members: &[LocalMember], out: &mut Stdout) -> Result<String, Failure> {
        let LocalMember { name, id, dir, .. } = &members[0];
        let host = NodeDir::new(dir);
        let cheaters = self.all.iter().filter(|it| it.is_cheating).count();
        let places = (self.all.len().div_ceil(2) + cheaters) as u16;
        let change = MemberChange { places: Some(places), ..MemberChange::default() };
        let changes = Changes::default().member(&id.to_string(), change);
        if host.ledger()?.members().total_places() != u64::from(places) {
            super::vote(members.iter(), &changes, &StopSignal::new(), out)?;
        }
        let address = host.join_address("public")?;
        let count = self.all.len();
        out.line(format_args!(
            "volunteers  {name} has {places} places for {count}, of which {cheaters} will cheat"
        ))?;
        out.line(format_args!("            to join them: neuroshard join {}", quote(&address)))?;
        Ok(address)
    }

    /// Lets all of them leave.
    pub fn stop(&mut self) {
        Process::stop_all(self.all.iter_mut().filter_map(|it| it.process.take()).collect());
    }

    /// The outcome according to the ledger of the node in `dir`.
    pub fn summarize(&self, dir: &Path) -> Result<VolunteerSummary, Failure> {
        let ledger = NodeDir::new(dir).ledger()?;
        let balances = ledger.final_balances();
        let earnings = self.seated.iter().filter_map(|id| balances.get(id));
        let is_slashed =
            |id: &PeerId| ledger.convictions().recent().iter().any(|it| it.member == *id);
        let honest =
            self.all.iter().filter(|it| !it.is_cheating).filter_map(|it| NodeStatus::read(&it.dir));
        Ok(VolunteerSummary {
            seated: self.seated.len(),
            counted_updates: self.counted.len(),
            slashed: self.seated.iter().filter(|id| is_slashed(id)).count(),
            honest_slashed: honest.filter(|status| is_slashed(&status.member)).count(),
            paid: earnings.clone().count(),
            earned: Amount(earnings.sum()),
        })
    }
}

impl Volunteer {
    fn start(&mut self, address: &str) -> Result<(), Failure> {
        self.process = None;
        let dir = self.dir.display().to_string();
        let mut arguments = vec!["join", address, "--dir", &dir, "--threads=1"];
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
