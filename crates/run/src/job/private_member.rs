//! What a private member's directory says about its text, for the commands that must protect it.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{env, fmt};

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::format::Format;
use neuroshard_data::{CACHE_DIR, Corpus, is_prepared, shares_text};
use serde::{Deserialize, Serialize};

use super::Error;

/// The largest epsilon that may be spent on a private text.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EpsilonLimit {
    /// At most this, by a model and all its ancestors together.
    AtMost(f64),
    /// Any. The text may even be read without noise.
    Unlimited,
}

impl FromStr for EpsilonLimit {
    type Err = Diagnostic;

    fn from_str(text: &str) -> Result<Self, Diagnostic> {
        match text.parse::<f64>() {
            Ok(epsilon) if epsilon > 0.0 && epsilon.is_finite() => Ok(Self::AtMost(epsilon)),
            _ if text == UNLIMITED => Ok(Self::Unlimited),
            _ => Err(Diagnostic::new(format!("expected a number above 0, or {UNLIMITED}"))),
        }
    }
}

impl fmt::Display for EpsilonLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtMost(epsilon) => epsilon.fmt(f),
            Self::Unlimited => f.write_str(UNLIMITED),
        }
    }
}

impl EpsilonLimit {
    /// That of an owner who has named none.
    pub const DEFAULT: Self = Self::AtMost(8.0);
}

/// The directory of a member that may have a private text.
#[derive(Clone, Debug)]
pub struct PrivateMember {
    trainer: PathBuf,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LimitFile {
    epsilon: EpsilonLimit,
}

impl PrivateMember {
    pub fn new(member: &Path) -> Self {
        Self { trainer: member.join(TRAINER) }
    }

    /// The member in `dir` if it is one, and those that this account has started. An export does
    /// not say whose text it has read.
    pub fn find(dir: Option<&Path>) -> Vec<Self> {
        let known = account_dir().map(|dir| dir.join(MEMBERS));
        let links = known.iter().flat_map(|dir| {
            files::list_names(dir).unwrap_or_default().into_iter().map(move |name| dir.join(name))
        });
        let started = links.filter_map(|link| link.read_link().ok());
        let all = dir.map(Path::to_owned).into_iter().chain(started);
        all.map(|dir| Self::new(&dir)).filter(|it| it.trainer.is_dir()).collect()
    }

    pub(super) fn dir(&self) -> &Path {
        self.trainer.parent().unwrap_or(&self.trainer)
    }

    /// The text that it was last started with.
    pub fn text(&self) -> Option<PathBuf> {
        files::read_to_string(&self.trainer.join(TEXT_FILE)).ok().map(PathBuf::from)
    }

    /// Keeps that, and lets [`Self::find`] know the member. Training does not depend on either.
    pub fn note_text(&self, text: &Path) {
        let [Ok(text), Ok(trainer)] = [text, &self.trainer].map(std::path::absolute) else {
            return;
        };
        let path = trainer.join(TEXT_FILE);
        files::optional(&path, || files::replace(&path, text.as_os_str().as_encoded_bytes()));
        if let Some((dir, member)) = account_dir().map(|it| it.join(MEMBERS)).zip(trainer.parent())
        {
            let name = Hash::digest(Domain::Evaluation, member.as_os_str().as_encoded_bytes());
            _ = files::create_dir(&dir, 0o700);
            _ = std::os::unix::fs::symlink(member, dir.join(format!("{:.32}", name.to_string())));
        }
    }

    /// Whether `corpus` has words of a private text of this member.
    pub fn has_text_of(&self, corpus: &Corpus) -> Result<bool, Error> {
        let cache = self.trainer.join(CACHE_DIR);
        let prepared = files::list_names(&cache).unwrap_or_default();
        let dirs = prepared.iter().map(|name| cache.join(name)).chain(self.text());
        for dir in dirs.filter(|dir| is_prepared(dir)) {
            if shares_text(&Corpus::open(&dir)?, corpus)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Refuses the dataset in `dir`, which a federation is about to share, if it has such words.
    pub fn check_is_not_shared(&self, dir: &Path) -> Result<(), Error> {
        if !self.has_text_of(&Corpus::open(dir)?)? {
            return Ok(());
        }
        let problem = format!(
            "this text has passages of the private text of {}, and every member would get it",
            self.dir().display()
        );
        Err(Diagnostic::new(problem).with_remedy("leave those out").into())
    }

    pub fn has_limit(&self) -> bool {
        files::exists(&self.trainer.join(LIMIT_FILE))
    }

    /// The limit that its owner has set.
    pub fn limit(&self) -> Result<Option<EpsilonLimit>, Error> {
        Ok(FORMAT.read(&self.trainer.join(LIMIT_FILE))?.map(|it: LimitFile| it.epsilon))
    }

    pub fn set_limit(&self, epsilon: EpsilonLimit) -> Result<(), Error> {
        files::create_dir(&self.trainer, 0o700)?;
        let path = self.trainer.join(LIMIT_FILE);
        FORMAT.write(&path, &LimitFile { epsilon })?;
        files::keep(&path);
        Ok(())
    }
}

/// `neuroshard` in the user's data directory. `None` without a home directory.
pub fn account_dir() -> Option<PathBuf> {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let data = absolute("XDG_DATA_HOME").or_else(|| Some(absolute("HOME")?.join(DATA_DIR)))?;
    Some(data.join("neuroshard"))
}

const TRAINER: &str = "trainer";
const TEXT_FILE: &str = "private-text-path";
const LIMIT_FILE: &str = "epsilon-limit.json";
const FORMAT: Format = Format::json(1, &[]);
const UNLIMITED: &str = "unlimited";
const MEMBERS: &str = "private-members";
const DATA_DIR: &str =
    if cfg!(target_os = "macos") { "Library/Application Support" } else { ".local/share" };
