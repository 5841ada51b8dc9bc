//! Tells who has joined, who cannot be reached, and which volunteers their host has caught.

use std::collections::BTreeSet;

use neuroshard_base::crypto::PeerId;
use neuroshard_node::node::{
    MemberStatus, NodePhase, NodeStatus, Severity, VolunteerEntry, short_id,
};

use super::join_names;
use crate::cli::terminal::ScreenLine;

pub(super) struct MemberWatch {
    /// The invited members.
    known: BTreeSet<PeerId>,
    /// The Unix time since which a new one has had no name.
    unnamed_since: Option<u64>,
    /// The volunteers whose host has found a false update.
    barred: BTreeSet<PeerId>,
    /// The members that cannot be reached, and the Unix time since which it is exactly these.
    absent: (BTreeSet<PeerId>, u64),
    /// The same, as it was last told.
    told: (BTreeSet<PeerId>, u64),
}

impl MemberWatch {
    pub fn new(past: &NodeStatus) -> Self {
        Self {
            known: invited(past).map(|member| member.id).collect(),
            unnamed_since: None,
            barred: barred(past).map(|volunteer| volunteer.id).collect(),
            absent: Default::default(),
            told: Default::default(),
        }
    }

    pub fn follow(&mut self, status: &NodeStatus, now: u64) -> Vec<ScreenLine> {
        let mut lines = Vec::from_iter(self.follow_arrivals(status, now));
        let caught = Vec::from_iter(barred(status).filter(|it| !self.barred.contains(&it.id)));
        if !caught.is_empty() {
            lines.push(ScreenLine::bad(format!(
                "{} replayed work by the volunteer {}, and it was false",
                status.name(&status.member),
                join_names(caught.iter().map(|volunteer| volunteer.name.clone()))
            )));
            lines.push(ScreenLine::Detail(DISMISSED.into()));
        }
        // Only a host's node has a record.
        if status.checks.is_some() {
            self.barred = barred(status).map(|volunteer| volunteer.id).collect();
        }
        if status.phase != NodePhase::Stopped {
            lines.extend(self.follow_absences(status, now));
        }
        lines
    }

    /// The name of a new member arrives a moment after its key.
    fn follow_arrivals(&mut self, status: &NodeStatus, now: u64) -> Option<ScreenLine> {
        let new = Vec::from_iter(invited(status).filter(|member| !self.known.contains(&member.id)));
        let lacks_name = new.iter().any(|member| member.name == short_id(&member.id));
        if lacks_name && now < *self.unnamed_since.get_or_insert(now) + SETTLE_SECONDS {
            return None;
        }
        self.unnamed_since = None;
        self.known = invited(status).map(|member| member.id).collect();
        let names = join_names(new.iter().map(|member| member.name.clone()));
        (!new.is_empty()).then(|| ScreenLine::good(format!("{names} joined the federation")))
    }

    /// A connection that flaps is told neither at once nor often.
    fn follow_absences(&mut self, status: &NodeStatus, now: u64) -> Vec<ScreenLine> {
        let is_absent =
            |member: &&MemberStatus| status.member_state(member).severity == Severity::Critical;
        let absent = BTreeSet::from_iter(invited(status).filter(is_absent).map(|it| it.id));
        if absent != self.absent.0 {
            self.absent = (absent.clone(), now);
        }
        let is_due = now >= self.absent.1 + SETTLE_SECONDS && now >= self.told.1 + PAUSE_SECONDS;
        if absent == self.told.0 || !is_due {
            return Vec::new();
        }
        let (before, _) = std::mem::replace(&mut self.told, (absent.clone(), now));
        let among = |ids: BTreeSet<PeerId>| {
            Vec::from_iter(invited(status).filter(|member| ids.contains(&member.id)))
        };
        let names =
            |members: &[&MemberStatus]| join_names(members.iter().map(|it| it.name.clone()));
        let mut lines = Vec::new();
        let gone = among(&absent - &before);
        if !gone.is_empty() {
            lines.push(ScreenLine::warning(format!("Cannot reach {}", names(&gone))));
            let cause = |member: &&MemberStatus| {
                Some(format!("{}: {}", member.name, member.last_error.as_ref()?))
            };
            lines.extend(gone.iter().filter_map(cause).take(MAX_CAUSES).map(ScreenLine::Detail));
        }
        let mut back = among(&before - &absent);
        back.retain(|member| member.route.is_some());
        if !back.is_empty() {
            lines.push(ScreenLine::good(format!("Connected to {} again", names(&back))));
        }
        lines
    }
}

pub(super) fn invited(status: &NodeStatus) -> impl Iterator<Item = &MemberStatus> + Clone {
    status.members.iter().filter(|member| !member.is_volunteer)
}

fn barred(status: &NodeStatus) -> impl Iterator<Item = &VolunteerEntry> {
    status.checks.iter().flat_map(|checks| &checks.record).filter(|volunteer| volunteer.is_barred)
}

const DISMISSED: &str = "The key is dismissed. What it has published stays in the model";
const SETTLE_SECONDS: u64 = 10;
const PAUSE_SECONDS: u64 = 300;
const MAX_CAUSES: usize = 3;
