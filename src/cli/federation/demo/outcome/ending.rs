//! The final report of `demo` on a live terminal.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_node::node::{ConvictionStatus, MemberStatus, Standing, round_amount};

use super::{Outcome, VolunteerSummary};
use crate::cli::Failure;
use crate::cli::federation::demo::live::{copy_proofs, sample};
use crate::cli::federation::narrator::{join_names, open_matters};
use crate::cli::output::Stdout;
use crate::cli::terminal::{ScreenLine, count, short_hash};

impl Outcome {
    /// Says what has come of the demo in `dir`, and what is still open. `weights` has their hash,
    /// and whether the members agree on it. Returns the convictions, with the proofs' short paths.
    pub(super) fn show_ending(
        &self,
        dir: &Path,
        weights: Option<(Hash, bool)>,
        out: &mut Stdout,
    ) -> Result<Vec<ConvictionStatus>, Failure> {
        let heading = format!("The demo has ended after {}.", count(self.rounds, "round"));
        let mut lines = vec![ScreenLine::Blank, sample(&self.model)?, ScreenLine::Blank];
        lines.push(ScreenLine::Heading(heading));
        lines.extend(self.loss_line()?);
        lines.extend(self.member_lines());
        let members = self.states.iter().flatten().count();
        lines.push(match weights {
            Some((hash, true)) => ScreenLine::field(
                "weights",
                format!("{}, identical on {}", short_hash(hash), count(members as u64, "member")),
            ),
            Some(_) => ScreenLine::bad("The members do not agree on the weights"),
            None => ScreenLine::warning("No round was completed by all members; raise --minutes"),
        });
        let saved =
            |page: &PathBuf| ScreenLine::field("page", format!("saved as {}", page.display()));
        lines.extend(self.page.as_ref().map(saved));
        let mut status = self.status.clone();
        if let Some(status) = &mut status {
            copy_proofs(status, dir);
            lines.extend(open_matters(status));
        }
        let remedy = if self.is_finished { "" } else { "; resume training to see the end" };
        for name in &self.remaining_cheaters {
            let text = format!("Still open: {name} cheats, and has not been removed{remedy}");
            lines.push(ScreenLine::warning(text));
        }
        out.show(&lines)?;
        if let Some(pools) = &self.pools {
            pools.print(self.model.job.plan().dims, out)?;
        }
        Ok(status.map_or_else(Vec::new, |status| status.convictions))
    }

    fn loss_line(&self) -> Result<Option<ScreenLine>, Failure> {
        let training = self.losses.map(|(first, last)| format!("{first:.2} → {last:.2}"));
        let mut parts = Vec::from_iter(training);
        if let Some(found) = &self.evaluation {
            parts.push(format!("{:.2} on held-out text", found.loss));
        }
        Ok((!parts.is_empty()).then(|| ScreenLine::field("loss", parts.join("; "))))
    }

    /// Who has cheated, how much was checked, and who has earned what.
    fn member_lines(&self) -> Vec<ScreenLine> {
        let mut lines = Vec::new();
        for (index, conviction) in self.convictions.iter().enumerate() {
            let ConvictionStatus { name, round, offence, caught_by, .. } = conviction;
            let fate = match self.standing_after(index) {
                Standing::Active => "reinstated",
                Standing::Removed => "removed",
                Standing::Suspended => "suspended",
            };
            let by = caught_by.as_ref().map(|name| format!(" in a dispute with {name}"));
            let by = by.unwrap_or_default();
            let text = format!("{name}{by}: {offence}, in round {round}. It was {fate}");
            lines.push(ScreenLine::field("slashed", text));
        }
        let replays = match self.attestations {
            0 => "no replay has confirmed any work yet".to_owned(),
            1 => "1 replay was identical".to_owned(),
            all => format!("{all} replays were identical"),
        };
        lines.push(ScreenLine::field("checked", replays));
        let earners = self.members.iter().filter(|member| member.funds.total().0 > 0);
        let describe =
            |it: &MemberStatus| format!("{} {}", it.name, round_amount(it.funds.total()));
        let earned = Vec::from_iter(earners.map(describe));
        if !earned.is_empty() {
            lines.push(ScreenLine::field("NEURO", join_names(earned)));
        }
        if let Some(VolunteerSummary { seated, counted_updates, caught, earned, .. }) =
            self.volunteers
        {
            let earned = round_amount(earned);
            let text = format!(
                "{seated} seated, {counted_updates} updates counted, {caught} caught cheating, \
                 {earned} NEURO paid"
            );
            lines.push(ScreenLine::field("volunteers", text));
        }
        lines
    }
}
