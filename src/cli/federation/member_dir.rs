//! The member's directory on the command line, where it is optional and defaults to ./member.

use std::path::{Path, PathBuf};

use super::MEMBER_DIR;
use crate::cli::{Failure, volunteer_dir};
use crate::job::federation::NodeDir;

/// The `given` directory, or ./member, or the user's volunteer if only that exists.
pub fn given_or_default(given: Option<&Path>) -> PathBuf {
    let member = Path::new(MEMBER_DIR);
    let volunteer = || volunteer_dir::default_dir().filter(|dir| !member.exists() && dir.exists());
    given.map(Path::to_owned).or_else(volunteer).unwrap_or_else(|| member.to_owned())
}

/// Opens a member's directory, which must exist.
pub fn open(dir: &Path) -> Result<NodeDir, Failure> {
    if dir.is_dir() {
        return Ok(NodeDir::new(dir));
    }
    Err(format!(
        "there is no directory {}; name the one that `neuroshard federation create` or \
         `neuroshard join` has made",
        dir.display()
    )
    .into())
}

/// Interprets the arguments `[DIR] [VALUE]`. A lone argument that is not a directory is the value,
/// if `parse` accepts it. `expected` describes the value for the error message.
pub fn open_with_value<T>(
    dir: &Path,
    value: Option<T>,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<(NodeDir, Option<T>), Failure> {
    let default = Path::new(MEMBER_DIR);
    if value.is_some() || dir.is_dir() || dir == default {
        return Ok((open(dir)?, value));
    }
    match dir.to_str().and_then(parse) {
        Some(value) => Ok((open(default)?, Some(value))),
        None => Err(format!("{} is neither a directory nor {expected}", dir.display()).into()),
    }
}
