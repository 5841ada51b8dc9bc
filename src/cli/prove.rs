//! `neuroshard prove`: a Merkle inclusion proof for one sequence of a dataset.

use std::path::PathBuf;

use neuroshard_base::files::StagedFile;
use neuroshard_data::{Corpus, Subset};

use super::output::Stdout;
use super::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// A prepared dataset.
    dataset: PathBuf,
    /// The number of the training sequence, counted from 0.
    sequence: u64,
    /// The proof to write. It contains the sequence's tokens.
    file: PathBuf,
    /// Tokens per sequence, as in the run.
    #[arg(long, value_name = "TOKENS")]
    seq_len: u32,
}

const EXAMPLES: &str = "\
Examples:
  neuroshard prove data/books 7 sequence-7.proof --seq-len 256
Anyone who knows the dataset's root can check the proof with `verify --trust`.";

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let file = StagedFile::create(&args.file)?;
    let corpus = Corpus::open(&args.dataset)?;
    let proof = corpus.prove(Subset::Training, args.sequence, args.seq_len)?;
    file.write(&proof)?;
    let manifest = corpus.manifest();
    let tokens = (u64::from(args.seq_len) + 1) * u64::from(manifest.token_bytes);
    out.line(format_args!(
        "proof        {} bytes, of which {tokens} are the sequence's tokens",
        proof.len()
    ))?;
    out.line(format_args!("root         {}", manifest.root))?;
    Ok(CommandStatus::Done)
}
