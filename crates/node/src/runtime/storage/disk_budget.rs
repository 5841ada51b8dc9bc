//! Keeps the downloads of bundles from filling the disk, which would stop the node.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use neuroshard_diloco::history::BundleFile;
use tokio::time::sleep;

/// Runs a `download` of `bytes` as long as more than `margin` bytes are `free`. The error is the
/// number of bytes to spare.
///
/// Nothing is reserved, so a download that its proposer stalls holds only what has arrived.
pub(super) async fn within_disk(
    bytes: u64,
    margin: u64,
    free: impl Fn() -> u64,
    download: impl Future<Output = ()>,
) -> Result<(), u64> {
    let spare = || free().saturating_sub(margin);
    if bytes > spare() {
        return Err(spare());
    }
    let is_full = async {
        while spare() > 0 {
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        biased;
        () = download => Ok(()),
        () = is_full => Err(0),
    }
}

/// What `History::add_bundle` copies to `dir`: small files, and those on another file system.
pub(super) fn copied_bytes(
    files: &[BundleFile],
    locate: impl Fn(&BundleFile) -> PathBuf,
    dir: &Path,
) -> u64 {
    let device = |path: &Path| fs::metadata(path).ok().map(|it| it.dev());
    let is_linked = |file: &BundleFile| file.is_bulk() && device(&locate(file)) == device(dir);
    files.iter().filter(|file| !is_linked(file)).map(|file| file.blob.size_bytes).sum()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use neuroshard_base::crypto::Hash;
    use neuroshard_diloco::history;
    use neuroshard_protocol::BlobRef;

    use super::*;

    #[test]
    fn only_bulk_files_on_the_same_file_system_need_no_space() {
        let dir = tempfile::tempdir().unwrap();
        let hash = Hash([0; 32]);
        let files = [("a.json", 1), ("b.tokens", 20), (history::WEIGHTS_FILE, 300)].map(
            |(name, size_bytes)| BundleFile {
                name: name.into(),
                blob: BlobRef { hash, size_bytes },
            },
        );
        let copied_from = |path: &Path| copied_bytes(&files, |_| path.to_owned(), dir.path());
        assert_eq!(copied_from(tempfile::NamedTempFile::new_in(&dir).unwrap().path()), 1);
        assert_eq!(copied_from(Path::new("/dev/null")), 321);
    }

    #[tokio::test]
    async fn downloads_stop_at_the_margin_and_a_stalled_one_blocks_no_other() {
        let free = Cell::new(1000);
        let download = |bytes| within_disk(bytes, 100, || free.get(), ready(()));
        let others = async {
            assert_eq!((download(901).await, download(900).await), (Err(900), Ok(())));
            free.set(100);
            assert_eq!(download(0).await, Ok(()), "a bundle that is here needs no space");
        };
        let stalled = within_disk(800, 100, || free.get(), pending());
        assert_eq!(tokio::join!(stalled, others).0, Err(0));
    }
}
