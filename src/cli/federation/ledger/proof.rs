//! `neuroshard ledger prove|check`: light-client proofs.

use std::path::PathBuf;

use super::{Names, signing_key};
use crate::cli::federation::genesis;
use crate::cli::output::Stdout;
use crate::cli::{CommandStatus, Failure};
use crate::genesis::Genesis;
use crate::protocol::{Amount, LightProof, Member, Quorum};
use crate::{files, node};

/// Arguments of `ledger prove`.
#[derive(Debug, clap::Args)]
pub struct AccountProofArgs {
    /// The directory of a running node.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// A public key, or the name of a member. Default: the key of the node.
    #[arg(value_name = "KEY")]
    key: Option<String>,
    /// The file to write.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

/// Arguments of `ledger check`.
#[derive(Debug, clap::Args)]
pub struct ProofCheckArgs {
    /// A file written by `ledger prove`.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The genesis file of the federation.
    #[arg(long, value_name = "FILE")]
    genesis: PathBuf,
}

/// Runs `ledger prove`.
pub fn prove(args: &AccountProofArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let key = match &args.key {
        Some(text) => Names::read(&args.dir).find(text)?,
        None => signing_key(&args.dir, None)?.public_key(),
    };
    let (ledger, block, certificate) = node::read_decided_ledger(&args.dir)?;
    let proof = borsh::to_vec(&LightProof::new(&ledger, block, certificate, key))?;
    files::write_new(&args.out, &[MAGIC, &proof])?;
    out.line(format_args!("wrote the proof to {}, {} bytes", args.out.display(), proof.len()))?;
    Ok(CommandStatus::Done)
}

/// Runs `ledger check`.
pub fn check(args: &ProofCheckArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let (genesis, shown) = (genesis::load(&args.genesis)?, args.file.display());
    let bytes = std::fs::read(&args.file).map_err(|error| format!("{shown}: {error}"))?;
    let proof = bytes.strip_prefix(MAGIC).and_then(|bytes| borsh::from_slice(bytes).ok());
    let proof: LightProof =
        proof.ok_or_else(|| format!("{shown} is not a proof, or is corrupt"))?;
    let proved = proof.verify(genesis.hash(), Quorum::TwoThirds, &first_members(&genesis))?;
    out.line(format_args!("after block {}, {}", proved.height, proved.key))?;
    out.line(format_args!("balance     {} NEURO", Amount(proved.balance)))?;
    if let Some(member) = &proved.member {
        let (stake, deposit) = (Amount(member.stake), Amount(member.deposit));
        out.line(format_args!(
            "is a member with a stake of {stake} and a deposit of {deposit} NEURO"
        ))?;
    }
    for conviction in &proved.convictions {
        out.line(format_args!(
            "convicted   in round {}: {}",
            conviction.exchange, conviction.offence
        ))?;
    }
    Ok(CommandStatus::Done)
}

fn first_members(genesis: &Genesis) -> Vec<Member> {
    let members = genesis.members.iter();
    members.map(|member| Member { id: member.key, stake: member.stake }).collect()
}

const MAGIC: &[u8] = b"neuroshard proof 2\n";
