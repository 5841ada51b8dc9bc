//! What a round of a federation costs a member's node and trainer, apart from training:
//! `cargo bench --bench suite -- round --set model.preset=125m`.
//!
//! It needs room in `target/tmp` for two snapshots and the updates between them.

mod loopback;
pub mod phases;

use clap::Parser;
use neuroshard::config::{GenesisFile, load_new_genesis};
use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::Genesis;
use phases::{OverheadBench, PhaseCost, ProcessCosts};

#[derive(Parser)]
struct Args {
    /// Number of members, each of which sends a synthetic update in every round.
    #[arg(long, default_value_t = 4)]
    members: u64,
    /// Number of the trainer's ranks. Only the slice of the first is computed.
    #[arg(long, default_value_t = 1)]
    ranks: usize,
    /// A setting of the genesis file. Can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Set by `cargo bench`. Without it, this is a test with a small model.
    #[arg(long, hide = true)]
    bench: bool,
}

pub fn main() {
    let Args { members, ranks, mut overrides, bench: is_measured } = Args::parse();
    if !is_measured {
        let small = ["model.vocab=256", "federation.snapshot_rounds=2"];
        overrides = small.map(String::from).into();
    }
    let genesis = genesis(members, &overrides);
    let parameters = genesis.model.dims().unwrap().parameters() as f64;
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let bench = OverheadBench::new(&genesis, dir.path()).unwrap();

    let rounds = genesis.federation.snapshot_rounds;
    println!("{parameters} parameters, {members} members, a snapshot every {rounds} rounds");
    let node = report("node", &bench.node().unwrap(), parameters);
    let trainer = report("trainer, rank 0", &bench.trainer(ranks).unwrap(), parameters);
    // Four updates of 2.127 bits per weight, and half a snapshot of eight bytes.
    assert!(is_measured || (node - 5.06).abs() < 0.01 && trainer < 0.27);
}

/// The genesis file of a federation with the default settings, apart from `overrides`.
pub fn genesis(members: u64, overrides: &[String]) -> Genesis {
    let member = |i| format!("[[members]]\nname = 'm{i}'\nkey = '{}'\n", PeerId::from_index(i));
    let text = String::from_iter((1..=members).map(member)) + "[federation]\nmax_members = 256\n";
    load_new_genesis(&GenesisFile::from_text("defaults", &text), overrides).unwrap()
}

/// Prints the costs per round. Returns the bytes written per weight.
fn report(name: &str, costs: &ProcessCosts, parameters: f64) -> f64 {
    let columns = ["wall s", "core-s", "core-s/1B", "B/weight"].map(|it| format!("{it:>11}"));
    println!("\n{name:52}{} written", columns.concat());
    let mut total = PhaseCost { phase: "total", wall_s: 0.0, cpu_s: 0.0, written_bytes: 0 };
    for cost in &costs.phases {
        total.wall_s += cost.wall_s;
        total.cpu_s += cost.cpu_s;
        total.written_bytes += cost.written_bytes;
    }
    for &PhaseCost { phase, wall_s, cpu_s, written_bytes } in costs.phases.iter().chain([&total]) {
        let values = [wall_s, cpu_s, cpu_s * 1e9 / parameters, written_bytes as f64 / parameters];
        println!("  {phase:50}{}", values.map(|it| format!("{it:>11.2}")).concat());
    }
    let memory = costs.memory_bytes as f64;
    println!("  memory: {:.0} MB ({:.2} B/weight)", memory / 1e6, memory / parameters);
    total.written_bytes as f64 / parameters
}
