//! `neuroshard data key`.

use std::path::PathBuf;

use neuroshard_base::crypto::SigningKey;

use super::super::output::Stdout;
use super::super::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Write the secret key to this file, which must not exist.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let key = SigningKey::create(&args.out)?;
    out.line(format_args!("public key   {}", key.public_key()))?;
    out.line(format_args!("written      {} (keep it secret)", args.out.display()))?;
    Ok(CommandStatus::Done)
}
