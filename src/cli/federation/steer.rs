//! `neuroshard node propose` and `node vote`: amendments to a running federation.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use super::datasets;
use super::ledger::{Names, sign_and_submit, signing_key};
use super::node::genesis_of;
use crate::aggregate::Clip;
use crate::cli::next::{command_line, next_commands};
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::crypto::PeerId;
use crate::job::federation::node_history;
use crate::node;
use crate::protocol::{
    Amendment, Amount, ByzantineFraction, LearningRate, Ledger, Member, Payload, Proposal,
    RulesUpgrade, TrainingChanges,
};

/// Arguments of `node propose`.
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("change").required(true).multiple(true),
    after_help = "\
Settings that can be amended: optim.lr, federation.tokens, outer.inner_steps,
federation.audit_percent, federation.byzantine_fraction, and all of [economy]."
)]
pub struct ProposeArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Change a setting of the genesis file, such as optim.lr=0.001. Can be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", group = "change")]
    settings: Vec<String>,
    /// Contribute this text or prepared dataset to the mixture, or change its weight there. All
    /// members can then read it.
    #[arg(long, value_name = "TEXT", group = "change")]
    data: Option<PathBuf>,
    /// Its share of the training sequences, relative to the other datasets; 0 removes it.
    #[arg(long, value_name = "N", requires = "data", default_value_t = 1)]
    weight: u32,
    /// Continue from the newest restore point at or before this round.
    #[arg(long, value_name = "ROUND", group = "change")]
    rollback: Option<u64>,
    /// Set the stake that a member was granted, in NEURO. Can be repeated.
    #[arg(long = "stake", value_name = "MEMBER=AMOUNT", group = "change")]
    stakes: Vec<String>,
    /// Remove a member. It keeps its earnings.
    #[arg(long, value_name = "MEMBER", group = "change")]
    remove: Option<String>,
    /// Reinstate a member that has defaulted in a dispute, and unlock its funds.
    #[arg(long, value_name = "MEMBER", group = "change")]
    reinstate: Option<String>,
    /// Let a member train on text that it does not share (docs/PRIVACY.md). It must have no unpaid
    /// spans.
    #[arg(long, value_name = "MEMBER", group = "change")]
    private: Option<String>,
    /// A member that gets the private member's text, and audits it. Can be repeated.
    #[arg(long = "auditor", value_name = "MEMBER", requires = "private")]
    auditors: Vec<String>,
    /// Upgrade to this version of the ledger's rules, instead of any other change.
    #[arg(long, value_name = "VERSION", group = "change", requires = "from_block")]
    #[arg(conflicts_with_all = ["settings", "data", "rollback", "stakes", "remove", "private"])]
    #[arg(conflicts_with = "reinstate")]
    rules_version: Option<u32>,
    /// The upgrade's activation block. All members must propose the same one.
    #[arg(long, value_name = "HEIGHT", requires = "rules_version")]
    from_block: Option<u64>,
}

/// Arguments of `node vote`.
#[derive(Debug, clap::Args)]
pub struct VoteArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The proposal to back. Without it, list the proposals, settings and restore points.
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// Withdraw this member's vote.
    #[arg(long, conflicts_with = "id")]
    withdraw: bool,
}

/// A member's view of its federation.
struct Voter<'a> {
    dir: &'a Path,
    ledger: Ledger,
    names: Names,
}

/// Runs `node propose`.
pub fn propose(args: &ProposeArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let voter = Voter::open(&args.dir)?;
    if let (Some(version), Some(block)) = (args.rules_version, args.from_block) {
        let (upgrade, key) = (RulesUpgrade { version, block }, signing_key(&args.dir, None)?);
        return sign_and_submit(
            &args.dir,
            &key,
            |height| Payload::Upgrade { upgrade, height },
            out,
        );
    }
    let mut amendment = Amendment::default();
    for setting in &args.settings {
        let set = set(&mut amendment, setting, &voter.ledger);
        set.map_err(|why| format!("--set {setting}: {why}"))?;
    }
    for stake in &args.stakes {
        let expected = || format!("--stake {stake}: expected MEMBER=AMOUNT, such as jena=2");
        let (member, amount) = stake.split_once('=').ok_or_else(expected)?;
        let (id, Amount(stake)) = (voter.first_key(member)?, amount.parse()?);
        amendment.stakes.push(Member { id, stake });
    }
    amendment.stakes.sort_by_key(|member| member.id);
    amendment.remove = args.remove.as_ref().map(|name| voter.first_key(name)).transpose()?;
    amendment.reinstate = args.reinstate.as_ref().map(|name| voter.first_key(name)).transpose()?;
    if let Some(member) = &args.private {
        let auditors = args.auditors.iter().map(|name| voter.first_key(name));
        amendment.private_member =
            Some((voter.first_key(member)?, auditors.collect::<Result<_, _>>()?));
    }
    amendment.rollback = args.rollback.map(|round| voter.restore_point(round)).transpose()?;
    let Some(text) = &args.data else { return voter.back(&amendment, out) };
    let own = voter.first_key(&signing_key(&args.dir, None)?.public_key().to_string())?;
    let before = voter.ledger.sources();
    amendment.training.sources =
        Some(datasets::with_text(&args.dir, before, text, args.weight, own, out)?);
    // A preparation can take hours.
    let voter = Voter::open(&args.dir)?;
    if voter.ledger.sources() != before {
        return Err("the mixture has changed meanwhile; propose it again".into());
    }
    voter.back(&amendment, out)
}

/// Runs `node vote`.
pub fn vote(args: &VoteArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let voter = Voter::open(&args.dir)?;
    if args.withdraw {
        let history = node_history(&args.dir);
        let requested = history.requested_bundles()?;
        requested.iter().try_for_each(|id| history.end_request(*id))?;
        let own = voter.ledger.members().get(&signing_key(&args.dir, None)?.public_key());
        if !requested.is_empty() && own.is_some_and(|member| member.proposes.is_none()) {
            out.line("the node no longer fetches the proposed data")?;
            return Ok(CommandStatus::Done);
        }
        return voter.submit(&Amendment::default(), out);
    }
    let Some(id) = &args.id else { return voter.list(out) };
    let sources = voter.find(id).and_then(|amendment| amendment.training.sources.as_deref());
    datasets::fetch_all(&args.dir, sources.unwrap_or_default(), out)?;
    // The others may have decided during the download.
    let voter = if sources.is_some() { Voter::open(&args.dir)? } else { voter };
    if let Some(amendment) = voter.find(id) {
        return voter.back(amendment, out);
    }
    if voter.ledger.last_amendment().is_some_and(|last| last.short_id() == *id) {
        out.line("this amendment has been accepted already")?;
        return Ok(CommandStatus::Done);
    }
    Err(format!("no open proposal has the ID {id}; omit the ID to list them").into())
}

impl<'a> Voter<'a> {
    fn open(dir: &'a Path) -> Result<Self, Failure> {
        let names = Names::read(dir).with_genesis(&genesis_of(dir)?);
        Ok(Self { dir, ledger: node::read_ledger(dir)?, names })
    }

    /// How an amendment names the member with this name or node key.
    fn first_key(&self, member: &str) -> Result<PeerId, Failure> {
        let id = self.names.find(member)?;
        Ok(self.ledger.members().get(&id).map_or(id, |member| member.first_key))
    }

    fn find(&self, id: &str) -> Option<&Amendment> {
        self.ledger.proposals().iter().map(|it| it.amendment).find(|it| it.short_id() == id)
    }

    /// The newest restore point at or before `round` whose file this node can serve.
    fn restore_point(&self, round: u64) -> Result<u64, Failure> {
        let points = self.stored_restore_points();
        let found = points.iter().copied().rfind(|point| *point <= round);
        found.ok_or_else(|| {
            let remedy = match points.first() {
                Some(oldest) => format!("the oldest is at round {oldest}"),
                None => "there is none yet".to_owned(),
            };
            format!("--rollback {round}: this node has no such early restore point; {remedy}")
                .into()
        })
    }

    fn stored_restore_points(&self) -> Vec<u64> {
        let (history, points) = (node_history(self.dir), self.ledger.restore_points().keys());
        points.copied().filter(|point| history.snapshot_path(*point).exists()).collect()
    }

    /// Checks an amendment, votes for it, and says what follows.
    fn back(&self, amendment: &Amendment, out: &mut Stdout) -> Result<CommandStatus, Failure> {
        self.ledger.examine_amendment(amendment).map_err(|why| format!("cannot amend: {why}"))?;
        self.check_robustness(amendment)?;
        self.describe(amendment, out)?;
        if amendment.rollback.is_some_and(|it| !self.stored_restore_points().contains(&it)) {
            tracing::warn!(
                "this node lacks that snapshot; training waits until a member serves it"
            );
        }
        let own = self.ledger.members().get(&signing_key(self.dir, None)?.public_key());
        let earlier = own.and_then(|member| member.proposes.as_deref());
        if earlier != Some(amendment) {
            self.submit(amendment, out)?;
        }
        if let Some(earlier) = earlier.filter(|earlier| *earlier != amendment) {
            out.line(format_args!("this replaces your vote for {}", earlier.short_id()))?;
        }
        let after = Self::open(self.dir)?;
        match after.ledger.proposals().iter().find(|it| it.amendment == amendment) {
            Some(proposal) => {
                out.line(after.backing(proposal))?;
                let vote = command_line(["node", "vote", "--dir", "DIR", &amendment.short_id()]);
                next_commands(out, &[("the others vote with", vote)])?;
            }
            None if after.ledger.last_amendment() == Some(amendment) => out.line("accepted")?,
            None => return Err("another amendment was accepted first; propose it again".into()),
        }
        Ok(CommandStatus::Done)
    }

    fn submit(&self, amendment: &Amendment, out: &mut Stdout) -> Result<CommandStatus, Failure> {
        let payload = |height| Payload::Propose { amendment: Box::new(amendment.clone()), height };
        sign_and_submit(self.dir, &signing_key(self.dir, None)?, payload, out)
    }

    /// Refuses what `genesis new` would: an f that the aggregation rule could not honour.
    fn check_robustness(&self, amendment: &Amendment) -> Result<(), Failure> {
        let Amendment { byzantine_fraction, stakes, .. } = amendment;
        let fraction = byzantine_fraction.unwrap_or(self.ledger.byzantine_fraction());
        if fraction == ByzantineFraction::ZERO
            || (byzantine_fraction.is_none() && stakes.is_empty())
        {
            return Ok(());
        }
        if genesis_of(self.dir)?.aggregate.clip == Clip::None {
            return Err("with aggregate.clip = \"none\", byzantine_fraction must stay 0".into());
        }
        let members = self.ledger.members().iter();
        let members =
            members.filter(|(_, it)| it.is_validator() && amendment.remove != Some(it.first_key));
        let stakes = Vec::from_iter(members.map(|(id, member)| {
            let granted = stakes
                .iter()
                .find(|it| it.id == member.first_key)
                .map_or(member.granted, |it| it.stake);
            (member.stake - member.granted + granted, id)
        }));
        let all: u64 = stakes.iter().map(|(stake, _)| stake).sum();
        match stakes.iter().find(|(stake, _)| 2 * stake >= all) {
            None => Ok(()),
            Some((_, id)) => Err(format!(
                "{} would have half of the stake or more, so the others could not outvote its \
                 updates; give it less, or set federation.byzantine_fraction=0",
                self.names.name(id)
            )
            .into()),
        }
    }

    fn describe(&self, amendment: &Amendment, out: &mut Stdout) -> Result<(), Failure> {
        out.line(format_args!("proposal {}", amendment.short_id()))?;
        // Members choose their names, so a name alone could be another's.
        let name = |id: &_| format!("{} (key {:.16})", self.names.name(id), id.to_string());
        for line in amendment.describe(&self.ledger, &name) {
            out.line(format_args!("  {line}"))?;
        }
        Ok(())
    }

    fn backing(&self, proposal: &Proposal<'_>) -> String {
        let names =
            Vec::from_iter(proposal.backers.iter().map(|id| self.names.name(id))).join(", ");
        let percent = 100.0 * proposal.stake as f64 / self.ledger.all_stake() as f64;
        format!("  backed by {names}: {percent:.1}% of the stake; it needs more than two thirds")
    }

    fn list(&self, out: &mut Stdout) -> Result<CommandStatus, Failure> {
        let (ledger, genesis) = (&self.ledger, genesis_of(self.dir)?);
        let rules = ledger.next_rules();
        let training = TrainingChanges {
            lr: rules.lr.or(Some(LearningRate::new(genesis.optim.lr))),
            total_batches: Some(rules.total_batches),
            inner_steps: Some(rules.inner_steps),
            audit_percent: Some(rules.audit_percent),
            sources: Some(ledger.sources().to_vec()),
        };
        let byzantine_fraction = Some(ledger.byzantine_fraction());
        let current = Amendment { byzantine_fraction, training, ..Amendment::default() };
        out.line(format_args!("settings in round {}", ledger.open_round()))?;
        for line in current.describe(ledger, &|id| self.names.name(id)) {
            out.line(format_args!("  {line}"))?;
        }
        let points = Vec::from_iter(self.stored_restore_points().iter().map(u64::to_string));
        let points = if points.is_empty() { "none".to_owned() } else { points.join(", ") };
        out.line(format_args!("restore points (rounds): {points}"))?;
        let proposals = ledger.proposals();
        for proposal in &proposals {
            self.describe(proposal.amendment, out)?;
            out.line(self.backing(proposal))?;
        }
        if proposals.is_empty() {
            out.line("no amendment is proposed")?;
        }
        for (id, member) in ledger.members() {
            if let Some(RulesUpgrade { version, block }) = member.upgrade {
                let name = self.names.name(id);
                out.line(format_args!(
                    "{name} proposes --rules-version {version} --from-block {block}"
                ))?;
            }
        }
        Ok(CommandStatus::Done)
    }
}

/// Adds `KEY=VALUE` to an amendment.
fn set(amendment: &mut Amendment, setting: &str, ledger: &Ledger) -> Result<(), Failure> {
    fn parse<T: FromStr>(text: &str, expected: &str) -> Result<T, Failure> {
        text.parse().map_err(|_| format!("expected {expected}").into())
    }
    let number = |text, range: std::ops::RangeInclusive<f64>| {
        let expected = format!("a number from {:?} to {:?}", range.start(), range.end());
        let number = parse(text, &expected)?;
        range
            .contains(&number)
            .then_some(number)
            .ok_or(Failure::from(format!("expected {expected}")))
    };
    let (key, text) = setting.split_once('=').ok_or("expected KEY=VALUE")?;
    let (training, rules) = (&mut amendment.training, ledger.rules());
    match key {
        "optim.lr" => training.lr = Some(LearningRate::new(number(text, LearningRate::RANGE)?)),
        "federation.tokens" => {
            let batches = number(text, 1.0..=1e18)? / rules.batch_tokens as f64;
            training.total_batches = Some(batches.ceil() as u64);
        }
        "outer.inner_steps" => training.inner_steps = Some(parse(text, "a whole number")?),
        "federation.audit_percent" => training.audit_percent = Some(parse(text, "0 to 100")?),
        "federation.byzantine_fraction" => {
            let units = (number(text, 0.0..=0.3334)? * f64::from(ByzantineFraction::ONE)).round();
            amendment.byzantine_fraction = Some(ByzantineFraction(units as u16));
        }
        "train.steps" => {
            return Err("the length of a running federation is federation.tokens".into());
        }
        _ => {
            let economy = amendment.economy.unwrap_or(rules.economy);
            let mut values = serde_json::to_value(economy)?;
            let value = key.strip_prefix("economy.").and_then(|key| values.get_mut(key));
            let value = value.ok_or_else(|| {
                let economy = economy.values().map(|(key, _)| format!("economy.{key}")).join(", ");
                format!(
                    "only these can be amended: optim.lr, federation.tokens, outer.inner_steps, \
                     federation.audit_percent, federation.byzantine_fraction, {economy}"
                )
            })?;
            *value =
                if value.is_number() { parse::<u8>(text, "0 to 50")?.into() } else { text.into() };
            amendment.economy = Some(serde_json::from_value(values)?);
        }
    }
    Ok(())
}
