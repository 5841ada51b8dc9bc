//! Reads the program's own records, which a checkpoint carries as JSON attachments.

use std::path::Path;

use neuroshard_base::format;
use neuroshard_base::format::Format;
use serde::de::DeserializeOwned;

use super::{Attachment, Error, SavedCheckpoint};

impl SavedCheckpoint {
    /// The program's own record in the attachment `name`, if there is one.
    pub fn json_attachment<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let parse = |bytes: Vec<u8>| parse_json(&bytes, &self.path().join(name));
        self.attachment(name)?.map(parse).transpose()
    }
}

impl Attachment {
    /// The program's own record in it.
    pub fn parse_json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        parse_json(&self.bytes, self.name.as_ref())
    }
}

fn parse_json<T: DeserializeOwned>(bytes: &[u8], path: &Path) -> Result<T, Error> {
    let path = path.to_owned();
    RECORD.parse(bytes).map_err(|error| match error {
        format::Error::Version(versions) => Error::Version { path, versions },
        format::Error::Damaged(why) => Error::Malformed { path, why: why.to_string() },
    })
}

/// Version 1 is written without its number, because the hash of a federation covers these bytes.
const RECORD: Format = Format::json(1, &[]);
