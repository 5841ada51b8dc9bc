//! What `neuroshard federation create --continue` tells the founder of a successor.

use crate::cli::Failure;
use crate::cli::output::Stdout;
use crate::job::federation::Predecessor;

/// Prints where the successor starts, and what becomes of the old keys and directories.
pub fn print(predecessor: &Predecessor, out: &mut Stdout) -> Result<(), Failure> {
    let weights = match predecessor.round() {
        _ if predecessor.has_random_weights() => "new random weights".to_owned(),
        0 => "its initial weights".to_owned(),
        round => format!("the weights before round {round}"),
    };
    out.line(format_args!("continues   federation {}", predecessor.federation()))?;
    out.line(format_args!(
        "            with the funds after block {}, and {weights}",
        predecessor.height()
    ))?;
    out.line(KEYS_AND_DIRECTORIES)
}

const KEYS_AND_DIRECTORIES: &str = "\
keys        stay the same, and own their old funds. Every member stops its old node and trainer, and
            starts with a new directory, which inherits its key and its customers' credit. Your node
            serves the weights and the corpora. Keep the old directories, with their chain";
