//! `neuroshard genesis plan`: the traffic and storage of federations of different sizes.

use std::path::PathBuf;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::plot::{format_duration, format_si};
use neuroshard_diloco::aggregate::MAX_PEERS;
use neuroshard_diloco::genesis::{
    Genesis, GenesisMember, NodeFootprint, TrafficForecast, UpdateFormat,
};
use neuroshard_diloco::history::frozen_file_bytes;
use neuroshard_protocol::{Amount, Rules, StorageBounds};
use serde::Serialize;
use serde_json::json;

use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::cli::values::positive;
use crate::config::{GenesisFile, load_new_genesis};
use crate::job::federation::with_members;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  neuroshard genesis plan --set model.preset=7b --set codec.kind=sign
docs/reference/cost-model.md explains the columns, and has such tables.")]
pub struct Args {
    /// Numbers of members.
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "4,16,64,256")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=MAX_PEERS as u64))]
    members: Vec<u64>,
    /// Bandwidths of a member's connection, in Mbit/s.
    #[arg(long, value_name = "MBIT/S,...", default_value = "100,1000,10000")]
    #[arg(value_delimiter = ',', value_parser = positive)]
    mbit: Vec<f64>,
    /// A config file in the format of a genesis file; members are optional.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set a value, such as model.preset=7b or codec.kind=sign. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<(), Failure> {
    let file = match &args.config {
        Some(path) => GenesisFile::read(path)?,
        None => GenesisFile::from_text("the defaults", ""),
    };
    // Validation needs a member, but its identity does not matter here.
    let member = GenesisMember { key: PeerId::from_index(1), ..GenesisMember::default() };
    let genesis = load_new_genesis(&with_members(file, vec![member])?, &args.overrides)?;
    let parameters = genesis.model.dims()?.parameters();
    let traffic = TrafficForecast::new(&genesis)?;
    let rules = genesis.rules(Hash([0; 32]), &[]);
    let rows = args.rows(&genesis, &rules, traffic)?;
    if args.json {
        return out.json(&json!({
            "parameters": parameters,
            "update_bytes": traffic.update_bytes,
            "snapshot_bytes": traffic.snapshot_bytes,
            "audited_share": audited_share(&genesis),
            "mbit": args.mbit,
            "federations": rows,
        }));
    }
    let bytes = |bytes: u64| format_si(bytes as f64, "B");
    out.line(format_args!(
        "{} parameters; a member's updates have {} a round, and a snapshot has {}",
        format_si(parameters as f64, ""),
        bytes(traffic.update_bytes),
        bytes(traffic.snapshot_bytes)
    ))?;
    let columns = ["members", "traffic", "memory", "ledger", "disk", "worst disk"];
    let bandwidths = args.mbit.iter().map(|mbit| format_si(mbit * 1e6, "bit/s"));
    out.line(row(columns.map(String::from).into_iter().chain(bandwidths)))?;
    for PlanRow { members, round_bytes, usual, worst, seconds } in rows {
        let sizes = [
            round_bytes,
            usual.memory_bytes,
            usual.ledger_bytes,
            usual.disk_bytes,
            worst.disk_bytes,
        ];
        let columns = [members.to_string()].into_iter().chain(sizes.map(bytes));
        out.line(row(columns.chain(seconds.into_iter().map(format_duration))))?;
    }
    print_formulas(&rules, out)?;
    let frozen = frozen_file_bytes(&genesis.model.dims()?);
    if frozen > 0 {
        out.line(format_args!("            both also have {} of frozen weights", bytes(frozen)))?;
    }
    print_audits(&genesis, out)?;
    out.line("\nThe rounds are those of --config and --set; --mbit does not choose them.")
}

/// The costs of one node in a federation of some size.
#[derive(Serialize)]
struct PlanRow {
    members: u64,
    /// Received in a round.
    round_bytes: u64,
    /// Without open audits, for the initial model.
    usual: NodeFootprint,
    /// Under any attack, for the largest model and the largest possible updates.
    worst: NodeFootprint,
    /// The transfers of a round, for each bandwidth.
    seconds: Vec<f64>,
}

impl Args {
    fn rows(
        &self,
        genesis: &Genesis,
        rules: &Rules,
        traffic: TrafficForecast,
    ) -> Result<Vec<PlanRow>, Failure> {
        let format = UpdateFormat::new(genesis)?;
        let largest = genesis.max_growths();
        let max_update = format.max_update_bytes().last().copied().unwrap_or(0);
        let max_snapshot = format.snapshot_bytes(largest);
        let footprint = |bounds, members, update_bytes, snapshot_bytes| {
            let mut node = NodeFootprint::new(bounds, members, update_bytes, snapshot_bytes);
            node.disk_bytes = node.disk_bytes.saturating_add(frozen_file_bytes(format.dims(0)));
            node
        };
        let row = |&members: &u64| {
            let traffic = TrafficForecast { members, ..traffic };
            let usual = StorageBounds::usual(rules, &rules.first_epoch, members);
            let worst = StorageBounds::worst(rules, &rules.first_epoch, members);
            PlanRow {
                members,
                round_bytes: traffic.round_bytes(),
                usual: footprint(usual, members, traffic.update_bytes, traffic.snapshot_bytes),
                worst: footprint(worst, members, max_update, max_snapshot),
                seconds: self.mbit.iter().map(|mbit| traffic.transfer_s(mbit * 1e6)).collect(),
            }
        };
        Ok(self.members.iter().map(row).collect())
    }
}

/// Prints how the columns follow from the number of members.
fn print_formulas(rules: &Rules, out: &mut Stdout) -> Result<(), Failure> {
    let usual = StorageBounds::usual(rules, &rules.first_epoch, 1);
    // The worst case is linear in the number of members, apart from the factor n for updates.
    let worst = |members| StorageBounds::worst(rules, &rules.first_epoch, members);
    let [none, one, two] = [0, 1, 2].map(worst);
    let rounds = two.updates / 2 - one.updates;
    out.line("\nfor n members, per node:")?;
    out.line("memory      300 MB + 2 n MB + 3 ledgers, for any model")?;
    out.line(format_args!(
        "disk        {} n updates + {} snapshots + ledger; up to as much again per open audit",
        usual.updates, usual.snapshots
    ))?;
    out.line(format_args!(
        "worst disk  ({} + {rounds} n) n updates + ({} + {} n) snapshots + ledger, under \
         any attack",
        one.updates - rounds,
        none.snapshots,
        one.snapshots - none.snapshots
    ))
}

/// Prints what audits add to a member's training.
fn print_audits(genesis: &Genesis, out: &mut Stdout) -> Result<(), Failure> {
    let percent = genesis.audit_percent();
    if percent == 0 {
        return out.line("audits      none");
    }
    out.line(format_args!(
        "audits      replays add {:.1}% to the compute of {} span{}; a member's audit rate falls \
         from {:.0}% to {percent}%",
        100.0 * audited_share(genesis),
        spans(genesis),
        if spans(genesis) == 1 { "" } else { "s" },
        100.0 * audit_rate(genesis, 0)
    ))
}

/// The expected share of an honest founder's spans that the others replay over the whole run.
/// Rewards for audits and uptime fill its deposit sooner, so this errs on the high side.
pub fn audited_share(genesis: &Genesis) -> f64 {
    let spans = spans(genesis);
    let early = spans.min(SPANS_TO_BASE_RATE);
    let early_draws: f64 = (0..early).map(|paid| audit_rate(genesis, paid)).sum();
    let later_draws = (spans - early) as f64 * audit_rate(genesis, SPANS_TO_BASE_RATE);
    (early_draws + later_draws) / spans as f64
}

/// The spans of one member in the whole run.
fn spans(genesis: &Genesis) -> u64 {
    genesis.rounds().div_ceil(genesis.span_rounds().max(1)).max(1)
}

/// The audit rate of a member whose deposit holds the pay of `paid` spans, as in
/// [`Ledger::audit_rate`](neuroshard_protocol::Ledger::audit_rate).
fn audit_rate(genesis: &Genesis, paid: u64) -> f64 {
    let base = f64::from(genesis.audit_percent()) / 100.0;
    if base == 0.0 || genesis.economy.round_pay == Amount(0) {
        return base;
    }
    base.max((2.0 / paid as f64).min(0.5))
}

/// After this many paid spans, even an audit rate of 1% is the base rate.
const SPANS_TO_BASE_RATE: u64 = 200;

fn row(columns: impl Iterator<Item = String>) -> String {
    columns.map(|column| format!("{column:>12}")).collect::<String>().split_off(4)
}
