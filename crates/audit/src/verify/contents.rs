//! Verifies datasets and their inclusion proofs.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_data::{Corpus, MAX_PROOF_BYTES, check_proof};
use neuroshard_run::job::Error;
use neuroshard_run::progress::ByteProgress;

use super::Verification;
use super::VerifyOutcome::{Inconclusive, Invalid, NotCovered, Verified};

pub(super) fn verify_dataset(
    dir: &Path,
    trusted: Option<Hash>,
    found: &mut Verification,
) -> Result<(), Error> {
    let Ok(corpus) = Corpus::open(dir).map_err(|error| found.add_damage(dir, error)) else {
        return Ok(());
    };
    let manifest = corpus.manifest();
    let signer = manifest.signed.as_ref().map(|signed| signed.signer);
    found.add_fact("root", manifest.root);
    if let Some(signer) = signer {
        found.add_fact("signed_by", signer);
    }
    match trusted {
        Some(hash) => {
            match (manifest.expect_root(dir, &hash), manifest.expect_maker(dir, &PeerId(hash.0))) {
                (Ok(()), _) => found.add(Verified, "it has the trusted root"),
                (_, Ok(())) => found.add(Verified, "the trusted key has signed its root"),
                (Err(other_root), Err(other_signer)) => {
                    let cause = if signer.is_some() { other_signer } else { other_root };
                    found.add_failure(
                        Invalid,
                        format!("{hash} is neither its root nor its signer"),
                        cause,
                    );
                    return Ok(());
                }
            }
        }
        None => found.add(
            NotCovered,
            format!("who made it; pass its root or its signer with {}", named("trust")),
        ),
    }
    let progress =
        ByteProgress::start("verifying", manifest.tokens * u64::from(manifest.token_bytes));
    let done = AtomicU64::new(0);
    match corpus.verify(&|bytes| progress.set(done.fetch_add(bytes, Ordering::Relaxed) + bytes)) {
        Ok(()) => {
            let extent = format!("{} tokens", manifest.tokens);
            found.add(Verified, format!("{extent}: every byte matches the root"));
            found.add(NotCovered, "that its tokens follow from the files that it lists");
        }
        Err(error) => found.add_damage(dir, error),
    }
    Ok(())
}

pub(super) fn verify_inclusion_proof(
    path: &Path,
    trusted: Option<Hash>,
    found: &mut Verification,
) -> Result<(), Error> {
    let bytes = read_inclusion_proof(path)?;
    let Ok(proven) = check_proof(&bytes).map_err(|error| found.add_damage(path, error)) else {
        return Ok(());
    };
    found.add_fact("root", proven.root);
    let subset = proven.subset.name();
    let length = proven.tokens.len();
    let claim = format!("{subset} sequence {} of {}, {length} tokens", proven.index, proven.count);
    match trusted {
        Some(root) if root == proven.root => found.add(Verified, format!("it holds {claim}")),
        Some(root) => found.add(
            Invalid,
            format!(
                "its root is not {root}: the sequence or its Merkle path was modified, or belongs \
                 to another dataset"
            ),
        ),
        // A modified proof also leads to some root.
        None => found
            .add(Inconclusive, format!("{claim}: pass the dataset's root with {}", named("trust"))),
    }
    Ok(())
}

/// The bytes of an inclusion proof, if they are within the size limit.
pub fn read_inclusion_proof(path: &Path) -> Result<Vec<u8>, files::Error> {
    files::read_regular(path, MAX_PROOF_BYTES).map_err(files::Error::new("read", path))
}
