//! `neuroshard data prove` and `neuroshard data check`.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use clap::ArgAction;
use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_data::{
    Corpus, DOCUMENT_START, DataError, MASKED, MAX_PROOF_BYTES, Subset, check_proof, token_id,
};

use super::super::output::Stdout;
use super::super::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
pub struct ProveArgs {
    /// A dataset directory created by `data prepare`.
    dir: PathBuf,
    /// Zero-based index of the training sequence.
    #[arg(long, value_name = "N")]
    sequence: u64,
    /// Sequence length in tokens (train.seq_len of the run).
    #[arg(long, value_name = "TOKENS")]
    seq_len: u32,
    /// The output file, which must not exist.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

pub fn prove(args: &ProveArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let corpus = Corpus::open(&args.dir)?;
    let proof = corpus.prove(Subset::Training, args.sequence, args.seq_len)?;
    files::write_new(&args.out, &[&proof]).map_err(DataError::from)?;
    let manifest = corpus.manifest();
    let tokens = (u64::from(args.seq_len) + 1) * u64::from(manifest.token_bytes);
    out.line(format_args!(
        "proof        {} bytes, of which {tokens} are the sequence's tokens",
        proof.len()
    ))?;
    out.line(format_args!("root         {}", manifest.root))?;
    Ok(CommandStatus::Done)
}

#[derive(Debug, clap::Args)]
pub struct CheckArgs {
    /// A proof file created by `data prove`.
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
