//! `neuroshard plan --members`: the traffic and storage of federations of different sizes.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::units::{format_duration, format_si};
use neuroshard_diloco::aggregate::MAX_PEERS;
use neuroshard_diloco::genesis::{Genesis, NodeFootprint, TrafficForecast, UpdateFormat};
use neuroshard_diloco::history::frozen_file_bytes;
use neuroshard_federation::preview_genesis;
use neuroshard_protocol::{Rules, StorageBounds};
use neuroshard_run::job::{Request, federation_settings};
use neuroshard_train::Run;
use serde::Serialize;
use serde_json::json;

use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::cli::terminal::count;
use crate::cli::values::positive;
use crate::config::RunConfig;
use crate::job::DeviceConfig;

/// The flags of `plan` that ask about a federation.
#[derive(Debug, clap::Args)]
pub struct ForecastArgs {
    /// Add a node's traffic, memory and disk in federations of these sizes. --config and --set
    /// then take a federation's settings. With only --mbit: 4,16,64,256.
    #[arg(long, value_name = "N,...", value_delimiter = ',', help_heading = "Federation")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=MAX_PEERS as u64))]
    #[arg(conflicts_with = "resume")]
    members: Vec<u64>,
    /// Bandwidths of a member's connection, in Mbit/s. With only --members: 100,1000,10000.
    #[arg(long, value_name = "MBIT/S,...", help_heading = "Federation")]
    #[arg(value_delimiter = ',', value_parser = positive, conflicts_with = "resume")]
    mbit: Vec<f64>,
}

/// The costs of a node, for each number of members.
pub struct FederationForecast {
    genesis: Genesis,
    rules: Rules,
    traffic: TrafficForecast,
    mbit: Vec<f64>,
    rows: Vec<PlanRow>,
}

impl ForecastArgs {
    pub fn is_given(&self) -> bool {
        !self.members.is_empty() || !self.mbit.is_empty()
    }

    /// The settings of a member's trainer in the federation that `request` asks for, and the costs
    /// of its node.
    pub fn forecast(
        &self,
        request: &Request,
        device: DeviceConfig,
    ) -> Result<(RunConfig, FederationForecast), Failure> {
        let genesis = preview_genesis(request)?;
        let config = RunConfig {
            run: Run::default(),
            model: genesis.model.clone().with_all_keys(),
            device,
            privacy: genesis.privacy,
            ..federation_settings(&genesis, Path::new("federation"))
        };
        let members = if self.members.is_empty() { &USUAL_MEMBERS[..] } else { &self.members };
        let mbit = if self.mbit.is_empty() { USUAL_MBIT.to_vec() } else { self.mbit.clone() };
        let traffic = TrafficForecast::new(&genesis)?;
        let rules = genesis.rules(Hash([0; 32]), &[]);
        let mut forecast = FederationForecast { genesis, rules, traffic, mbit, rows: Vec::new() };
        forecast.rows = forecast.rows_for(members)?;
        Ok((config, forecast))
    }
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

impl FederationForecast {
    pub fn to_json(&self) -> serde_json::Value {
        json!({
            "update_bytes": self.traffic.update_bytes,
            "snapshot_bytes": self.traffic.snapshot_bytes,
            "audited_share": self.genesis.audit_overhead(),
            "mbit": self.mbit,
            "sizes": self.rows,
        })
    }

    pub fn print(&self, out: &mut Stdout) -> Result<(), Failure> {
        let Self { genesis, rules, traffic, mbit, rows } = self;
        let bytes = |bytes: u64| format_si(bytes as f64, "B");
        out.line(format_args!(
            "a member's updates have {} a round, and a snapshot has {}",
            bytes(traffic.update_bytes),
            bytes(traffic.snapshot_bytes)
        ))?;
        let columns = ["members", "traffic", "memory", "ledger", "disk", "worst disk"];
        let bandwidths = mbit.iter().map(|mbit| format_si(mbit * 1e6, "bit/s"));
        out.line(row(columns.map(String::from).into_iter().chain(bandwidths)))?;
        for PlanRow { members, round_bytes, usual, worst, seconds } in rows {
            let sizes = [
                *round_bytes,
                usual.memory_bytes,
                usual.ledger_bytes,
                usual.disk_bytes,
                worst.disk_bytes,
            ];
            let columns = [members.to_string()].into_iter().chain(sizes.map(bytes));
            out.line(row(columns.chain(seconds.iter().copied().map(format_duration))))?;
        }
        print_formulas(rules, out)?;
        let frozen = frozen_file_bytes(&genesis.model.dims()?);
        if frozen > 0 {
            let frozen = bytes(frozen);
            out.line(format_args!("            both also have {frozen} of frozen weights"))?;
        }
        print_audits(genesis, out)?;
        out.line("\nThe rounds are those of `federation create` without --mbit.")
    }

    fn rows_for(&self, members: &[u64]) -> Result<Vec<PlanRow>, Failure> {
        let Self { genesis, rules, traffic, .. } = self;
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
            let traffic = TrafficForecast { members, ..*traffic };
            let usual = StorageBounds::usual(rules, &rules.first_charter, members);
            let worst = StorageBounds::worst(rules, &rules.first_charter, members);
            PlanRow {
                members,
                round_bytes: traffic.round_bytes(),
                usual: footprint(usual, members, traffic.update_bytes, traffic.snapshot_bytes),
                worst: footprint(worst, members, max_update, max_snapshot),
                seconds: self.mbit.iter().map(|mbit| traffic.transfer_s(mbit * 1e6)).collect(),
            }
        };
        Ok(members.iter().map(row).collect())
    }
}

/// Prints how the columns follow from the number of members.
fn print_formulas(rules: &Rules, out: &mut Stdout) -> Result<(), Failure> {
    let usual = StorageBounds::usual(rules, &rules.first_charter, 1);
    // The worst case is linear in the number of members, apart from the factor n for updates.
    let worst = |members| StorageBounds::worst(rules, &rules.first_charter, members);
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
        "audits      replays add {:.1}% to the compute of {}; a member's audit rate falls from \
         {:.1}% to {percent}%",
        100.0 * genesis.audit_overhead(),
        count(genesis.spans(), "span"),
        100.0 * genesis.audit_rate(0)
    ))?;
    if genesis.privacy.is_on() || !genesis.private_members().is_empty() {
        out.line("            that is for public members; nobody can audit a private one")?;
    }
    Ok(())
}

const USUAL_MEMBERS: [u64; 4] = [4, 16, 64, 256];
const USUAL_MBIT: [f64; 3] = [100.0, 1000.0, 10_000.0];

fn row(columns: impl Iterator<Item = String>) -> String {
    columns.map(|column| format!("{column:>12}")).collect::<String>().split_off(4)
}
