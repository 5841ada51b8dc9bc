//! Signing keys (Ed25519, RFC 8032) and their files.
//!
//! A key file is one line, `neuroshard key 1 ` and the 64 hexadecimal digits of the secret, and
//! only its owner may read it.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use ed25519_dalek::Signer;
use thiserror::Error;

use super::{Domain, Hash, PeerId};
use crate::diagnostic::Diagnose;
use crate::files::{self, StagedFile};
use crate::shell::quote;

/// The name of the key file in a directory, such as that of a member.
pub const KEY_FILE: &str = "key";

/// A secret key. It is zeroized on drop and never printed.
pub struct SigningKey(ed25519_dalek::SigningKey);

/// Cryptographically secure random bytes from the operating system.
pub fn random_bytes() -> io::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Why a key file cannot be used.
#[derive(Debug, Error)]
pub enum KeyError {
    /// The file could not be read or written.
    #[error("key {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// The key file is not private.
    #[error(
        "{}: other users may read it; make a new key, or run:\n  chmod 600 {}",
        .path.display(), quote(.path)
    )]
    Exposed { path: PathBuf },
    /// The file is not a key, or other users may read it.
    #[error("key {}: {reason}", path.display())]
    Invalid {
        path: PathBuf,
        /// What is wrong, and what to do.
        reason: &'static str,
    },
}

impl Diagnose for KeyError {}

impl SigningKey {
    /// Generates a key from the operating system's randomness.
    pub fn generate() -> io::Result<Self> {
        Ok(Self::from_secret(&random_bytes()?))
    }

    /// The key for this secret.
    pub fn from_secret(secret: &[u8; 32]) -> Self {
        Self(ed25519_dalek::SigningKey::from_bytes(secret))
    }

    /// Generates a key and writes it to a file, which must not exist.
    pub fn create(path: &Path) -> Result<Self, KeyError> {
        let fail = |source| KeyError::File { path: path.to_path_buf(), source };
        let key = Self::generate().map_err(fail)?;
        let line = format!("{PREFIX}{}\n", Hash(key.0.to_bytes()));
        let written = StagedFile::create(path).and_then(|file| file.write_private(line.as_bytes()));
        written.map_err(|error| fail(error.source))?;
        Ok(key)
    }

    /// Reads a key file, or the [`KEY_FILE`] of a directory. Only its owner may have read
    /// permission.
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let file = if path.is_dir() { path.join(KEY_FILE) } else { path.to_owned() };
        files::retry(&file, || Self::read(&file))
    }

    fn read(path: &Path) -> Result<Self, KeyError> {
        let fail = |source| KeyError::File { path: path.to_path_buf(), source };
        let invalid = |reason| KeyError::Invalid { path: path.to_path_buf(), reason };
        let file = File::open(path).map_err(fail)?;
        if file.metadata().map_err(fail)?.permissions().mode() & 0o077 != 0 {
            return Err(KeyError::Exposed { path: path.to_path_buf() });
        }
        let mut text = String::new();
        file.take(MAX_FILE_BYTES).read_to_string(&mut text).map_err(fail)?;
        let secret = text.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix('\n'));
        let secret = secret.and_then(|digits| digits.parse::<Hash>().ok());
        let secret = secret.ok_or_else(|| invalid(NO_KEY))?;
        Ok(Self::from_secret(secret.as_bytes()))
    }

    pub fn public_key(&self) -> PeerId {
        PeerId(self.0.verifying_key().to_bytes())
    }

    /// Passes the secret to `use_secret`. Only for the VRF and the node's transport;
    /// tests/architecture.rs rejects other callers.
    pub fn with_secret<T>(&self, use_secret: impl FnOnce(&[u8; 32]) -> T) -> T {
        use_secret(self.0.as_bytes())
    }

    /// Derives a secret that reveals nothing about the key or about other derived secrets.
    pub fn derive(&self, domain: Domain, about: &[u8]) -> Hash {
        Hash::digest(domain, &[self.0.as_bytes(), about].concat())
    }

    pub(super) fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.0.sign(message).to_bytes()
    }
}

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SigningKey of {}", self.public_key())
    }
}

const PREFIX: &str = "neuroshard key 1 ";
const NO_KEY: &str = "not a key file of version 1; if it is damaged, restore it from a backup";
const MAX_FILE_BYTES: u64 = 1024;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn key_files_are_private_and_never_overwritten() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("key");
        let key = SigningKey::create(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(SigningKey::load(&path).unwrap().public_key(), key.public_key());
        assert!(SigningKey::create(&path).is_err());
        assert_eq!(SigningKey::load(&path).unwrap().public_key(), key.public_key());
        assert_eq!(SigningKey::load(dir.path()).unwrap().public_key(), key.public_key());
        assert_ne!(SigningKey::generate().unwrap().public_key(), key.public_key());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let error = SigningKey::load(&path).unwrap_err().to_string();
        assert!(error.contains("chmod 600"), "{error}");
        let bad = dir.path().join("bad");
        fs::write(&bad, "neuroshard key 2 00\n").unwrap();
        fs::set_permissions(&bad, fs::Permissions::from_mode(0o600)).unwrap();
        assert!(SigningKey::load(&bad).unwrap_err().to_string().contains("not a key file"));
        assert!(!format!("{key:?}").contains(&Hash(key.0.to_bytes()).to_string()));
    }
}
