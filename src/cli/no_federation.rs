//! What the other commands call in `federation/`, for a build without that cargo feature.

use std::path::Path;

use neuroshard_base::crypto::{KEY_FILE, PeerId, SigningKey};
use neuroshard_train::provenance::FederationOrigin;

use super::Failure;
use crate::config::RunConfig;

pub fn member_config(_dir: &Path, _overrides: &[String]) -> Result<RunConfig, Failure> {
    Err("this program was built without the feature `federation`".into())
}

pub fn load_or_create_key(dir: &Path) -> Result<PeerId, Failure> {
    neuroshard_base::files::create_dir(dir, 0o755)?;
    let file = dir.join(KEY_FILE);
    let key = if file.exists() { SigningKey::load(&file) } else { SigningKey::create(&file) };
    Ok(key?.public_key())
}

pub fn warn_of_missing_history(_dir: &Path, _origin: &FederationOrigin) {}

pub mod status {
    use std::path::Path;

    use crate::cli::Failure;
    use crate::cli::status::StatusView;
    use crate::job::PathKind;

    pub fn view(path: &Path, kind: PathKind) -> Result<StatusView, Failure> {
        Err(kind.needs_federation(path))
    }

    pub fn page(_dir: &Path, _kind: PathKind) -> Result<Option<neuroshard_page::Page>, Failure> {
        Ok(None)
    }

    pub fn member_summary(_dir: &Path) -> Result<String, Failure> {
        Ok(PathKind::Member.to_string())
    }
}
