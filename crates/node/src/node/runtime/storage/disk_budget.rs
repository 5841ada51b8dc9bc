//! Keeps the downloads of bundles from filling the disk, which would stop the node.

use std::time::Duration;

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

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use super::*;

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
