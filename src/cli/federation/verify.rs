//! `neuroshard audit verify`: checks a fraud proof offline.

use std::path::PathBuf;

use neuroshard_base::error_chain::one_line;
use serde_json::json;

use crate::cli::output::{Stdout, printable};
use crate::cli::{CommandStatus, Failure};
use crate::job::federation::{read_genesis, verify_proof_file};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A node keeps the proof of every conviction in DIR/proofs. Checking one needs no other file, no
network and no GPU. The keys and the federation's hash are proven, but the names of members are
those in the proof unless you pass --genesis.
Exit codes: 0 the proof holds, 1 it is invalid, 2 it cannot be checked.")]
pub struct Args {
    /// The fraud proof.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Reject the proof unless it is about the federation with this genesis file.
    #[arg(long, value_name = "FILE")]
    genesis: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let required = args.genesis.as_deref().map(read_genesis).transpose()?;
    let (proof, fraud) = match verify_proof_file(&args.file, required.as_ref()) {
        Ok(verified) => verified,
        Err(error) if error.is_verdict() => {
            let reason = one_line(&error);
            match args.json {
                true => out.json(&json!({ "valid": false, "reason": reason }))?,
                false => out.line(format_args!("INVALID     {}", printable(&reason)))?,
            }
            return Ok(CommandStatus::Failed);
        }
        Err(error) => return Err(error.into()),
    };
    let name = &proof.genesis.federation.name;
    let federation = proof.genesis.hash();
    // The federation's hash covers the keys of its founders.
    let is_founder = proof.genesis.members.iter().any(|member| member.key == fraud.signer);
    if args.json {
        out.json(&json!({
            "valid": true,
            "founder": is_founder,
            "fraud": fraud.to_string(),
            "member": required.as_ref().unwrap_or(&proof.genesis).member_name(&fraud.signer),
            "key": fraud.signer,
            "span_start": proof.transcript.id.span.first,
            "federation": federation,
            "federation_name": name,
        }))?;
    } else {
        // The names come from the file.
        out.line(format_args!("fraud       {}", printable(&fraud.to_string())))?;
        out.line(format_args!("signed by   {}", fraud.signer))?;
        if !is_founder {
            out.line("            not a founder: `ledger verify` shows whether it was a member")?;
        }
        out.line(format_args!("federation  {} ({federation})", printable(name)))?;
    }
    Ok(CommandStatus::Done)
}
