//! Text that a member brings to its federation.

use std::path::{Path, PathBuf};

use crate::cli::Failure;
use crate::cli::data::prepare::prepare;
use crate::data::{Manifest, Options};
use crate::files;

/// A prepared dataset. If it was prepared here, it is removed on drop.
pub struct PreparedText {
    pub dir: PathBuf,
    is_temporary: bool,
}

impl PreparedText {
    /// Takes `text` if it is a prepared dataset, and else prepares it in the directory of `node`.
    /// The same command resumes an interrupted preparation.
    pub fn new(text: &Path, node: Option<&Path>, options: &Options) -> Result<Self, Failure> {
        if text.join(Manifest::FILE).exists() && text.join(Manifest::TOKENIZER_FILE).exists() {
            return Ok(Self { dir: text.to_owned(), is_temporary: false });
        }
        let Some(node) = node else {
            let text = text.display();
            return Err(format!(
                "--data {text}: not a prepared dataset; to prepare text, add --dir with the \
                 directory of your node"
            )
            .into());
        };
        let dir = node.join("preparing");
        files::remove_dir(&dir)?;
        prepare(&[text.to_owned()], &dir, options)?;
        Ok(Self { dir, is_temporary: true })
    }
}

impl Drop for PreparedText {
    fn drop(&mut self) {
        if self.is_temporary {
            _ = files::remove_dir(&self.dir);
        }
    }
}
