//! The audits that a member's trainer runs while it waits for the result of an exchange.

use std::time::Instant;

use super::replay::UpdateAudit;
use super::trainer::Phase;
use super::{MemberJob, MemberTrainer, TrainingEvent};
use crate::crypto::Hash;
use crate::diloco;
use crate::diloco::{Cluster, RoundHost};
use crate::protocol::AuditFinding;
use crate::spool::{AuditOrder, Spool};

impl MemberTrainer<'_> {
    /// The next phase of a member whose update for `round` is in flight. Collective.
    pub(super) fn schedule_audits(&mut self, round: u64) -> Result<Phase, diloco::Error> {
        if let Some((receipt, order)) = self.link.query(Spool::next_order)? {
            return Ok(Phase::Audit(receipt, Box::new(order)));
        }
        if self.link.has_forgotten(round)? {
            return Ok(Phase::Restart);
        }
        if let Some(until) = self.rejoin_by
            && self.link.query(|s| Ok(s.newest(0, 1)? <= Some(round) && Instant::now() < until))?
        {
            return Ok(Phase::Wait);
        }
        self.rejoin_by = None;
        Ok(Phase::Advance)
    }

    /// Replays another member's update. There may be memory for only one cluster, so `own` is
    /// saved, freed and loaded again. There is no event if the audited member is private and its
    /// data is not on this machine. Collective.
    pub(super) fn audit(
        &mut self,
        mut own: Cluster,
        receipt: Hash,
        order: &AuditOrder,
    ) -> Result<(Cluster, Option<TrainingEvent>), diloco::Error> {
        let begun = Instant::now();
        let mut finding = self.setup.behavior.finding_without_replay();
        let job = self.setup.jobs.audited(order.member).filter(|_| finding.is_none());
        if let Some(job) = &job {
            self.save(&own)?;
            let saved = self.setup.dir.state(own.steps_done());
            drop(own);
            finding = self.replay(job, receipt, order)?;
            own = Cluster::load(&saved, self.setup.jobs.own.resume())?;
        }
        // After a stop request the order stays open, and the next start repeats the audit.
        self.link.query(|spool| {
            if self.setup.stop.is_requested() {
                Ok(())
            } else {
                spool.write_finding(receipt, finding)
            }
        })?;
        let time = begun.elapsed();
        if job.is_some() {
            // The others have kept training. Without a pause this member would be a straggler in
            // the next exchange and in all later ones.
            self.rejoin_by = (!order.is_disputed).then(|| Instant::now() + time);
        }
        let (name, exchange) = (order.name.clone(), order.receipt.exchange);
        let event = TrainingEvent::Audited { name, exchange, finding, time };
        Ok((own, (job.is_some() || finding.is_some()).then_some(event)))
    }

    /// Replays an update, twice if that leads to an accusation: a bit flip does not repeat.
    fn replay(
        &self,
        job: &MemberJob<'_>,
        receipt: Hash,
        order: &AuditOrder,
    ) -> Result<Option<AuditFinding>, diloco::Error> {
        let audit = UpdateAudit {
            order,
            state: &self.setup.spool.audited_state(receipt),
            job,
            link: &self.link,
            timeout: self.setup.timeouts.disk_timeout(),
            stop_request: &|| self.stop_request(),
        };
        let finding = audit.run()?;
        if !finding.is_some_and(AuditFinding::is_accusation) {
            return Ok(finding);
        }
        let again = audit.run()?;
        if again.is_some() && again != finding {
            tracing::warn!("two audits of the same update differ; check this machine's memory");
        }
        Ok(finding.filter(|_| again == finding))
    }
}
