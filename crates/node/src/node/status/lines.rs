//! Reads the logs in a node's directory line by line, while the node appends to them.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use neuroshard_base::files;

/// How far a log has been read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LineCursor {
    /// The offset after the last complete line.
    pub offset: u64,
}

impl LineCursor {
    /// Passes each new line to `take`, which may be damaged. A line that is still incomplete is
    /// left for the next call, and a missing file counts as empty.
    pub fn read_new(&mut self, path: &Path, mut take: impl FnMut(&[u8])) -> io::Result<()> {
        let mut file = match files::open_regular(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        file.seek(SeekFrom::Start(self.offset))?;
        let mut reader = BufReader::new(file);
        let mut line = Vec::new();
        loop {
            line.clear();
            let length = reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? as u64;
            if line.last() == Some(&b'\n') {
                take(&line);
            } else if length < MAX_LINE_BYTES {
                return Ok(());
            }
            self.offset += length;
        }
    }

    /// Whether the log has become shorter than what was read, and so has been replaced.
    pub fn is_past_end(self, path: &Path) -> bool {
        path.metadata().is_ok_and(|file| file.len() < self.offset)
    }
}

/// Longer lines are garbage, such as the zeros that a power cut can leave.
const MAX_LINE_BYTES: u64 = 64 << 10;
