//! Reads only the first records of the inputs.

use super::{Input, Item, ReadOptions};
use crate::DataError;

/// Divides a limit of `rows` records among the training files, in their order. This reads them up
/// to the limit, so that all later passes can read them in parallel.
pub(crate) fn limit_rows(
    inputs: &mut [Input],
    mut rows: u64,
    options: ReadOptions<'_>,
) -> Result<(), DataError> {
    for input in inputs.iter_mut().filter(|input| input.split.is_train()) {
        input.max_rows = rows;
        let read = if input.has_chats() {
            input.read_records(|_| {
                rows -= 1;
                Ok(())
            })
        } else {
            input.read(options, &mut |item| {
                rows -= u64::from(matches!(item, Ok(Item::End) | Err(_)));
                Ok(())
            })
        };
        // The scan reports a damaged file.
        read.or_else(|error| if error.file_fault().is_some() { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

/// Stops a reader after the last record that is wanted.
pub(crate) struct RowLimit {
    left: u64,
}

impl RowLimit {
    /// Runs `read`, which must [`count`](Self::count) each record, for at most `rows` of them.
    pub fn apply(
        rows: u64,
        read: impl FnOnce(&mut Self) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        if rows == 0 {
            return Ok(());
        }
        let mut limit = Self { left: rows };
        match read(&mut limit) {
            Err(DataError::Stopped) if limit.left == 0 => Ok(()),
            ended => ended,
        }
    }

    /// Counts a record that has been visited.
    pub fn count(&mut self) -> Result<(), DataError> {
        self.left -= 1;
        if self.left == 0 { Err(DataError::Stopped) } else { Ok(()) }
    }
}
