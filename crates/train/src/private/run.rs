//! The secret of a private run, kept in its directory.

use neuroshard_formats::checkpoint::Attachment;

use super::{PrivacySecret, PrivateTraining};
use crate::{Error, RunSetup};

/// The private trainer of a run, if it is private. A run that has taken steps must still have its
/// secret: with a different one, repeated steps would reveal more than was promised. Collective.
pub(crate) fn open_private(
    setup: &mut RunSetup<'_>,
    done: u64,
) -> Result<Option<PrivateTraining>, Error> {
    let plan = setup.plan;
    if !plan.privacy.is_on() {
        return Ok(None);
    }
    let begins = plan.parent.map_or(0, |parent| parent.step);
    let path = setup.dir.privacy_secret();
    let secret = PrivacySecret::share(setup.mesh.world().as_ref(), || {
        if done == begins { PrivacySecret::read_or_make(&path) } else { PrivacySecret::read(&path) }
    })?;
    // Checkpoints identify their secret without revealing it.
    let name = secret.name().to_string().into_bytes();
    let known = setup.attachments.iter().find(|file| file.name == SECRET_NAME_FILE);
    match known.map(|file| file.bytes == name) {
        Some(true) => {}
        Some(false) => return Err(Error::NoPrivacySecret { path }),
        None => setup.attachments.push(Attachment { name: SECRET_NAME_FILE.into(), bytes: name }),
    }
    let world = setup.mesh.world().as_ref();
    PrivateTraining::new(secret, plan, setup.loader.dataset(), world).map(Some)
}

/// The file with the name of the secret, in a checkpoint.
pub const SECRET_NAME_FILE: &str = "privacy-secret-name";
