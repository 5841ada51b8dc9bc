//! Files that are carried from checkpoint to checkpoint, including those of an imported model.

use super::Error;
use crate::checkpoint::{Attachment, SavedCheckpoint};
use crate::export;

/// Adds the files of `saved`, the checkpoint that a run starts from, to its `own`. Those of `saved`
/// win.
///
/// They describe one tokenizer, so nothing is added if the run has another.
pub fn inherit(own: &mut Vec<Attachment>, saved: &SavedCheckpoint) -> Result<(), Error> {
    let inherited = saved.attachments()?;
    if tokenizer(own) == tokenizer(&inherited) {
        own.retain(|file| inherited.iter().all(|other| other.name != file.name));
        own.extend(inherited);
    }
    Ok(())
}

fn tokenizer(files: &[Attachment]) -> Option<&[u8]> {
    let file = files.iter().find(|file| file.name == export::TOKENIZER_FILE);
    file.map(|file| &file.bytes[..])
}
