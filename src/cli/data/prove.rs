//! `neuroshard data check`.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use clap::ArgAction;
use neuroshard_base::crypto::Hash;
use neuroshard_data::{
    DOCUMENT_START, DataError, MASKED, MAX_PROOF_BYTES, Subset, check_proof, token_id,
};

use super::super::output::Stdout;
use super::super::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
pub struct CheckArgs {
    /// A proof file created by `prove`.
    proof: PathBuf,
    /// The dataset's root hash as printed by `data show` (64 hex digits).
    #[arg(long, value_name = "HASH")]
    root: Hash,
    /// Also print the sequence's tokens, masked ones in parentheses, with | between documents.
    #[arg(long, action = ArgAction::SetTrue)]
    tokens: bool,
}

pub fn check(args: &CheckArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let name = args.proof.display();
    let read = |source| DataError::Read { path: args.proof.clone(), source };
    let mut bytes = Vec::new();
    let file = File::open(&args.proof).map_err(read)?;
    file.take(MAX_PROOF_BYTES + 1).read_to_end(&mut bytes).map_err(read)?;
    let proven = check_proof(&bytes).map_err(|e| format!("{name}: {e}"))?;
    if proven.root != args.root {
        return Err(format!(
            "{name}: its root is {}, not {}: the sequence or its Merkle path was modified, or \
             belongs to another dataset",
            proven.root, args.root
        )
        .into());
    }
    let part = match proven.subset {
        Subset::Training => "training",
        Subset::HeldOut => "held-out",
    };
    out.line(format_args!(
        "holds        {part} sequence {} of {}, {} tokens",
        proven.index,
        proven.count,
        proven.tokens.len()
    ))?;
    if args.tokens {
        let show = |&token: &u32| {
            let boundary = if token & DOCUMENT_START == 0 { "" } else { "| " };
            match token & MASKED {
                0 => format!("{boundary}{}", token_id(token)),
                _ => format!("{boundary}({})", token_id(token)),
            }
        };
        let tokens: Vec<_> = proven.tokens.iter().map(show).collect();
        out.line(tokens.join(" "))?;
    }
    Ok(CommandStatus::Done)
}
