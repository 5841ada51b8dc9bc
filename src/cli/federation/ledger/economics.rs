//! `neuroshard ledger economics`: the expected reward of honest work and of each attack.

use std::path::PathBuf;

use crate::cli::federation::genesis;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::genesis::{Economics, Genesis};
use crate::protocol::Amount;

/// Arguments of `ledger economics`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A genesis file. Default: that of a new federation.
    #[arg(value_name = "GENESIS")]
    genesis: Option<PathBuf>,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let genesis = match &args.genesis {
        Some(file) => genesis::load(file)?,
        None => Genesis::default(),
    };
    let Some(economics) = Economics::new(&genesis) else {
        out.line("nothing is paid, because nothing is audited (federation.audit_percent = 0)")?;
        return Ok(CommandStatus::Done);
    };
    let Economics { span_pay, audit_percent, least_stake, spans_to_detection, .. } = economics;
    let (rounds, window_s) = (genesis.span_rounds(), genesis.federation.draw_window_s);
    out.line(format_args!(
        "a span pays              {} NEURO for {rounds} rounds",
        Amount(span_pay)
    ))?;
    out.line(format_args!("audits replay            {audit_percent} of 100 spans"))?;
    out.line(format_args!("fraud is detected after  {spans_to_detection:.0} spans on average"))?;
    out.line(format_args!(
        "rewards unlock after     {window_s} s or more, or after the span's audit"
    ))?;
    out.line(format_args!(
        "the deposit comes first  {} NEURO, {:.0} spans of pay",
        Amount(least_stake),
        least_stake as f64 / span_pay.max(1) as f64
    ))?;
    out.line(format_args!(
        "\n{:44} {:>10} {:>10}",
        "attack, in span rewards per attempt", "gain", "loss"
    ))?;
    for cheat in economics.cheats() {
        out.line(format_args!("{:44} {:>10.2} {:>10.2}", cheat.name, cheat.gain, cheat.loss))?;
    }
    out.line(format_args!(
        "\nA member that cheats from its first span has no deposit to slash yet. At best it \
         leaves\nafter {:.0} spans with the rewards of {:.1} spans on average, about a third of \
         what honest work\nearns in that time. Then it needs a new invitation.",
        spans_to_detection,
        economics.max_gain_of_new_attacker()
    ))?;
    Ok(CommandStatus::Done)
}
