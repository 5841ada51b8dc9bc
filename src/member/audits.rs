//! Audits by a member's trainer, while it waits for the result of an exchange.

use std::time::Instant;

use super::MemberTraining;
use super::TrainingEvent;
use super::TrainingLie;
use super::replay::UpdateAudit;
use super::trainer::vote_of;
use crate::collective::run_on_rank_zero;
use crate::crypto::Hash;
use crate::diloco;
use crate::diloco::Cluster;
use crate::diloco::StepAssignment;
use crate::protocol::AuditFinding;
use crate::spool::AuditOrder;

impl<'a> MemberTraining<'a> {
    /// The next audit that the node asks for. Collective.
    pub(super) fn next_order(&self) -> Result<Option<(Hash, AuditOrder)>, diloco::Error> {
        let world = self.cluster.trainer().mesh().world();
        let text = run_on_rank_zero(world.as_ref(), || {
            let next = self.spool.next_order().map_err(diloco::Error::exchange)?;
            let text = next.map(|next| serde_json::to_string(&next).unwrap_or_default());
            Ok::<_, diloco::Error>(text.unwrap_or_default())
        })?;
        Ok(serde_json::from_str(&text).ok())
    }

    /// Computes an update of another member again. There may be memory for one cluster only, so that of this member
    /// makes room, and is loaded again. There is nothing to report if this trainer has not the text of a private member.
    /// Collective.
    pub(super) fn audit(
        mut self,
        receipt: Hash,
        order: &AuditOrder,
    ) -> Result<(Self, Option<TrainingEvent>), diloco::Error> {
        let begun = Instant::now();
        if let Some(finding) = self.lie.and_then(TrainingLie::finding) {
            let finding = self.answer(receipt, order, Some(finding), begun)?;
            return Ok((self, Some(finding)));
        }
        let Some(job) = self.jobs.audited(order.member) else {
            self.answer(receipt, order, None, begun)?;
            return Ok((self, None));
        };
        self.save()?;
        let own = self.folder.state(self.cluster.steps_done());
        let Self { cluster, .. } = self;
        drop(cluster);
        let timeout = self.timeouts.disk_timeout();
        let audit = UpdateAudit {
            order,
            state: &self.spool.audited_state(receipt),
            job: &job,
            link: &self.link,
            timeout,
        };
        let vote = || vote_of(&self.timeouts, &self.stop);
        let mut finding = audit.run(&vote)?;
        if finding.is_some_and(AuditFinding::is_accusation) {
            // A flipped bit in the memory of this machine does not come twice.
            let again = audit.run(&vote)?;
            if again.is_some() && again != finding {
                tracing::warn!(
                    "two audits of the same update differ; check the memory of this machine"
                );
            }
            finding = finding.filter(|_| again == finding);
        }
        let (cluster, _) = Cluster::load(&own, self.jobs.own.resume())?;
        let mut this = Self { cluster, ..self };
        let audited = this.answer(receipt, order, finding, begun)?;
        // The others have trained meanwhile. So it is late for the next exchange, and would be for all after it.
        this.rejoins = (!order.is_disputed).then(|| Instant::now() + begun.elapsed());
        Ok((this, Some(audited)))
    }

    /// Tells the node what was found. Collective.
    fn answer(
        &self,
        receipt: Hash,
        order: &AuditOrder,
        finding: Option<AuditFinding>,
        begun: Instant,
    ) -> Result<TrainingEvent, diloco::Error> {
        run_on_rank_zero(self.jobs.own.resume().mesh.world().as_ref(), || {
            // Asked to stop, it does the audit again after the next start.
            match self.stop.is_requested() {
                true => Ok(()),
                false => {
                    self.spool.write_finding(receipt, finding).map_err(diloco::Error::exchange)
                }
            }
        })?;
        let (name, exchange) = (order.name.clone(), order.receipt.exchange);
        Ok(TrainingEvent::Audited { name, exchange, finding, time: begun.elapsed() })
    }

    /// Whether the trainer waits for the next exchange of the others before it goes on. Collective.
    pub(super) fn rejoins_later(&mut self) -> Result<bool, diloco::Error> {
        let Some(until) = self.rejoins else { return Ok(false) };
        let round = self.cluster.outer(0).round();
        let waits = run_on_rank_zero(self.jobs.own.resume().mesh.world().as_ref(), || {
            let newest = self.spool.newest(0, 1).map_err(diloco::Error::exchange)?;
            Ok::<_, diloco::Error>(vec![u64::from(newest <= Some(round) && Instant::now() < until)])
        })?;
        if waits != [1] {
            self.rejoins = None;
        }
        Ok(waits == [1])
    }

    /// Begins again with the agreed weights alone: the member was away for so long that nobody could audit what it
    /// would do with its old state. Collective.
    pub(super) fn begin_fresh(self) -> Result<Self, diloco::Error> {
        let Self { cluster, .. } = self;
        drop(cluster);
        let mut cluster = self.jobs.own.resume().begin(StepAssignment::new(0, 1))?;
        self.link.catch_up(&mut cluster)?;
        self.work.begin_fresh();
        Ok(Self { cluster, ..self })
    }
}
