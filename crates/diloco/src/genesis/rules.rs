//! Derives the ledger's rules from a genesis file.

use neuroshard_base::crypto::Hash;
use neuroshard_protocol::{
    AuditLot, ByzantineFraction, Charter, DEFAULT_VOLUNTEER_PERCENT, RuleFlags, Rules, audit_rate,
};

use super::Genesis;

impl Genesis {
    /// The ledger's rules. `outer_state` is the hash of the initial outer state, and
    /// `max_update_bytes` the largest update for each model size.
    pub fn rules(&self, outer_state: Hash, max_update_bytes: &[u64]) -> Rules {
        let federation = &self.federation;
        let round_s = federation.slowest_round_s.max(federation.round_s).unwrap_or(0);
        Rules {
            federation: self.hash(),
            first_charter: self.first_charter(),
            balances: self.balances.iter().map(|(key, amount)| (*key, amount.0)).collect(),
            volunteer_totals: federation.volunteer_totals.unwrap_or_default(),
            keeps_credits: federation.credits == Some(true),
            outer_state,
            batch_tokens: self.tokens_per_batch(),
            data: self.data_source(),
            max_rounds: self.max_rounds(),
            span_rounds: self.span_rounds(),
            snapshot_rounds: federation.snapshot_rounds,
            restore_points: federation.restore_points,
            flags: RuleFlags {
                has_explicit_fraction: federation.byzantine_fraction.is_some(),
                exempts_private: self.aggregate.exempts_private(),
                keeps_model_history: federation.model_history == Some(true),
            },
            round_ms: round_s.saturating_mul(1000),
            max_update_bytes: max_update_bytes.first().copied().unwrap_or(0),
            growth: self.growth_rules(max_update_bytes),
            max_members: federation.max_members,
            draw_window_s: federation.draw_window_s,
            audit_window_s: federation.audit_window_s,
        }
    }

    /// The founders, and the initial values of the settings that amendments can change.
    pub fn first_charter(&self) -> Charter {
        Charter {
            number: 0,
            first_round: 0,
            members: self.founders(),
            byzantine_fraction: self.byzantine_fraction(),
            model_size: 0,
            lr: None,
            total_batches: self.total_batches(),
            inner_steps: self.outer.inner_steps,
            audit_percent: self.federation.audit_percent,
            volunteer_percent: DEFAULT_VOLUNTEER_PERCENT,
            corpora: self.first_corpora(),
            economy: self.economy,
        }
    }

    /// The run's budget, in batches of all members together.
    pub fn total_batches(&self) -> u64 {
        match self.federation.tokens {
            Some(tokens) => (tokens / self.tokens_per_batch().max(1) as f64).ceil() as u64,
            None => self.train.steps.saturating_mul(self.total_shares()),
        }
    }

    /// With differential privacy, private members stop when their budget is spent. If the
    /// others do not form a quorum, so must the run, or a missed round would leave it waiting
    /// forever.
    pub(super) fn max_rounds(&self) -> Option<u64> {
        let public = self.founders().shares_where(|member| !member.grant.is_private);
        let has_public_quorum = self.byzantine_fraction().is_quorum(public, self.total_shares());
        let rounds = self.privacy_steps().left() / self.outer.inner_steps.max(1);
        (self.privacy.is_on() && !has_public_quorum).then_some(rounds)
    }

    /// The rounds of the run if every founder trains its whole grant. Absent or slow members make
    /// it longer, and new members shorter.
    pub fn rounds(&self) -> u64 {
        let per_round = self.outer.inner_steps.saturating_mul(self.total_shares());
        self.total_batches().div_ceil(per_round.max(1))
    }

    /// The maximum length of a span, in rounds.
    pub fn span_rounds(&self) -> u64 {
        self.federation.span_steps.div_ceil(self.outer.inner_steps.max(1))
    }

    /// The base audit rate at the start of the run, in percent.
    pub fn audit_percent(&self) -> u8 {
        self.federation.audit_percent
    }

    /// The spans of one member in the whole run.
    pub fn spans(&self) -> u64 {
        self.rounds().div_ceil(self.span_rounds().max(1)).max(1)
    }

    /// The expected number of audits of a span whose author has already earned the pay of
    /// `paid_spans` spans, from 0 to 1.
    pub fn audit_rate(&self, paid_spans: u64) -> f64 {
        // Only the ratio of the deposit to the pay matters, unless nothing is paid.
        let span_pay = self.economy.round_pay.0.min(1);
        let rate = audit_rate(self.audit_percent(), span_pay, paid_spans);
        rate as f64 / AuditLot::CERTAIN as f64
    }

    /// What the audits among honest founders are expected to add to the compute of the whole run,
    /// as a fraction of their training. Rewards for audits and uptime fill the deposits sooner, so
    /// this errs on the high side. Nobody audits a private founder.
    pub fn audit_overhead(&self) -> f64 {
        let public = self.founders().shares_where(|member| !member.grant.is_private);
        let spans = self.spans();
        let early = spans.min(SPANS_TO_BASE_RATE);
        let early_audits: f64 = (0..early).map(|paid| self.audit_rate(paid)).sum();
        let later_audits = (spans - early) as f64 * self.audit_rate(SPANS_TO_BASE_RATE);
        let audited = public as f64 / self.total_shares().max(1) as f64;
        audited * (early_audits + later_audits) / spans as f64
    }

    /// f at the start of the run.
    pub fn byzantine_fraction(&self) -> ByzantineFraction {
        initial_fraction(self.federation.byzantine_fraction, self.trainers())
    }

    /// Whether f is above 0, or will be once more members have joined.
    pub(super) fn may_distrust_updates(&self) -> bool {
        let federation = &self.federation;
        let most_trainers = self.trainers().max(federation.max_members as usize);
        initial_fraction(federation.byzantine_fraction, most_trainers) > ByzantineFraction::ZERO
    }
}

/// After this many paid spans, even an audit rate of 1% is the base rate.
const SPANS_TO_BASE_RATE: u64 = 200;

/// f for a new federation with this many trainers, unless its founders have `chosen` one.
fn initial_fraction(chosen: Option<f64>, trainers: usize) -> ByzantineFraction {
    match chosen {
        Some(f) => ByzantineFraction((f * f64::from(ByzantineFraction::ONE)).round() as u16),
        None if trainers >= 4 => ByzantineFraction::THIRD,
        None => ByzantineFraction::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::PeerId;

    use super::*;
    use crate::genesis::GenesisMember;
    use crate::genesis::tests::genesis;

    #[test]
    fn settings_in_steps_and_tokens_become_rounds_and_batches() {
        let mut genesis = genesis();
        genesis.outer.inner_steps = 30;
        genesis.train.steps = 300;
        let rules = |genesis: &Genesis| genesis.rules(Hash([0; 32]), &[0]);
        let first = rules(&genesis);
        assert_eq!((first.span_rounds, first.snapshot_rounds), (14, 6));
        assert_eq!((first.first_charter.total_batches, genesis.rounds()), (900, 10));
        assert_eq!((first.round_ms, first.max_rounds), (0, None));
        let mut private = genesis.clone();
        for member in &mut private.members {
            member.private = true;
        }
        assert_eq!(rules(&private).max_rounds, None);
        private.privacy.epsilon = Some(8.0);
        assert_eq!(rules(&private).max_rounds, Some(10));

        genesis.federation.tokens = Some(genesis.tokens_per_batch() as f64 * 90.5);
        genesis.federation.round_s = Some(60);
        genesis.federation.slowest_round_s = Some(90);
        let paced = rules(&genesis);
        assert_eq!((paced.first_charter.total_batches, genesis.rounds()), (91, 2));
        assert_eq!(paced.round_ms, 90_000);
    }

    #[test]
    fn the_defaults_follow_the_founders_batches() {
        let mut genesis = genesis();
        let key = PeerId::from_index(4);
        genesis.members.push(GenesisMember { key, shares: 0, ..GenesisMember::default() });
        let rules = |genesis: &Genesis| genesis.rules(Hash([0; 32]), &[0]);
        assert_eq!(rules(&genesis).first_charter.byzantine_fraction, ByzantineFraction::ZERO);
        genesis.members[3].shares = 5;
        let four = rules(&genesis);
        assert_eq!(four.first_charter.byzantine_fraction, ByzantineFraction::THIRD);
        assert_eq!(four.first_charter.total_batches, 8 * genesis.train.steps);
        assert_eq!(genesis.rounds(), genesis.train.steps / genesis.outer.inner_steps);
        assert!(!four.flags.has_explicit_fraction);
        genesis.federation.byzantine_fraction = Some(0.1);
        assert_eq!(rules(&genesis).first_charter.byzantine_fraction, ByzantineFraction(300));
        assert!(rules(&genesis).flags.has_explicit_fraction);
    }
}
