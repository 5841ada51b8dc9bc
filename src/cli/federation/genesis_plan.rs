//! `neuroshard genesis plan`: what an exchange would cost federations of different sizes.

use std::path::PathBuf;

use serde_json::json;

use super::genesis::with_members;
use crate::aggregate::MAX_PEERS;
use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::config::{ScenarioFile, load_genesis};
use crate::crypto::PeerId;
use crate::diloco;
use crate::genesis::{ExchangeForecast, GROUP_SIZE, GenesisMember, usual_update_bytes};
use crate::plot::{format_duration, format_si};

/// Arguments of `genesis plan`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  neuroshard genesis plan --set model.preset=7b --set codec.kind=sign
docs/SCALING.md explains the columns, and has such tables.")]
pub struct Args {
    /// Numbers of members.
    #[arg(
        long,
        value_name = "N,...",
        value_delimiter = ',',
        default_value = "4,16,64,256,1024,4096"
    )]
    members: Vec<u64>,
    /// Bandwidths of a member's connection, in Mbit/s.
    #[arg(
        long,
        value_name = "MBIT/S,...",
        value_delimiter = ',',
        default_value = "100,1000,10000"
    )]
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

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<(), Failure> {
    let file = match &args.config {
        Some(path) => ScenarioFile::read(path)?,
        None => ScenarioFile::from_text("the defaults", ""),
    };
    // Validation needs a member, but neither its identity nor the aggregation rule (which may need
    // several members) matters here.
    let member = GenesisMember { key: PeerId::from_index(1), ..GenesisMember::default() };
    let any_rule = ["rule=mean", "clip=none", "mix=none"].map(|set| format!("aggregate.{set}"));
    let overrides = [&args.overrides[..], &any_rule].concat();
    let genesis = load_genesis(&with_members(file, vec![member])?, &overrides)?;
    if let Some(wrong) = args.members.iter().find(|members| !(1..=MOST_MEMBERS).contains(*members))
    {
        return Err(format!("--members {wrong}: use 1 to {MOST_MEMBERS}").into());
    }
    if let Some(wrong) = args.mbit.iter().find(|mbit| !(mbit.is_finite() && **mbit > 0.0)) {
        return Err(format!("--mbit {wrong}: use a number above 0").into());
    }
    let dims = genesis.model.dims()?;
    let codec = genesis.codec.codec()?;
    let fragments = diloco::fragments(&dims, genesis.outer.fragments);
    let elements = fragments.iter().map(|part| part.layout.elements()).max().unwrap_or(0);
    let update = usual_update_bytes(codec.as_ref(), elements as u64);
    let forecast = |&members: &u64| ExchangeForecast::new(members, update);
    let forecasts: Vec<ExchangeForecast> = args.members.iter().map(forecast).collect();
    if args.json {
        let seconds = |forecast| args.seconds(forecast).collect::<Vec<f64>>();
        return out.json(&json!({
            "parameters": dims.parameters(),
            "fragments": fragments.len(),
            "update_bytes": update,
            "mbit": args.mbit,
            "exchanges": forecasts,
            "seconds": forecasts.iter().map(seconds).collect::<Vec<_>>(),
        }));
    }
    out.line(format_args!(
        "{} parameters in {} fragment{}; an update has {}",
        format_si(dims.parameters() as f64, ""),
        fragments.len(),
        if fragments.len() == 1 { "" } else { "s" },
        format_si(update as f64, "B")
    ))?;
    let columns = ["members", "groups", "updates", "blocks", "signatures", "disk"];
    let bandwidths = args.mbit.iter().map(|mbit| format_si(mbit * 1e6, "bit/s"));
    out.line(row(columns.map(String::from).into_iter().chain(bandwidths)))?;
    for forecast in &forecasts {
        let bytes = |bytes: u64| format_si(bytes as f64, "B");
        let columns = [
            forecast.members.to_string(),
            forecast.groups.to_string(),
            bytes(forecast.update_bytes),
            bytes(forecast.block_bytes),
            forecast.signatures.to_string(),
            bytes(forecast.disk_bytes),
        ];
        out.line(row(columns.into_iter().chain(args.seconds(forecast).map(format_duration))))?;
    }
    Ok(())
}

impl Args {
    fn seconds(&self, forecast: &ExchangeForecast) -> impl Iterator<Item = f64> {
        self.mbit.iter().map(|mbit| forecast.seconds(mbit * 1e6))
    }
}

fn row(columns: impl Iterator<Item = String>) -> String {
    columns.map(|column| format!("{column:>12}")).collect::<String>().split_off(4)
}

/// The maximum number of groups that the aggregation rule can combine.
const MOST_MEMBERS: u64 = GROUP_SIZE * MAX_PEERS as u64;
