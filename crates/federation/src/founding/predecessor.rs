//! [`Predecessor`]: the federation that a new one continues, usually after a lost quorum.

use std::path::PathBuf;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::Manifest;
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_diloco::history::verify_blob;
use neuroshard_model::optim;
use neuroshard_model::optim::Schedule;
use neuroshard_node::{MemberList, model_history_in};
use neuroshard_protocol::{
    Amount, ByzantineFraction, DataSource, Ledger, Member, ModelHistory, RestorePoint,
};
use neuroshard_run::job::{
    AgreedModel, Error, MemberWeights, last_clean_point, lineage_with_history, model_files,
    node_history, read_model_history, with_local_data,
};
use neuroshard_train::provenance::Lineage;

use super::inheritance::{balance_differences, grant_differences, largest_balances};
use crate::agreed::InitialModel;
use crate::corpora::RequestedCorpus;
use crate::governance::{LedgerView, Names};
use crate::node_dir::NodeDir;
use crate::trainer::KeptLimit;

/// The last agreed state of a federation, as one of its nodes knows it.
///
/// A successor starts from the weights of the last agreed snapshot that is clean, and has the
/// remaining token budget.
///
/// Its settings are the old ones with all amendments, its learning-rate schedule continues
/// where that snapshot was taken, and a new seed reshuffles the data. Balances and deposits become
/// its initial balances, and the volunteers' totals and the privacy budget go on. The outer
/// momentum starts from zero.
#[derive(Clone, Debug)]
pub struct Predecessor {
    dir: NodeDir,
    genesis: Genesis,
    ledger: Ledger,
    names: Names,
    /// The last agreed snapshot, and the round before which it was taken.
    snapshot: Option<(u64, RestorePoint)>,
    known: ModelHistory,
    weights: MemberWeights,
    may_drop_balances: bool,
}

impl Predecessor {
    /// Reads the state of the node in `dir`, which may be running.
    ///
    /// # Errors
    /// If `dir` has no node, the node has never run, or no clean snapshot is left.
    pub fn open(dir: &NodeDir) -> Result<Self, Error> {
        Self::open_with(dir, MemberWeights::default())
    }

    /// Like [`Self::open`], with a choice of `weights`.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_with(dir: &NodeDir, weights: MemberWeights) -> Result<Self, Error> {
        let LedgerView { genesis, ledger, names, .. } = LedgerView::open(dir)?;
        let points = Vec::from_iter(ledger.restore_points().keys().copied());
        let newest = points.last().copied().unwrap_or(0);
        // The status of a running node may lack the last conviction of its ledger.
        let has_all = |known: &ModelHistory| {
            let mut proven = ledger.convictions().recent().iter();
            proven.all(|it| {
                !it.offence.proves_update_false() || known.doubts.iter().any(|d| d.seat == it.seat)
            })
        };
        let read = || read_model_history(dir.path(), &genesis, newest).filter(has_all);
        let known = ledger.model_history().cloned().or_else(read);
        let known = known.unwrap_or_else(|| model_history_in(dir.path(), &ledger));
        let round = match weights {
            MemberWeights::LastClean => last_clean_point(&known, &points)?,
            MemberWeights::AfterRounds(Some(round)) => round,
            _ => newest,
        };
        let snapshot = ledger.restore_points().get(&round).map(|point| (round, *point));
        Ok(Self {
            dir: dir.clone(),
            genesis,
            ledger,
            names,
            snapshot,
            known,
            weights,
            may_drop_balances: false,
        })
    }

    /// Whether a successor may leave out the smallest balances, if its genesis file has no room for
    /// all. By default, its founding then fails.
    #[must_use]
    pub fn drop_small_balances(self, may_drop_balances: bool) -> Self {
        Self { may_drop_balances, ..self }
    }

    /// The directory of its node.
    pub fn dir(&self) -> &NodeDir {
        &self.dir
    }

    /// Its identity.
    pub fn federation(&self) -> Hash {
        self.ledger.rules().federation
    }

    /// The height of the last block that the node knows.
    pub fn height(&self) -> u64 {
        self.ledger.height()
    }

    /// The round before which the last agreed snapshot was taken; 0 for the initial weights.
    pub fn round(&self) -> u64 {
        self.snapshot.map_or(0, |(round, _)| round)
    }

    /// Whether nothing has trained that snapshot. A successor then draws new initial weights.
    pub fn has_random_weights(&self) -> bool {
        self.genesis.federation.initial_weights.is_none() && self.known.is_untrained(self.round())
    }

    /// The directories and weights of the datasets in its mixture, which a successor inherits.
    pub fn mixture(&self) -> Vec<(PathBuf, u32)> {
        let history = node_history(self.dir.path());
        let sources = self.ledger.sources().into_iter();
        sources.map(|source| (history.bundle_dir(source.bundle), source.weight)).collect()
    }

    /// Its public corpora with their datasets. Each keeps its owner, if that is among `members`.
    pub(super) fn corpora(
        &self,
        members: &[GenesisMember],
    ) -> Result<Vec<(RequestedCorpus, PathBuf)>, Error> {
        let history = node_history(self.dir.path());
        let is_named = self.ledger.charter().corpora.named().is_some();
        let mut corpora = Vec::new();
        for entry in self.ledger.corpora() {
            let Some(bundle) = entry.bundle else { continue };
            let dir = match self
                .dataset_dir()?
                .filter(|_| Some(bundle) == self.genesis.federation.data_bundle)
            {
                Some(dir) => dir,
                None => history.require_bundle(bundle).map(|()| history.bundle_dir(bundle))?,
            };
            let owner = self.ledger.members().get(entry.owner).map(|member| member.key);
            let owner = owner.filter(|key| members.iter().any(|member| member.key == *key));
            let mut corpus = RequestedCorpus::from_name(&entry.name);
            corpus.weight = Some(entry.weight.get());
            corpus.name = is_named.then_some(entry.name);
            corpus.license = entry.license;
            corpus.owner = owner.map(|key| key.to_string());
            corpora.push((corpus, dir));
        }
        Ok(corpora)
    }

    /// The member with this name or key, with its last grant and its addresses in the genesis file.
    ///
    /// # Errors
    /// If a name belongs to no member, to two, or to one that was removed or convicted.
    pub fn member(&self, name: &str) -> Result<GenesisMember, Error> {
        let member = self.names.member(&self.ledger, name)?;
        let described = self.describe(member);
        let Some(exclusion) = self.exclusion(member) else { return Ok(described) };
        let GenesisMember { name, key, .. } = described;
        let remedy = format!(
            "leave it out, or admit it anew with {} {name}={key}",
            named("GenesisConfig::members")
        );
        Err(Diagnostic::new(format!("{name} {exclusion}")).with_remedy(remedy).into())
    }

    /// Why a member may not train in the old federation, if it may not.
    fn exclusion(&self, member: &Member) -> Option<String> {
        match self.ledger.convictions().suspended_for(member.seat) {
            Some(offence) => {
                Some(format!("was convicted in the old federation, because {offence}"))
            }
            None => member.is_removed().then(|| "was removed from the old federation".into()),
        }
    }

    /// The member whose node this is, at the addresses that the node has announced unless the
    /// genesis file has some.
    pub(super) fn own_member(&self, key: PeerId) -> Option<GenesisMember> {
        let mut member = self.describe(self.ledger.members().by_key(&key)?);
        if member.addresses.is_empty() {
            let listed = MemberList::read(self.dir.path()).map(|list| list.members);
            let own = listed.into_iter().flatten().filter(|listed| listed.key == key);
            member.addresses = own.flat_map(|it| it.addresses).map(|it| it.to_string()).collect();
        }
        Some(member)
    }

    fn describe(&self, member: &Member) -> GenesisMember {
        let founder = self.genesis.members.get(member.seat.0 as usize);
        let mut described = GenesisMember {
            name: self.names.name(&member.key),
            key: member.key,
            addresses: founder.map(|founder| founder.addresses.clone()).unwrap_or_default(),
            ..GenesisMember::default()
        };
        self.restore_grant(&mut described);
        described
    }

    /// Gives `member` the grant that its key had, if it had one.
    pub(super) fn restore_grant(&self, member: &mut GenesisMember) {
        let old = self.ledger.members().by_key(&member.key).filter(|old| !old.is_removed());
        let Some(Member { grant, .. }) = old else { return };
        member.votes = grant.votes;
        member.shares = grant.shares;
        member.private = grant.is_private;
    }

    /// Warns of the balances and grants that `successor` has changed. That is no error, because its
    /// founder chooses the members, and may know later blocks than this node.
    ///
    /// # Errors
    /// Those of [`Self::check_privacy`].
    pub(crate) fn compare_with(&self, successor: &Genesis, dir: &NodeDir) -> Result<(), Error> {
        self.check_privacy(successor, dir)?;
        for GenesisMember { name, key, .. } in &successor.members {
            if let Some(why) = self.ledger.members().by_key(key).and_then(|it| self.exclusion(it)) {
                tracing::warn!("{name} is a member again, although it {why}");
            }
        }
        let own = self.dir.signing_key()?.public_key();
        let members = self.ledger.members().invited().filter(|member| !member.is_removed());
        let members = Vec::from_iter(members.map(|member| self.describe(member)));
        let balances = balance_differences(&self.ledger.final_balances(), successor, &own);
        for line in grant_differences(&members, &successor.members).into_iter().chain(balances) {
            tracing::warn!("compared with block {} of the old federation: {line}", self.height());
        }
        Ok(())
    }

    /// Fails if this node's member was private, and `successor` does not continue its budget.
    /// If it is not private in both, its new `dir` has no budget left, in case it becomes so.
    pub(super) fn check_privacy(&self, successor: &Genesis, dir: &NodeDir) -> Result<(), Error> {
        let Some(key) = self.genesis.privacy_breach(self.begun_steps(), successor) else {
            return Ok(());
        };
        let message = format!("with its `{key}`, the successor would renew the privacy budget");
        let own = self.dir.signing_key()?.public_key();
        let is_private = self.ledger.members().by_key(&own).is_some_and(|it| it.grant.is_private);
        if !is_private || successor.members.iter().any(|it| it.key == own && !it.private) {
            tracing::warn!("{message}, so private members refuse it");
            return KeptLimit::new(dir.path()).exhaust_after(self.dir.path());
        }
        Err(Diagnostic::new(format!("{message} of this private member"))
            .with_remedy(format!(
                "have it founded with the old settings, from a directory that has the last block. \
                 To spend a second budget, copy only your key, and join without {}",
                named("previous_dir")
            ))
            .into())
    }

    /// The inner steps for which a member may have released updates: up to the open round's last.
    fn begun_steps(&self) -> u64 {
        let open = self.ledger.rounds().get(self.ledger.open_round());
        open.map_or(u64::MAX, |it| it.plan.first_step.saturating_add(it.plan.steps))
    }

    /// Loads the weights of the last agreed snapshot.
    #[doc(hidden)]
    pub fn model(&self) -> Result<InitialModel, Error> {
        let history = node_history(self.dir.path());
        let round = self.round();
        if let Some((_, point)) = self.snapshot {
            let missing = |_| {
                Diagnostic::new(format!(
                    "{} has no intact copy of the last agreed snapshot, before round {round}",
                    self.dir.path().display()
                ))
                .with_remedy(
                    "run its node until it has caught up, or continue from another member's \
                     directory",
                )
            };
            verify_blob(&history.snapshot_path(round), point.snapshot.blob).map_err(missing)?;
        }
        let mut files = model_files(&self.genesis, &history)?;
        neuroshard_run::job::training_texts(&self.genesis, &history, &files)?.attach(&mut files);
        let Self { known, weights, .. } = self;
        let before = Lineage::from_attachments(&files)?;
        let lineage =
            lineage_with_history(before.clone(), self.federation(), known, round, *weights);
        if lineage != before {
            lineage.attach(&mut files);
        }
        let snapshot = AgreedModel::from_snapshot(&self.genesis, &history, round, files)?;
        Ok(InitialModel::from_snapshot(snapshot, self.dataset_dir()?.as_deref()))
    }

    /// The genesis dataset or, if an amendment has dropped that, the one with the most weight among
    /// those with a chat template, or else among all.
    fn dataset_dir(&self) -> Result<Option<PathBuf>, Error> {
        let history = node_history(self.dir.path());
        let original = self.genesis.federation.data_bundle;
        let rank = |source: &&DataSource| {
            let manifest = Manifest::load(&history.bundle_dir(source.bundle));
            let has_template = manifest.is_ok_and(|it| it.tokenizer_settings.is_some());
            (Some(source.bundle) == original, has_template, source.weight)
        };
        match self.ledger.sources().iter().max_by_key(rank) {
            Some(source) if Some(source.bundle) != original => {
                history.require_bundle(source.bundle)?;
                Ok(Some(history.bundle_dir(source.bundle)))
            }
            _ => Ok(with_local_data(&self.genesis, &history)?.data.dir),
        }
    }

    /// The successor's settings, without members and bundles. `tokens` and `inner_steps` replace
    /// the remaining budget and the old H.
    pub(super) fn settings(
        &self,
        tokens: Option<f64>,
        inner_steps: Option<u64>,
    ) -> Result<Genesis, Error> {
        let rules = self.ledger.rules();
        let charter = self.ledger.charter();
        let size = self.snapshot.map_or(0, |(_, point)| point.size);
        let mut next = self.genesis.clone();
        next.members.clear();
        next.corpora.clear();
        next.model = self.genesis.model_at(size)?;
        next.data.dir = self.dataset_dir()?;
        next.economy = charter.economy;
        next.economy.round_pay = Amount(rules.scale_work(charter.economy.round_pay.0, size, 0));
        next.balances = largest_balances(self.ledger.final_balances(), self.may_drop_balances)?;
        let federation = &mut next.federation;
        federation.seed = (federation.seed + 1) % (1 << 63);
        federation.dataset = None;
        federation.data_bundle = None;
        federation.initial_weights = None;
        federation.initial_adapter = None;
        federation.model_files = None;
        federation.volunteer_totals =
            Some(self.ledger.volunteer_totals()).filter(|it| it.updates > 0);
        let privacy_steps = self.genesis.privacy_steps().after(self.begun_steps());
        federation.privacy_steps = self.genesis.privacy.is_on().then_some(privacy_steps);
        federation.audit_percent = charter.audit_percent;
        federation.byzantine_fraction = self.chosen_fraction();
        federation.max_growths = federation.max_growths.map(|most| most.saturating_sub(size));
        self.resize_rounds(&mut next, inner_steps.unwrap_or(charter.inner_steps).max(1));
        self.continue_schedule(&mut next, tokens)?;
        Ok(next)
    }

    /// f, unless it has only followed the number of trainers, as the successor's will.
    fn chosen_fraction(&self) -> Option<f64> {
        let fraction = self.ledger.charter().byzantine_fraction;
        let is_default = !self.ledger.rules().flags.has_explicit_fraction
            && [ByzantineFraction::ZERO, ByzantineFraction::THIRD].contains(&fraction);
        (!is_default).then(|| f64::from(fraction.0) / f64::from(ByzantineFraction::ONE))
    }

    /// Sets H, and what an amendment of H scales with it.
    fn resize_rounds(&self, next: &mut Genesis, inner_steps: u64) {
        let rules = self.ledger.rules();
        let scale = |seconds: u64| {
            seconds.saturating_mul(inner_steps).div_ceil(rules.first_charter.inner_steps)
        };
        next.outer.inner_steps = inner_steps;
        next.outer.overlap_steps = next.outer.overlap_steps.min(inner_steps - 1);
        let federation = &mut next.federation;
        federation.span_steps = rules.span_rounds.saturating_mul(inner_steps);
        federation.round_s = federation.round_s.map(scale);
        federation.slowest_round_s = federation.slowest_round_s.map(scale);
    }

    /// Sets the budget, and the part of the learning-rate schedule that follows the snapshot.
    fn continue_schedule(&self, next: &mut Genesis, tokens: Option<f64>) -> Result<(), Error> {
        let charter = self.ledger.charter();
        let batch_tokens = self.ledger.rules().batch_tokens as f64;
        let batches = self.snapshot.map_or(0, |(_, point)| point.batches);
        let left = charter.total_batches.saturating_sub(batches) as f64 * batch_tokens;
        let tokens = tokens.unwrap_or(left);
        if tokens < 1.0 {
            let reason = "the run has used its budget; give the successor one of its own";
            return Err(Error::invalid("federation.tokens", reason));
        }
        // Like an amendment, another budget stretches the whole schedule.
        let done = batches as f64 * batch_tokens;
        let steps = self.genesis.train.steps;
        let step = ((steps as f64 * done / (done + tokens)) as u64).min(steps - 1);
        if let Some(peak) = charter.lr {
            next.optim.min_lr = (next.optim.min_lr * peak.get() / next.optim.lr).min(peak.get());
            next.optim.lr = peak.get();
        }
        next.optim = remaining_schedule(&next.optim, step, steps);
        next.train.steps = (steps - step).next_multiple_of(next.outer.inner_steps);
        next.federation.tokens = Some(tokens);
        // New layers would learn little while the learning rate falls.
        let is_decaying = next.optim.is_decaying(next.outer.inner_steps, next.train.steps);
        if next.max_growths() == 0 || is_decaying {
            next.federation.max_growths = None;
            next.federation.growth_rounds = None;
        }
        Ok(())
    }
}

/// The schedule whose first step is `step` of `steps` in `optim`. An unfinished warm-up starts
/// again, but ends as early. A cosine that has begun is a new, lower cosine.
fn remaining_schedule(optim: &optim::Config, step: u64, steps: u64) -> optim::Config {
    let peak_steps = optim.constant_steps(steps);
    let mut rest = optim.clone();
    rest.finetune_from = optim.finetune_from.map(|_| 0);
    rest.warmup_steps = peak_steps.start.saturating_sub(step);
    if optim.schedule == Schedule::Wsd && step < peak_steps.end {
        rest.decay_steps = steps.saturating_sub(peak_steps.end);
    } else if step >= peak_steps.start {
        rest.lr = optim.learning_rate(step, steps).max(optim.min_lr);
        if optim.schedule == Schedule::Wsd {
            rest.schedule = Schedule::Linear;
            rest.decay_steps = 0;
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(schedule: Schedule) -> optim::Config {
        optim::Config { lr: 1.0, min_lr: 0.1, warmup_steps: 10, schedule, ..Default::default() }
    }

    #[test]
    fn the_remaining_schedule_has_the_old_rates_after_the_warm_up() {
        for schedule in [Schedule::Constant, Schedule::Wsd, Schedule::Linear] {
            let old = config(schedule);
            for done in [0, 4, 10, 50, 80, 93, 99] {
                let rest = remaining_schedule(&old, done, 100);
                for step in done.max(10)..100 {
                    let rate = rest.learning_rate(step - done, 100 - done);
                    let expected = old.learning_rate(step, 100);
                    assert!((rate - expected).abs() < 1e-12, "{schedule:?}, {done}, {step}");
                }
            }
        }
    }

    #[test]
    fn a_cosine_continues_from_its_rate_to_its_end() {
        let old = config(Schedule::Cosine);
        let rest = remaining_schedule(&old, 55, 100);
        assert!((rest.learning_rate(0, 45) - 0.55).abs() < 1e-12);
        assert!((rest.learning_rate(45, 45) - 0.1).abs() < 1e-12);
    }
}
