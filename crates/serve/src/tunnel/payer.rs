//! The account that a proxy pays from, and the secret with which a client proves to be its owner.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Hash, KEY_FILE, SigningKey, random_bytes};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::files::StagedFile;
use neuroshard_base::shell::quote;

/// An account that pays only for clients that know its secret. Every user of a machine can connect
/// to 127.0.0.1.
pub struct Payer {
    key: SigningKey,
    /// Comparing these hashes takes constant time.
    secret: blake3::Hash,
}

impl Payer {
    /// The account whose key is in `dir`. Its secret is created unless it is there.
    pub fn open(dir: &Path) -> Result<Self, Diagnostic> {
        let key = SigningKey::load(&dir.join(KEY_FILE))?;
        let path = Self::secret_file(dir);
        files::reject_link(&path).map_err(files::Error::new("use", &path))?;
        if !files::exists(&path) {
            let text = format!("{}\n", Hash(random_bytes()?));
            let written =
                StagedFile::create(&path).and_then(|it| it.write_private(text.as_bytes()));
            // Another proxy may have been faster.
            written.or_else(|error| files::exists(&path).then_some(()).ok_or(error))?;
        }
        let refuse = |problem: &str| {
            Diagnostic::new(format!("{} {problem}", path.display()))
                .with_remedy(format!("to get a new secret, remove it:\n  rm {}", quote(&path)))
        };
        if files::metadata(&path).map_err(files::Error::new("read", &path))?.mode() & 0o077 != 0 {
            return Err(refuse("is open to other users, who could spend with it"));
        }
        let bytes =
            files::read_regular(&path, MAX_BYTES).map_err(files::Error::new("read", &path))?;
        let secret = bytes.trim_ascii();
        if secret.len() < MIN_BYTES {
            return Err(refuse("is too short for a secret"));
        }
        Ok(Self { key, secret: blake3::hash(secret) })
    }

    /// The file with the secret of the account in `dir`. Clients send it as their API key.
    pub fn secret_file(dir: &Path) -> PathBuf {
        dir.join("proxy-secret")
    }

    /// The account's key, if `token` is its secret.
    pub(super) fn key_for(&self, token: &str) -> Option<&SigningKey> {
        (blake3::hash(token.as_bytes()) == self.secret).then_some(&self.key)
    }
}

const MIN_BYTES: usize = 32;
const MAX_BYTES: u64 = 1024;
