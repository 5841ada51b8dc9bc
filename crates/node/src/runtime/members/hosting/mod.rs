//! A host's side of volunteering: describes the run to applicants, keeps their line, and tells them
//! what they wait for. The participant decides whom to seat and to dismiss.
//!
//! * `register`: the codes, their users and the line, on disk.
//! * `watchers`: the applicants that are connected. `visits`: downloads after the run.

mod register;
mod visits;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::genesis::UpdateFormat;
use neuroshard_diloco::history::frozen_file_bytes;
use neuroshard_protocol::participant::Policy;
use neuroshard_protocol::{Amount, CodeKind, Ledger, Member};
pub use register::HostRecord;
use register::Register;
use visits::{VisitorGroup, Visits};
use watchers::{Watcher, network_of, send};

use crate::join::host_messages::MAX_ABSENCE;
use crate::p2p::IncomingWatch;
use crate::runtime::planner::Planner;
use crate::status::members::is_training;
use crate::{
    CodeRefusal, CodeStatus, Error, HostPurpose, HostReply, HostRequest, HostStatus, LineProgress,
    Pause, RoundWait, VolunteerOffer,
};

pub(crate) struct Hosting {
    register: Register,
    watchers: BTreeMap<PeerId, Watcher>,
    visits: Visits,
    /// When each seated volunteer was last connected, or first seen.
    last_seen: BTreeMap<PeerId, Duration>,
    /// The round that cannot close, and since when.
    stalled: Option<(u64, Duration)>,
    pause: Option<Pause>,
    round_seconds: f64,
    saved_at: Duration,
    /// This member, as the ledger last had it.
    own: Member,
    format: Arc<UpdateFormat>,
}

/// What the rest of the node knows.
pub(crate) struct HostView<'a> {
    pub ledger: &'a Ledger,
    /// The members that are connected.
    pub connected: BTreeSet<PeerId>,
    /// This node's measurement of a round, if it has one.
    pub round_seconds: Option<f64>,
    pub dataset_bytes: u64,
}

impl Hosting {
    pub fn open(dir: &Path, own: &Member, format: Arc<UpdateFormat>) -> Result<Self, Error> {
        Ok(Self {
            register: Register::open(dir)?,
            watchers: BTreeMap::new(),
            visits: Visits::default(),
            last_seen: BTreeMap::new(),
            stalled: None,
            pause: None,
            round_seconds: 0.0,
            saved_at: Duration::ZERO,
            own: *own,
            format,
        })
    }

    /// Lets the volunteers' turns go on where they were before the node stopped.
    pub fn resume(&self, ledger: &Ledger, planner: &mut Planner) {
        let turns = self.register.record.turns.clone();
        if let Some((_, turns)) = turns.filter(|(of, _)| *of == ledger.rules().federation) {
            planner.restore_turns(turns);
        }
    }

    /// Follows the codes and the ledger, tells the applicants their news, and updates the
    /// participant's policy. Returns the keys that the operator has readmitted.
    pub fn update(
        &mut self,
        now: Duration,
        view: &HostView<'_>,
        planner: &mut Planner,
    ) -> Result<Vec<PeerId>, Error> {
        let ledger = view.ledger;
        self.own = ledger.members().get(self.own.seat).copied().unwrap_or(self.own);
        let planned = ledger.rules().planned_round_ms(ledger.charter()) as f64 / 1e3;
        self.round_seconds = view.round_seconds.unwrap_or(planned);
        self.observe_pause(now, view);
        if !ledger.is_finished() {
            self.visits.clear();
        }
        self.register.reload()?;
        let revoked = self.register.follow(ledger, &self.own);
        self.register.record.line.expire(now);
        self.register.record.turns = Some((ledger.rules().federation, planner.turns().clone()));
        for (key, watcher) in std::mem::take(&mut self.watchers) {
            self.serve_watcher(now, ledger, planner, key, watcher)?;
        }
        let offline = self.offline_volunteers(now, view);
        let size = ledger.charter().model_size.into();
        planner.change_policy(|policy| {
            self.list_applicants(policy);
            policy.revoked = revoked;
            policy.offline = offline;
            policy.download_time = download_time(&self.format, size, view.dataset_bytes);
        });
        if now >= self.saved_at + SAVE_INTERVAL {
            self.saved_at = now;
            self.save()?;
        }
        Ok(self.register.take_readmitted())
    }

    /// Writes the line and the users of the codes to disk.
    pub fn save(&mut self) -> Result<(), Error> {
        self.register.save()
    }

    /// Serves a request. It verifies at most one signature.
    pub fn take_watch(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        planner: &mut Planner,
        watch: IncomingWatch,
    ) -> Result<(), Error> {
        let IncomingWatch { from, ip, request, replies } = watch;
        let Ok(HostRequest { code, purpose }) = borsh::from_slice(&request) else { return Ok(()) };
        let is_known = self.may_see_run(from, code)?;
        let mut is_served = false;
        match purpose {
            HostPurpose::Apply(application)
                if is_known
                    && application.applicant() == from
                    && application.verify(ledger.rules().federation, self.own.key) =>
            {
                let network = network_of(ip);
                let watcher = Watcher { code, application, network, replies, told: None };
                self.watchers.remove(&from);
                self.serve_watcher(now, ledger, planner, from, watcher)?;
                self.limit_watchers();
                planner.change_policy(|policy| self.list_applicants(policy));
                return Ok(());
            }
            HostPurpose::Leave => {
                self.watchers.remove(&from);
                self.register.record.line.remove(from);
                planner.change_policy(|policy| self.list_applicants(policy));
            }
            HostPurpose::Download if is_known && ledger.is_finished() => {
                is_served = self.visits.admit(now, from, self.visitor_group(from), &replies);
            }
            // The reply to an application for an earlier run names the present one.
            HostPurpose::Ask | HostPurpose::Apply(_) | HostPurpose::Download => {}
        }
        let reply = self.reply(ledger, planner, from, code);
        send(&replies, &reply.map(|reply| HostReply { is_served, ..reply }));
        Ok(())
    }

    /// Whether a key that shows this code may learn about the run. An unknown code may be newer
    /// than the last update, so the codes are then reloaded.
    pub fn may_see_run(&mut self, key: PeerId, code: Hash) -> Result<bool, Error> {
        if self.register.examine(key, code).is_err() {
            self.register.reload()?;
        }
        Ok(self.register.examine(key, code).is_ok() || self.register.is_veteran(key))
    }

    /// The keys without a seat that may fetch blobs now.
    pub fn visitors(&self) -> BTreeSet<PeerId> {
        self.visits.keys()
    }

    /// Whether to serve the request of a key without a seat for the ledger.
    pub fn take_ledger_turn(&mut self, now: Duration, key: PeerId) -> bool {
        self.visits.take_ledger_turn(now, key)
    }

    /// The places, the codes and the line, if this member has any.
    pub fn status(&self, ledger: &Ledger, planner: &Planner) -> Option<HostStatus> {
        let line = &self.register.record.line;
        let names = &planner.inventory.policy.names;
        let seated = Vec::from_iter(ledger.members().hosted_by(self.own.seat).map(|it| it.key));
        let codes = Vec::from_iter(self.register.codes().iter().map(|code| {
            let owner = self.register.owner(code);
            let is_user = |key: &PeerId| match code.kind() {
                CodeKind::Personal => owner == Some(*key),
                CodeKind::Public => !names.contains_key(key),
            };
            let positions = (1..).zip(line.iter()).filter(|(_, (key, _))| is_user(key));
            CodeStatus {
                name: code.name.clone(),
                key: owner,
                seated: seated.iter().copied().filter(is_user).collect(),
                positions: positions.map(|(position, _)| position).collect(),
                has_failed_check: owner
                    .is_some_and(|key| planner.inventory.failed_checks.contains(&key)),
            }
        }));
        let places = self.own.grant.places;
        let applicants = line.iter().count();
        let taken = seated.len();
        (places > 0 || !codes.is_empty()).then_some(HostStatus { places, taken, applicants, codes })
    }

    /// Keeps an applicant in the line if it may be there, and tells it its news.
    fn serve_watcher(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        planner: &Planner,
        key: PeerId,
        mut watcher: Watcher,
    ) -> Result<(), Error> {
        let kind = self.register.examine(key, watcher.code).ok();
        let kind = kind.filter(|_| !ledger.members().contains_key(&key));
        if kind.is_some() {
            self.register.note_application(key, watcher.code)?;
        }
        let line = &mut self.register.record.line;
        match kind.filter(|_| !planner.inventory.failed_checks.contains(&key)) {
            Some(kind) => _ = line.ask(watcher.application.clone(), kind, watcher.network),
            None => line.remove(key),
        }
        let reply = self.reply(ledger, planner, key, watcher.code).map(|it| match it.progress {
            LineProgress::Outside => HostReply { progress: LineProgress::Full, ..it },
            _ => it,
        });
        if !watcher.replies.is_closed() && watcher.tell(now, reply) {
            self.watchers.insert(key, watcher);
        } else {
            self.register.record.line.hang_up(key);
        }
        Ok(())
    }

    /// Ends the watch that is furthest from a place, if there are too many. Its last reply has said
    /// when to return.
    fn limit_watchers(&mut self) {
        let line = &mut self.register.record.line;
        if self.watchers.len() > MAX_WATCHERS {
            let keys = self.watchers.keys().copied();
            let Some(last) = keys.max_by_key(|key| line.position(*key).unwrap_or(usize::MAX))
            else {
                return;
            };
            self.watchers.remove(&last);
            line.hang_up(last);
        }
    }

    fn list_applicants(&self, policy: &mut Policy) {
        policy.applicants = self.register.record.line.applicants();
        policy.names = self.register.names();
    }

    fn reply(
        &self,
        ledger: &Ledger,
        planner: &Planner,
        key: PeerId,
        code: Hash,
    ) -> Result<HostReply, CodeRefusal> {
        let kind = match self.register.examine(key, code) {
            Err(refusal) if !self.register.is_veteran(key) => return Err(refusal),
            kind => kind.ok(),
        };
        let progress = if ledger.is_finished() {
            LineProgress::Finished
        } else if kind.is_none() {
            LineProgress::Revoked
        } else if planner.inventory.failed_checks.contains(&key) {
            LineProgress::FailedCheck
        } else if ledger.members().contains_key(&key) {
            LineProgress::Seated
        } else if ledger.is_admitted(key) {
            LineProgress::Next
        } else {
            self.progress_in_line(ledger, planner, key)
        };
        let absence = match progress {
            LineProgress::Seated | LineProgress::Next => 0.0,
            LineProgress::Waiting { expected_s: Some(seconds), .. } if self.pause.is_none() => {
                (seconds as f64 - EARLY_ROUNDS * self.round_seconds) / 2.0
            }
            _ => f64::MAX,
        };
        Ok(HostReply {
            federation: ledger.rules().federation,
            model_size: ledger.charter().model_size,
            places: self.own.grant.places,
            kind: kind.unwrap_or(CodeKind::Public),
            balance: Amount(ledger.accounts().balance(&key)),
            pause: self.pause,
            progress,
            return_after_s: absence.clamp(0.0, MAX_ABSENCE.as_secs_f64()) as u16,
            is_served: false,
        })
    }

    fn progress_in_line(&self, ledger: &Ledger, planner: &Planner, key: PeerId) -> LineProgress {
        let line = &self.register.record.line;
        let Some(position) = line.position(key) else { return LineProgress::Outside };
        let kinds = line.iter().take(position).map(|(_, kind)| kind);
        let policy = &planner.inventory.policy;
        let rounds = planner.turns().expected_rounds(ledger, &self.own, policy, kinds).pop();
        let expected_s = rounds.flatten().map(|it| (it as f64 * self.round_seconds).ceil() as u64);
        LineProgress::Waiting { position: u16::try_from(position).unwrap_or(u16::MAX), expected_s }
    }

    fn visitor_group(&self, key: PeerId) -> VisitorGroup {
        if self.register.names().contains_key(&key) {
            VisitorGroup::Named
        } else if self.register.is_veteran(key) {
            VisitorGroup::Veteran
        } else {
            VisitorGroup::Stranger
        }
    }

    /// Notes a pause once it has lasted for a moment.
    fn observe_pause(&mut self, now: Duration, view: &HostView<'_>) {
        let ledger = view.ledger;
        let is_reached = |it: &Member| it.key == self.own.key || view.connected.contains(&it.key);
        let cause = match RoundWait::new(ledger) {
            RoundWait::Nothing => None,
            _ if !ledger.members().has_two_thirds(is_reached) => Some(Pause::Validators),
            RoundWait::Quorum { lacks_trainers: true, .. } => {
                let is_missing = self.own.is_trainer() && !is_training(ledger, &self.own);
                Some(if is_missing { Pause::HostTrainer } else { Pause::OtherTrainers })
            }
            _ => None,
        };
        let round = ledger.open_round();
        let since = self.stalled.filter(|(at, _)| *at == round).map_or(now, |(_, since)| since);
        self.stalled = cause.map(|_| (round, since));
        self.pause = cause.filter(|_| now >= since + SHORTEST_PAUSE);
    }

    fn offline_volunteers(&mut self, now: Duration, view: &HostView<'_>) -> BTreeSet<PeerId> {
        let seen = |it: &Member| {
            let before = self.last_seen.get(&it.key).filter(|_| !view.connected.contains(&it.key));
            (it.key, before.copied().unwrap_or(now))
        };
        self.last_seen = view.ledger.members().hosted_by(self.own.seat).map(seen).collect();
        let offline = self.last_seen.iter().filter(|(_, seen)| now >= **seen + OFFLINE_TIME);
        offline.map(|(key, _)| *key).collect()
    }
}

/// Describes the run to an applicant. `round_seconds` is this node's measurement, if it has one.
pub(crate) fn offer(
    ledger: &Ledger,
    applicant: PeerId,
    round_seconds: Option<f64>,
    dataset_bytes: u64,
) -> VolunteerOffer {
    let charter = ledger.charter();
    let trainers = charter.members.invited().filter(|member| member.is_trainer()).count() as u64;
    let measured = round_seconds.map(|seconds| (1e3 * seconds) as u64);
    VolunteerOffer {
        inner_steps: charter.inner_steps,
        round_ms: measured.unwrap_or(ledger.rules().planned_round_ms(charter)),
        updates: (trainers + charter.members.total_places()) as u16,
        dataset_bytes,
        pay: Amount(if charter.audit_percent > 0 { ledger.pay_for(1, 1) } else { 0 }),
        balance: Amount(ledger.accounts().balance(&applicant)),
    }
}

/// How long a new volunteer may miss rounds, if the model has grown `size` times.
fn download_time(format: &UpdateFormat, size: usize, dataset_bytes: u64) -> Duration {
    let inputs = dataset_bytes.saturating_add(frozen_file_bytes(format.dims(size)));
    let bytes = inputs.saturating_add(format.snapshot_bytes(size));
    START_TIME + Duration::from_secs(bytes / SLOW_BYTES_PER_SECOND)
}

/// The applicants at the head of the line that may stay connected.
const MAX_WATCHERS: usize = 64;
/// An applicant should be present this many rounds before its expected turn.
const EARLY_ROUNDS: f64 = 3.0;
const SHORTEST_PAUSE: Duration = Duration::from_secs(2);
/// After this long without a connection, a volunteer loses its place to any applicant.
const OFFLINE_TIME: Duration = Duration::from_secs(5 * 60);
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// A new volunteer has this long to start, plus the time of its download at 8 Mbit/s.
const START_TIME: Duration = Duration::from_secs(30);
const SLOW_BYTES_PER_SECOND: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use neuroshard_diloco::genesis::Genesis;

    use super::*;

    #[test]
    fn a_volunteer_has_time_to_download_the_frozen_weights() {
        let mut genesis = Genesis::default();
        genesis.model.lora_rank = Some(1);
        let format = UpdateFormat::new(&genesis).unwrap();
        let seconds = 4 * format.dims(0).parameters() / SLOW_BYTES_PER_SECOND;
        assert!(download_time(&format, 0, 0) >= START_TIME + Duration::from_secs(seconds));
    }
}
