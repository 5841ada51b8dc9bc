//! A host's side of volunteering: describes the run to applicants, and keeps their line. The
//! participant decides whom to seat and to dismiss.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_diloco::genesis::UpdateFormat;
use neuroshard_diloco::history::frozen_file_bytes;
use neuroshard_protocol::{Amount, Ledger, Member, PlaceApplication, Seat};

use crate::node::join::line::Line;
use crate::node::runtime::Clock;
use crate::node::runtime::planner::Planner;
use crate::node::{AdmissionRefusal, JoinCodes, LineProgress, VolunteerOffer};

pub(crate) struct Hosting {
    /// The IDs of the valid codes.
    codes: Vec<Hash>,
    line: Line,
    dir: PathBuf,
    id: PeerId,
    seat: Seat,
    format: Arc<UpdateFormat>,
    clock: Clock,
}

impl Hosting {
    pub fn new(dir: PathBuf, own: &Member, format: Arc<UpdateFormat>, clock: Clock) -> Self {
        let line = Line::default();
        Self { codes: Vec::new(), line, dir, id: own.key, seat: own.seat, format, clock }
    }

    /// The length of the line.
    pub fn applicants(&self) -> usize {
        self.line.len()
    }

    /// Reloads the codes, and hands the head of the line to the participant.
    pub fn update_line(&mut self, ledger: &Ledger, dataset_bytes: u64, planner: &mut Planner) {
        let now = self.clock.now();
        let places = self.places(ledger);
        self.codes = JoinCodes::new(&self.dir).ids();
        self.line.prune(&self.codes, |key| ledger.members().contains_key(key), now);
        let applicants = Vec::from_iter(self.line.online(now).take(places.into()).cloned());
        let size = ledger.charter().model_size.into();
        planner.set_applicants(applicants, download_time(&self.format, size, dataset_bytes));
    }

    /// Whether this is the ID of a valid code. An unknown one may be newer than the last poll, so
    /// the codes are then reloaded.
    pub fn find_code(&mut self, code: Hash) -> bool {
        if !self.codes.contains(&code) {
            self.codes = JoinCodes::new(&self.dir).ids();
        }
        self.codes.contains(&code)
    }

    /// Serves a request for a place. It touches no file, and verifies at most one signature.
    pub fn take_application(
        &mut self,
        ledger: &Ledger,
        from: PeerId,
        code: Hash,
        application: PlaceApplication,
    ) -> Result<LineProgress, AdmissionRefusal> {
        if !self.codes.contains(&code) {
            return Err(AdmissionRefusal::Unknown);
        }
        if ledger.members().contains_key(&from) {
            return Ok(LineProgress::Seated);
        }
        if ledger.is_finished() {
            return Ok(LineProgress::Finished);
        }
        if application.applicant() != from
            || !application.verify(ledger.rules().federation, self.id)
        {
            return Err(AdmissionRefusal::OtherKey);
        }
        let is_admitted = ledger.is_admitted(from);
        let places = self.places(ledger);
        let position = self.line.ask(application, code, self.clock.now());
        Ok(match position {
            _ if is_admitted => LineProgress::Next,
            Some(position) => LineProgress::Waiting { position, places },
            None => LineProgress::Full,
        })
    }

    fn places(&self, ledger: &Ledger) -> u16 {
        ledger.members().get(self.seat).map_or(0, |own| own.grant.places)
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
