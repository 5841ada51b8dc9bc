//! `neuroshard bench federation`: what a round costs a member apart from training.

use std::path::PathBuf;

use serde_json::json;

use super::genesis::with_members;
use crate::aggregate::MAX_PEERS;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::config::{ScenarioFile, load_new_genesis};
use crate::crypto::PeerId;
use crate::files::ScratchDir;
use crate::genesis::{GenesisMember, TrafficForecast};
use crate::job::federation::{OverheadBench, PhaseCost, ProcessCosts};
use crate::plot::format_si;

/// Arguments of `bench federation`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  neuroshard bench federation --set model.preset=tiny --set codec.kind=sign
It needs disk space for two snapshots and the updates between them. If it is killed, remove
its directory neuroshard-*.")]
pub struct BenchArgs {
    /// Number of members, each of which sends a synthetic update in every round.
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=MAX_PEERS as i64))]
    members: u16,
    /// Number of the trainer's ranks. Only the slice of the first is computed.
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    ranks: u16,
    /// Set a value of [model], [codec], [aggregate], [outer] or [federation]. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Where to put the temporary files. Use the file system of the node's directory.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: &BenchArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let member = |index: u16| GenesisMember {
        name: format!("member-{index}"),
        key: PeerId::from_index(u64::from(index) + 1),
        ..GenesisMember::default()
    };
    let file = ScenarioFile::from_text("the defaults", "").with_defaults(ALLOW_ALL_MEMBERS);
    let file = with_members(file, (0..args.members).map(member).collect())?;
    let genesis = load_new_genesis(&file, &args.overrides)?;
    if genesis.outer.fragments > 1 {
        return Err("outer.fragments: leave it out; fragments do not change a round's cost".into());
    }
    let parameters = genesis.model.dims()?.parameters();
    let (traffic, disk) = (TrafficForecast::new(&genesis)?, rustix::fs::statvfs(&args.dir)?);
    let updates = u64::from(args.members) * (genesis.federation.snapshot_rounds + 2);
    let needed = 2 * traffic.snapshot_bytes + updates.saturating_mul(traffic.update_bytes);
    if needed > disk.f_bavail.saturating_mul(disk.f_frsize) {
        let (dir, needed) = (args.dir.display(), format_si(needed as f64, "B"));
        return Err(
            format!("--dir {dir}: this needs {needed}; choose a disk with more room").into()
        );
    }
    let dir = ScratchDir::create_in(&args.dir)?;
    let bench = OverheadBench::new(&genesis, dir.path())?;
    let (node, trainer) = (bench.node()?, bench.trainer(args.ranks.into())?);
    if args.json {
        out.json(&json!({ "parameters": parameters, "node": node, "trainer": trainer }))?;
        return Ok(CommandStatus::Done);
    }
    out.line(format_args!(
        "{} parameters, {} members, a snapshot every {} rounds; costs per round",
        format_si(parameters as f64, ""),
        args.members,
        genesis.federation.snapshot_rounds
    ))?;
    print_process("node", &node, parameters, out)?;
    print_process(&format!("trainer, rank 0 of {}", args.ranks), &trainer, parameters, out)?;
    Ok(CommandStatus::Done)
}

fn print_process(
    name: &str,
    costs: &ProcessCosts,
    parameters: u64,
    out: &mut Stdout,
) -> Result<(), Failure> {
    let columns = ["wall s", "core-s", "core-s/1B", "B/weight"].map(|it| format!("{it:>11}"));
    out.line(format_args!("\n{name:52}{} written", columns.concat()))?;
    let mut total = PhaseCost { phase: "total", wall_s: 0.0, cpu_s: 0.0, written_bytes: 0 };
    for cost in &costs.phases {
        total.wall_s += cost.wall_s;
        total.cpu_s += cost.cpu_s;
        total.written_bytes += cost.written_bytes;
    }
    let per_weight = |value: f64| value / parameters as f64;
    for &PhaseCost { phase, wall_s, cpu_s, written_bytes } in costs.phases.iter().chain([&total]) {
        let values = [wall_s, cpu_s, per_weight(cpu_s * 1e9), per_weight(written_bytes as f64)];
        out.line(format_args!("  {phase:50}{}", values.map(|it| format!("{it:>11.2}")).concat()))?;
    }
    let memory = costs.memory_bytes as f64;
    out.line(format_args!(
        "  memory: {} ({:.2} B/weight)",
        format_si(memory, "B"),
        per_weight(memory)
    ))
}

const ALLOW_ALL_MEMBERS: &str = "[federation]\nmax_members = 256\n";
