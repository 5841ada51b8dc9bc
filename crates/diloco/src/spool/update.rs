//! The trainer's newest update. One file suffices, because an update is published only after the
//! previous round has closed.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::files;
use neuroshard_protocol::UpdateReceipt;

use super::{Error, Spool};

/// How a trainer has spent its time since its previous update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct UpdateWork {
    /// In inner steps, in milliseconds.
    pub computed_ms: u64,
    /// Waiting for rounds to close, encoding and merging, in milliseconds.
    pub waited_ms: u64,
}

impl UpdateWork {
    /// The time for one batch, if the update took `steps` inner steps of `batches` batches each.
    /// `None` if that is no batch at all.
    pub fn batch_time(&self, steps: u64, batches: u16) -> Option<Duration> {
        let all = u32::try_from(steps.saturating_mul(batches.into())).ok()?;
        Duration::from_millis(self.computed_ms).checked_div(all)
    }
}

/// An update that a trainer has handed to its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpooledUpdate<Bytes = io::Take<BufReader<File>>> {
    /// The claim for the node to sign.
    pub receipt: UpdateReceipt,
    /// The trainer's timings.
    pub work: UpdateWork,
    /// The update. Unless it is damaged, it has the hash and size in the receipt.
    pub bytes: Bytes,
}

impl Spool {
    /// Hands the node an update, replacing the previous one.
    pub fn write_update(
        &self,
        receipt: &UpdateReceipt,
        work: UpdateWork,
        bytes: &[u8],
    ) -> Result<(), Error> {
        let path = self.dir.join(UPDATE);
        let header =
            borsh::to_vec(&(FORMAT, receipt, work)).map_err(files::Error::new("write", &path))?;
        Ok(files::replace_with_parts(&path, &[&header, bytes])?)
    }

    /// The receipt of the newest update. This is cheap enough for polling.
    pub fn receipt(&self) -> Result<Option<UpdateReceipt>, Error> {
        Ok(self.open_update()?.map(|update| update.receipt))
    }

    /// The newest update, unless there is none or its header is damaged.
    pub fn open_update(&self) -> Result<Option<SpooledUpdate>, Error> {
        self.refresh(&self.dir);
        let path = self.dir.join(UPDATE);
        files::retry(&path, || {
            let Some(mut file) = files::open(&path)?.map(BufReader::new) else {
                return Ok(None);
            };
            let mut header = (&mut file).take(MAX_HEADER_BYTES);
            let header = <([u8; 4], UpdateReceipt, UpdateWork)>::deserialize_reader(&mut header);
            let (receipt, work) = match header {
                Ok((FORMAT, receipt, work)) => (receipt, work),
                Err(error) if files::is_transient(&error) => {
                    return Err(files::Error::new("read", &path)(error).into());
                }
                _ => return Ok(None),
            };
            let bytes = file.take(receipt.result.update.size_bytes);
            Ok(Some(SpooledUpdate { receipt, work, bytes }))
        })
    }
}

const UPDATE: &str = "update";
const FORMAT: [u8; 4] = *b"NSS9";
/// Above a receipt with the losses of the longest round (32 KiB).
const MAX_HEADER_BYTES: u64 = 1 << 16;
