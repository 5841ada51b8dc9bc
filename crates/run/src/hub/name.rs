//! The name of a model or a dataset on the Hub.

use std::fmt;
use std::path::Path;

use super::splits::has_data_extension;

/// The Hub has a namespace for each kind of repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepositoryKind {
    Model,
    Dataset,
}

impl fmt::Display for RepositoryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Model => "model",
            Self::Dataset => "dataset",
        })
    }
}

/// `OWNER/NAME`, with an optional `@REVISION`: a branch, a tag or a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubName {
    pub(super) repository: String,
    pub(super) revision: Option<String>,
}

impl HubName {
    /// Returns `None` if `text` does not have this form. A name that parses is safe to use in a
    /// path and in a URL.
    pub fn parse(text: &str) -> Option<Self> {
        let (repository, revision) = match text.split_once('@') {
            Some((repository, revision)) => (repository, Some(revision)),
            None => (text, None),
        };
        let (owner, name) = repository.split_once('/')?;
        // The cache writes the slash as `--`, and the Hub forbids that in a name.
        let is_valid = is_plain_name(owner)
            && is_plain_name(name)
            && !repository.contains("--")
            && revision.is_none_or(|revision| revision.split('/').all(is_plain_name));
        is_valid.then(|| Self {
            repository: repository.to_owned(),
            revision: revision.map(str::to_owned),
        })
    }

    /// `path` as a name on the Hub. If its first component is a directory here, or is `runs`,
    /// where new runs go, it is a path instead, unless it has a revision.
    pub fn from_path(path: &Path) -> Option<Self> {
        let text = path.to_str()?;
        let (owner, _) = text.split_once('/')?;
        let is_local = owner == "runs" || Path::new(owner).is_dir();
        Self::parse(text).filter(|_| text.contains('@') || !is_local)
    }

    /// The commit, if the revision is one.
    pub fn commit(&self) -> Option<&str> {
        self.revision.as_deref().filter(|revision| is_commit(revision))
    }

    /// Whether the name has a revision.
    pub fn has_revision(&self) -> bool {
        self.revision.is_some()
    }

    /// The same repository at the [`commit`](Self::commit) of another name.
    pub fn at_commit(&self, commit: &str) -> Self {
        Self { repository: self.repository.clone(), revision: Some(commit.to_lowercase()) }
    }

    /// `OWNER/NAME`.
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// The revision, which is `main` unless the name has one.
    pub fn revision(&self) -> &str {
        self.revision.as_deref().unwrap_or("main")
    }
}

impl fmt::Display for HubName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.revision {
            Some(revision) => write!(f, "{}@{revision}", self.repository),
            None => f.write_str(&self.repository),
        }
    }
}

/// Whether `text` is taken for a path even if it has the form of a name: it ends like a file of
/// data or starts like a run, and has no revision.
pub fn is_like_path(text: &str) -> bool {
    !text.contains('@') && (has_data_extension(text) || text.starts_with("runs/"))
}

/// `path` in a form that nobody can take for a name on the Hub.
pub fn as_path(path: &str) -> String {
    let is_ambiguous = !is_like_path(path) && HubName::parse(path).is_some();
    if is_ambiguous { format!("./{path}") } else { path.to_owned() }
}

/// Whether `name` is one component of a path or a URL that needs no escaping.
pub(super) fn is_plain_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && !name.starts_with(['.', '-'])
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Whether a server's `path` of a file stays within its repository, and is safe to print.
pub(super) fn is_safe_path(path: &str) -> bool {
    !path.contains(char::is_control) && path.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// `path`, or else a quotation of it, which is safe and has no extension. Nothing downloads such a
/// file, but a listing must have it: another program may load it.
pub(super) fn to_safe_path(path: String) -> String {
    if is_safe_path(&path) { path } else { format!("{path:?}").replace('/', "\\") }
}

/// Whether `text` is the full hash of a git commit.
pub(super) fn is_commit(text: &str) -> bool {
    text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

const MAX_NAME_BYTES: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for text in ["Qwen/Qwen2.5-0.5B", "a/b@v1.0", "a/b@refs/pr/7"] {
            assert_eq!(HubName::parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn paths_are_not_names() {
        let paths = ["book", "./a", "../a", "/a/b", "a/b/", "a/b/c", "a/b@", "a/b@../c", "a b/c"];
        for text in paths.into_iter().chain(["a--b/c", "a/b?x", "~/a"]) {
            assert_eq!(HubName::parse(text), None, "{text}");
        }
    }
}
