//! Makes a damaged log readable again, with all of its intact lines.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::{Diagnose, OtherVersion};
use neuroshard_base::files;
use neuroshard_base::json_lines::JsonLines;

use super::{Entry, VERSION};
use crate::{Error, NodeStatus};

/// Leaves a log of `federation` at `path`, or none. The bytes of any other are set aside.
pub(super) fn repair(path: &Path, federation: Hash) -> Result<(), Error> {
    let failed = |error| files::Error::new("read", path)(error);
    let Some(Survey { header, has_damage }) =
        files::retry(path, || survey(path)).map_err(failed)?
    else {
        return Ok(());
    };
    if let Some((version, _)) = header {
        let other = |it: OtherVersion| Error::Unreadable(it.diagnose().at(path.display()));
        OtherVersion::check(version, VERSION).map_err(other)?;
    }
    let named = header.map(|(_, named)| named);
    if named == Some(federation) && !has_damage {
        return Ok(());
    }
    // If the node has last run in this federation, another name in the header is damage.
    let last = path.parent().and_then(NodeStatus::read).map(|status| status.federation);
    if named.is_some_and(|named| named != federation) && last != Some(federation) {
        return Ok(files::set_aside(path).map(drop)?);
    }
    files::copy_aside(path)?;
    let mut draft = BufWriter::new(files::create_draft(path)?);
    copy_intact(path, federation, &mut draft).map_err(files::Error::new("write", path))?;
    Ok(files::publish_file(draft.get_ref(), &files::draft_path(path), path)?)
}

struct Survey {
    /// The version and the federation.
    header: Option<(u64, Hash)>,
    has_damage: bool,
}

/// `None` if the log has no bytes.
fn survey(path: &Path) -> io::Result<Option<Survey>> {
    let mut lines = match JsonLines::open(path, 0) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        lines => lines?,
    };
    let header = match lines.read()? {
        Some(Ok(Entry::Header { version, federation })) => Some((version.into(), federation)),
        None if !lines.is_torn() => return Ok(None),
        _ => None,
    };
    let mut has_damage = false;
    while let Some(entry) = lines.read::<Entry>()? {
        has_damage |= entry.is_err();
    }
    Ok(Some(Survey { header, has_damage }))
}

fn copy_intact(path: &Path, federation: Hash, out: &mut impl Write) -> io::Result<()> {
    let mut write = |entry: &Entry| writeln!(out, "{}", serde_json::to_string(entry)?);
    write(&Entry::Header { version: VERSION, federation })?;
    let mut lines = JsonLines::open(path, 0)?;
    while let Some(entry) = lines.read()? {
        match entry {
            Ok(Entry::Header { .. }) | Err(_) => {}
            Ok(entry) => write(&entry)?,
        }
    }
    out.flush()
}
