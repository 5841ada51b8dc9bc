//! What each member is doing, as far as the ledger and this node can tell.

use super::overview::list;
use crate::{
    Fact, MemberStatus, NodePhase, NodeStatus, RoundStatus, RoundWait, Severity, Standing,
};

impl NodeStatus {
    /// A member's name, with its connection and its activity.
    pub fn member_state(&self, member: &MemberStatus) -> Fact {
        let link = self.connection(member);
        let mut state = self.activity(member);
        let mut remark = None;
        if link.severity == Severity::Good {
            state.value = format!("{}, {}", link.value, state.value);
            remark = Some(state.detail.clone()).filter(|detail| !detail.is_empty());
        }
        let error = Some(link.detail).filter(|detail| !detail.is_empty());
        let trouble = self.update_trouble(member).map(|(label, why)| {
            state.value += &format!(", {label}");
            state.severity = state.severity.max(Severity::Warning);
            why
        });
        let private = member.is_private.then(|| "trains on private text".to_owned());
        let epsilon = member.epsilon.map(|spent| format!("has spent epsilon {spent:.4}"));
        let version = member.version.as_ref().map(|version| format!("neuroshard {version}"));
        let notes = [error, remark, trouble, private, epsilon, version];
        state.detail(Vec::from_iter(notes.into_iter().flatten()).join("; "))
    }

    /// What a member is doing, in a few words such as "training" or "auditing anna".
    pub fn member_activity(&self, member: &MemberStatus) -> String {
        self.activity(member).value
    }

    /// A member's name, with its connection.
    pub(super) fn connection(&self, member: &MemberStatus) -> Fact {
        let state = |value: &str| Fact::new(&member.name, value);
        let is_needed = self.wait != RoundWait::Nothing || self.audit_duty(member).is_some();
        let absence = if is_needed { Severity::Critical } else { Severity::Waiting };
        let is_validator = self.own().is_some_and(|own| own.votes > 0);
        let link = match &member.route {
            _ if member.id == self.member => return state("this member"),
            Some(_) if member.is_silent => {
                return state("not responding").detail(SILENT).with_severity(absence);
            }
            Some(route) if route.starts_with("relay") => return state("connected through a relay"),
            Some(_) => return state("connected"),
            None if member.is_incompatible => {
                state("incompatible").with_severity(Severity::Critical)
            }
            None if self.is_offline(member) => state("offline").with_severity(absence),
            // A validator stays connected to the members that run.
            None if self.has_lost(member) && !member.is_training && is_validator => {
                state("offline").with_severity(Severity::Waiting)
            }
            None => state("no direct connection"),
        };
        link.detail(member.last_error.as_deref().unwrap_or_default())
    }

    pub(super) fn activity(&self, member: &MemberStatus) -> Fact {
        let state = |value: &str| Fact::new(&member.name, value);
        let is_over = self.wait == RoundWait::Nothing;
        let is_own = member.id == self.member;
        let link = self.connection(member);
        if link.severity > Severity::Good {
            link
        } else if member.standing == Standing::Removed {
            state("removed").with_severity(Severity::Waiting)
        } else if member.standing == Standing::Suspended {
            state("suspended").with_severity(Severity::Warning)
        } else if is_own && self.phase == NodePhase::CatchingUp {
            state("catching up").with_severity(Severity::Waiting)
        } else if let Some(duty) = self.audit_duty(member) {
            state(&duty).detail(if is_own { "" } else { DUTY })
        } else if is_over {
            state("done")
        } else if member.shares == 0 {
            state("validating")
        } else if member.is_training && member.is_unaudited {
            state("training unaudited").with_severity(Severity::Warning)
        } else if member.is_training {
            state("training")
        } else if member.last_update == Some(self.round) {
            state("waiting for the round")
        } else if is_own && self.has_trainer {
            let is_checking = self.checks.as_ref().is_some_and(|checks| checks.needs_trainer);
            state(if is_checking { "checking a volunteer" } else { "preparing to train" })
        } else {
            state("not training").with_severity(Severity::Waiting).detail(match is_own {
                true => "",
                false => "its trainer is stopped, loading or catching up",
            })
        }
    }

    /// The audit or dispute for which a member's trainer has interrupted its training.
    pub(super) fn audit_duty(&self, member: &MemberStatus) -> Option<String> {
        // A trainer finishes its span first. Once the run is over, it announces nothing any more.
        let is_training = member.is_training && self.wait != RoundWait::Nothing;
        if is_training || (member.id == self.member && !self.has_trainer) {
            return None;
        }
        let open = || self.audits.open.iter();
        let disputes = open().flat_map(|audit| audit.disputes.iter().map(move |it| (audit, it)));
        let due = disputes.clone().find(|(_, dispute)| dispute.turn == Some(member.id));
        let own = due.or_else(|| disputes.clone().find(|(_, it)| it.challenger == member.id));
        let drawn = open().find(|audit| audit.replaying.contains(&member.id));
        match (own, drawn) {
            (Some((audit, dispute)), _) if audit.span.author == member.id => {
                Some(format!("answering a challenge by {}", self.name(&dispute.challenger)))
            }
            (Some((audit, _)), _) if due.is_some() || drawn.is_none() => {
                Some(format!("disputing the work of {}", self.name(&audit.span.author)))
            }
            (_, drawn) => Some(format!("auditing {}", self.name(&drawn?.span.author))),
        }
    }

    /// What was wrong with a member's latest update, in two words and in full.
    fn update_trouble(&self, member: &MemberStatus) -> Option<(&'static str, String)> {
        let takes_part = member.standing == Standing::Active && self.wait != RoundWait::Nothing;
        if !takes_part || self.is_offline(member) {
            return None;
        }
        let mut rounds = self.rounds.iter().rev().filter(|done| !done.counted.is_empty());
        let last = rounds.clone().next()?;
        if let Some((_, why)) = last.refused.iter().find(|(id, _)| *id == member.id) {
            return Some(("update refused", format!("in round {}: {why}", last.round)));
        }
        // The weights are known only with the outer step, which waits for the next snapshot.
        let RoundStatus { round, down_weighted, .. } =
            rounds.find(|done| done.outer_state.is_some())?;
        down_weighted
            .contains(&member.id)
            .then(|| ("update down-weighted", format!("in round {round}: {DOWN_WEIGHTED}")))
    }

    /// The invited members with shares that do not train, grouped by what they do instead.
    pub(super) fn describe_idle_members(&self) -> String {
        let idle = self.members.iter().filter(|it| it.shares > 0 && !it.is_volunteer);
        let idle = idle.filter(|it| !it.is_training && it.last_update != Some(self.round));
        let mut busy = Vec::new();
        let mut absent = Vec::new();
        for member in idle {
            match self.member_activity(member) {
                activity if activity == "not training" => absent.push(member.name.clone()),
                activity => busy.push(format!("{} is {activity}", member.name)),
            }
        }
        match (busy.is_empty(), absent.is_empty()) {
            (true, true) => "too few validators hold the published updates".to_owned(),
            (true, _) => format!("not training: {}", list(absent.into_iter())),
            (_, true) => list(busy.into_iter()),
            _ => format!("{}; not training: {}", list(busy.into_iter()), list(absent.into_iter())),
        }
    }

    /// Whether an invited member was connected since this node started, and no longer is.
    pub(super) fn has_lost(&self, member: &MemberStatus) -> bool {
        member.route.is_none()
            && member.received_bytes > 0
            && !member.is_volunteer
            && member.id != self.member
    }

    /// Whether a validator is offline. Two nodes without open ports never connect, and messages
    /// between them are relayed, so a missing connection alone does not show that.
    #[doc(hidden)]
    pub fn is_offline(&self, member: &MemberStatus) -> bool {
        let is_halted = self.phase == NodePhase::TooFewMembers;
        let could_connect =
            member.received_bytes > 0 || self.others().any(|other| other.reached_us.is_some());
        member.id != self.member
            && member.votes > 0
            && member.route.is_none()
            && (is_halted || (could_connect && !member.is_training))
    }
}

pub(super) const SILENT: &str = "connected, but its node sends nothing: its disk may be full, or \
    it hangs";
/// What it means that an update was down-weighted.
pub(super) const DOWN_WEIGHTED: &str = "it counted, but was unlike the others, and got at most a \
    quarter of its weight in the outer step";
/// The ledger shows another member's task, but not whether its trainer runs.
const DUTY: &str = "according to the ledger";
