//! Shards that change on disk while a loader has them open.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use neuroshard_data::{Config, Dataset, Loader, Manifest, Subset, verify_tokens};

use crate::integrity::prepared;

const HEADER_BYTES: usize = 64;
const SEED: u64 = 1;
const SEQ_LEN: u32 = 100;

fn loader(dir: &Path) -> Loader {
    let config = Config { dir: Some(dir.to_owned()), ..Config::default() };
    Loader::new(Dataset::open(&config).unwrap().into(), SEED, SEQ_LEN as usize, 1).unwrap()
}

/// The path and the contents of each shard.
fn shard_files(loader: &Loader) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = loader.corpora()[0].shards().iter().map(|shard| shard.path());
    paths.map(|path| (path.to_owned(), fs::read(path).unwrap())).collect()
}

fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, offset as u64).unwrap();
}

fn replace(path: &Path, bytes: &[u8]) {
    fs::remove_file(path).unwrap();
    fs::write(path, bytes).unwrap();
}

#[test]
fn tokens_overwritten_after_their_first_read_are_rejected() {
    let (_temp, dir) = prepared();
    let loader = loader(&dir);
    let files = shard_files(&loader);
    let (path, original) = &files[0];
    let read = || {
        let mut tokens = [0; 8];
        loader.corpora()[0].shards()[0].read(0, &mut tokens, 300).map(|()| tokens)
    };
    let expected = read().unwrap();
    // The second is the body of another shard, whose tokens match its group values.
    for bytes in [&[0; 16], &files[1].1[HEADER_BYTES..]] {
        overwrite(path, HEADER_BYTES, bytes);
        let error = read().unwrap_err().to_string();
        assert!(error.contains("shard-000000.tokens"), "{error}");
        replace(path, original);
        assert_eq!(read().unwrap(), expected);
    }
}

#[test]
fn overwritten_group_values_never_give_an_invalid_opening() {
    let (_temp, dir) = prepared();
    let loader = loader(&dir);
    loader.corpora()[0].check_tokens(300).unwrap();
    for (path, bytes) in shard_files(&loader) {
        overwrite(&path, bytes.len() - 32, &[0; 32]);
    }
    for step in 0..20 {
        let error = loader.open_tokens(step, 0).unwrap_err().to_string();
        assert!(error.contains(".tokens"), "{error}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn proofs_and_verification_survive_stale_mappings() {
    let (_temp, dir) = prepared();
    let loader = loader(&dir);
    let corpus = loader.corpora()[0];
    let invalidate_mappings = || {
        for (path, bytes) in shard_files(&loader) {
            // Its pages now raise SIGBUS, as those of a stale NFS handle do.
            fs::write(&path, "").unwrap();
            replace(&path, &bytes);
        }
    };
    invalidate_mappings();
    let slices = loader.open_tokens(0, 0).unwrap();
    let sources = [(Manifest::load(&dir).unwrap(), 1)];
    assert!(verify_tokens(&sources, SEED, SEQ_LEN, 0, &slices).is_some());
    invalidate_mappings();
    corpus.prove(Subset::Training, 0, SEQ_LEN).unwrap();
    invalidate_mappings();
    corpus.verify(&|_| {}).unwrap();
}
