//! What the other modules call in `member/`, for a build without the cargo feature `federation`.

use std::path::{Path, PathBuf};

use super::MemberWeights;
use super::store::MemberModel;
use crate::job::{Error, PathKind};

pub fn open(dir: &Path, _weights: MemberWeights) -> Result<Box<dyn MemberModel>, Error> {
    Err(PathKind::Member.needs_federation(dir).into())
}

pub fn tokenizer_dir(dir: &Path) -> Result<PathBuf, Error> {
    Err(PathKind::Member.needs_federation(dir).into())
}

pub fn dataset_folder(_dir: &Path) -> Option<PathBuf> {
    None
}

pub fn is_invitation(_word: &str) -> bool {
    false
}
