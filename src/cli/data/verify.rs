//! `neuroshard data verify`.

use std::path::PathBuf;
use std::time::Instant;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_data::Corpus;

use super::super::output::Stdout;
use super::super::{CommandStatus, Failure};
use super::bar::bytes_bar;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A dataset directory created by `prepare`.
    dir: PathBuf,
    /// Require this root hash (64 hex digits).
    #[arg(long, value_name = "HASH")]
    root: Option<Hash>,
    /// Require a signature by this public key (64 hex digits).
    #[arg(long, value_name = "PUBKEY")]
    maker: Option<PeerId>,
}

pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let begun = Instant::now();
    let corpus = Corpus::open(&args.dir)?;
    let manifest = corpus.manifest();
    if let Some(root) = &args.root {
        manifest.expect_root(&args.dir, root)?;
    }
    if let Some(maker) = &args.maker {
        manifest.expect_maker(&args.dir, maker)?;
    }
    let bytes = manifest.tokens * u64::from(manifest.token_bytes);
    let bar = bytes_bar();
    if let Some(bar) = &bar {
        bar.set_message("verifying");
        bar.set_length(bytes);
    }
    let verified = corpus.verify(&|done| {
        if let Some(bar) = &bar {
            bar.inc(done);
        }
    });
    if let Some(bar) = &bar {
        bar.finish_and_clear();
    }
    verified?;
    let seconds = begun.elapsed().as_secs_f64();
    out.line(format_args!(
        "whole        {} tokens in {} shards, {:.2} GB/s",
        manifest.tokens,
        manifest.shards.len(),
        bytes as f64 / 1e9 / seconds
    ))?;
    out.line(format_args!("root         {}", manifest.root))?;
    if let Some(signed) = &manifest.signed {
        out.line(format_args!("signed by    {}", signed.signer))?;
    }
    Ok(CommandStatus::Done)
}
