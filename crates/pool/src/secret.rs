//! The secret by which a pool's leader recognizes this machine after its invitation was revoked.

use std::path::PathBuf;

use crate::network::PoolError;
use neuroshard_base::crypto::{Domain, Hash, KEY_FILE, PeerId, SigningKey};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_run::job::Error;

use crate::network::MachineId;

/// The secret of the machine `id` for the pool of this `leader`. If the user's key for pools cannot
/// be stored, it lasts only as long as this process.
pub(super) fn machine_secret(leader: PeerId, id: MachineId) -> Result<Hash, Error> {
    let key = files::without_retries(stored_key).or_else(|why| {
        tracing::warn!(
            "after a restart, this machine needs the pool's current invitation: {}",
            why.summary()
        );
        SigningKey::generate()
    });
    let key = key.map_err(PoolError::System)?;
    Ok(key.derive(Domain::Invitation, &[&leader.0[..], &id.0.to_le_bytes()].concat()))
}

fn stored_key() -> Result<SigningKey, Diagnostic> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
    let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    let dir = state.ok_or("$HOME is not set")?.join("neuroshard/pool-machine");
    let path = dir.join(KEY_FILE);
    files::create_dir(&dir, 0o700)?;
    // A machine joins once for each of its GPUs, perhaps at the same moment.
    let _lock = files::DirLock::take_within(&dir, LOCK_TIMEOUT, |_| ())?;
    Ok(if files::exists(&path) { SigningKey::load(&path) } else { SigningKey::create(&path) }?)
}

const LOCK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
