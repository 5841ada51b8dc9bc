//! A host's codes, which its operator creates and revokes.
//!
//! Commands write one file per code. The node only reads these, and has a file of its own, so
//! neither can undo the other's change.

use std::fs;
use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId, random_bytes};
use neuroshard_base::files;
use neuroshard_diloco::genesis::is_plain_name;
use neuroshard_protocol::CodeKind;

use super::address::code_id;
use super::record_file::RecordFile;
use crate::Error;

/// The name of the code that admits anybody. Every other name is that of a personal code.
pub const PUBLIC_CODE: &str = "public";

/// The codes in a node's directory.
#[derive(Clone, Debug)]
pub struct JoinCodes {
    dir: PathBuf,
    record: PathBuf,
}

/// A valid code.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Code {
    #[borsh(skip)]
    pub name: String,
    secret: [u8; 12],
    /// The key that the operator has given this name.
    pub key: Option<PeerId>,
    /// How often the operator has issued it. Each time readmits its key after a failed check.
    pub issues: u32,
}

impl Code {
    /// What requests name it by.
    pub fn id(&self) -> Hash {
        code_id(&self.secret)
    }

    pub fn kind(&self) -> CodeKind {
        if self.name == PUBLIC_CODE { CodeKind::Public } else { CodeKind::Personal }
    }
}

impl JoinCodes {
    /// The codes of the node in `dir`.
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.join("codes"), record: dir.join("line") }
    }

    /// The code with this name, which is created if there is none. A personal code belongs to `key`
    /// if one is given, and else to the first key that applies with it. If its key has failed a
    /// check, the node readmits it.
    ///
    /// # Errors
    /// [`Error::CodeName`], [`Error::NamedKey`] and [`Error::TooManyCodes`].
    pub fn issue(&self, name: &str, key: Option<PeerId>) -> Result<[u8; 12], Error> {
        let path = self.path(name)?;
        if key.is_some() && name == PUBLIC_CODE {
            return Err(Error::CodeName);
        }
        let codes = self.read()?;
        if let Some(other) = codes.iter().find(|it| key.is_some() && it.key == key)
            && other.name != name
        {
            return Err(Error::NamedKey(other.name.clone()));
        }
        let mut code = match codes.iter().find(|it| it.name == name) {
            Some(code) => code.clone(),
            None if codes.len() >= MAX_CODES => return Err(Error::TooManyCodes(MAX_CODES)),
            None => {
                let random =
                    random_bytes().map_err(files::Error::new("read", "/dev/urandom".as_ref()))?;
                let secret = std::array::from_fn(|index| random[index]);
                Code { name: name.to_owned(), secret, key: None, issues: 0 }
            }
        };
        code.key = key.or(code.key);
        code.issues = code.issues.wrapping_add(1);
        files::create_dir(&self.dir, 0o700)?;
        FILE.write(&path, &code)?;
        Ok(code.secret)
    }

    /// The public code, if it has been issued and not revoked. This reads no personal code.
    pub fn public_code(&self) -> Result<Option<[u8; 12]>, Error> {
        Ok(FILE.read(&self.path(PUBLIC_CODE)?)?.map(|code: Code| code.secret))
    }

    /// Revokes a code. The node drops its users from the line, and dismisses the seated ones.
    pub fn revoke(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name)?;
        if !files::exists(&path) {
            return Err(Error::UnknownCode(name.into()));
        }
        Ok(fs::remove_file(&path).map_err(files::Error::new("remove", &path))?)
    }

    /// The valid codes, by name. A damaged file admits nobody.
    pub fn read(&self) -> Result<Vec<Code>, Error> {
        let mut codes = Vec::new();
        for file in files::list_names(&self.dir)? {
            let Some(name) = file.strip_suffix(SUFFIX).filter(|it| is_plain_name(it)) else {
                continue;
            };
            // It may just have been revoked.
            if let Some(code) = FILE.read(&self.dir.join(&file))? {
                codes.push(Code { name: name.to_owned(), ..code });
            }
        }
        codes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(codes)
    }

    /// The directory with the files, which changes whenever one of them does.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The node's own file. It changes often, so it is not in that directory.
    pub(crate) fn record_path(&self) -> &Path {
        &self.record
    }

    fn path(&self, name: &str) -> Result<PathBuf, Error> {
        is_plain_name(name).then(|| self.dir.join(format!("{name}{SUFFIX}"))).ok_or(Error::CodeName)
    }
}

const FILE: RecordFile = RecordFile {
    version: 2,
    max_bytes: 256,
    loss: "its address admits nobody; restore it, or invite again",
};
const SUFFIX: &str = ".code";
/// This also bounds the personal part of the line.
const MAX_CODES: usize = 1024;
