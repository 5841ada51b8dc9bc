//! `neuroshard data prove`.

use std::path::PathBuf;

use neuroshard_base::files;
use neuroshard_data::{Corpus, DataError, Subset};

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
