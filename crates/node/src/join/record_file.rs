//! The small binary files in which a member records whom it admits: a version, and then the fields.

use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::diagnostic::OtherVersion;
use neuroshard_base::files;

use crate::Error;
use crate::request::encode;

/// One kind of those files.
pub(crate) struct RecordFile {
    pub version: u32,
    pub max_bytes: u64,
    /// What follows from a damaged file, and what to do.
    pub loss: &'static str,
}

impl RecordFile {
    pub fn encode(&self, record: &impl BorshSerialize) -> Vec<u8> {
        encode(&(self.version, record))
    }

    /// `None` if the bytes are damaged.
    pub fn decode<T: BorshDeserialize>(&self, bytes: &[u8]) -> Result<Option<T>, OtherVersion> {
        let Some((version, fields)) = bytes.split_first_chunk() else { return Ok(None) };
        let version = u32::from_le_bytes(*version);
        // Zeros, text and noise are not the versions of any release.
        if !(1..=MAX_VERSION).contains(&version) {
            return Ok(None);
        }
        OtherVersion::check(version, self.version)?;
        Ok(borsh::from_slice(fields).ok())
    }

    /// `None` if the file is missing or damaged. A damaged one is set aside.
    pub fn read<T: BorshDeserialize>(&self, path: &Path) -> Result<Option<T>, Error> {
        let Some(bytes) = files::read_start(path, self.max_bytes)? else { return Ok(None) };
        let record = self.decode(&bytes);
        let record =
            record.map_err(|versions| Error::UnknownSchema { path: path.to_owned(), versions })?;
        if record.is_none() {
            files::set_aside(path)?;
            tracing::warn!("without {}, {}", path.display(), self.loss);
        }
        Ok(record)
    }

    pub fn write(&self, path: &Path, record: &impl BorshSerialize) -> Result<(), Error> {
        Ok(files::replace_private(path, &self.encode(record))?)
    }
}

const MAX_VERSION: u32 = 127;

#[cfg(test)]
mod tests {
    use std::fs;

    use neuroshard_base::diagnostic::Diagnose;

    use super::*;

    const FILE: RecordFile = RecordFile { version: 2, max_bytes: 64, loss: "it is lost" };

    #[test]
    fn another_version_is_an_error_and_damaged_bytes_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("line");
        assert_eq!(FILE.read::<u64>(&path).unwrap(), None);
        FILE.write(&path, &7_u64).unwrap();
        assert_eq!(FILE.read(&path).unwrap(), Some(7_u64));
        for version in [1, 3, 99] {
            RecordFile { version, ..FILE }.write(&path, &"other fields").unwrap();
            assert!(FILE.read::<u64>(&path).unwrap_err().diagnose().is_from_other_release());
        }
        for damaged in [&[][..], &[0; 12], &[2, 0, 0, 0, 7], b"some text"] {
            fs::write(&path, damaged).unwrap();
            assert_eq!(FILE.read::<u64>(&path).unwrap(), None);
            let aside = dir.path().join("line.damaged");
            assert_eq!(fs::read(&aside).unwrap(), damaged);
            fs::remove_file(aside).unwrap();
        }
    }
}
