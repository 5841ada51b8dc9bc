//! The environment variables of Hugging Face's own clients, with the same meanings
//! (<https://huggingface.co/docs/huggingface_hub/package_reference/environment_variables>).

use std::path::{Path, PathBuf};
use std::time::Duration;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use reqwest::Url;

use super::name::RepositoryKind;

/// Where models and datasets come from, and where they are kept.
#[derive(Clone)]
pub(super) struct Environment {
    pub endpoint: Url,
    pub cache: PathBuf,
    pub token: Token,
    /// The variable that allows only the cache.
    pub offline: Option<&'static str>,
    /// How long the answer about a file may take.
    pub lookup_timeout: Duration,
    /// How long any other request may receive nothing.
    pub stall_timeout: Duration,
    /// Whether the cache may have symbolic links.
    pub uses_symlinks: bool,
    pub shows_progress: bool,
}

/// What authorizes the requests to the endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Token {
    /// `source` is a variable or a file.
    Sent {
        secret: String,
        source: String,
    },
    Withheld {
        variable: &'static str,
    },
    Missing,
}

impl Environment {
    pub fn from_process(kind: RepositoryKind) -> Result<Self, Diagnostic> {
        Self::read(kind, &|name| std::env::var(name).ok())
    }

    /// Reads the variables through `lookup`.
    pub fn read(kind: RepositoryKind, lookup: Lookup<'_>) -> Result<Self, Diagnostic> {
        let variables = Variables(lookup);
        let endpoint = variables.text("HF_ENDPOINT").unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned());
        let endpoint = Url::parse(&endpoint).ok().filter(Url::has_host).ok_or_else(|| {
            Diagnostic::new("HF_ENDPOINT is not a URL")
                .with_remedy(format!("write it like {DEFAULT_ENDPOINT}"))
        })?;
        let for_all = variables.first_set(&["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"]);
        let for_datasets = (kind == RepositoryKind::Dataset).then_some("HF_DATASETS_OFFLINE");
        Ok(Self {
            endpoint,
            cache: variables.cache().ok_or_else(|| {
                Diagnostic::new("HOME is not set, so there is no place for downloads")
                    .with_remedy("set HF_HOME to a directory")
            })?,
            token: variables.token(),
            offline: for_all.into_iter().chain(for_datasets).find(|name| variables.is_on(name)),
            lookup_timeout: variables.timeout("HF_HUB_ETAG_TIMEOUT"),
            stall_timeout: variables.timeout("HF_HUB_DOWNLOAD_TIMEOUT"),
            uses_symlinks: !variables.is_on("HF_HUB_DISABLE_SYMLINKS"),
            shows_progress: !variables.is_on("HF_HUB_DISABLE_PROGRESS_BARS"),
        })
    }

    /// Whether `url` is on the endpoint's host. No other gets the token.
    pub fn is_endpoint(&self, url: &Url) -> bool {
        url.origin() == self.endpoint.origin()
    }
}

/// The directory of all downloads, if the environment has one.
pub fn cache_dir() -> Option<PathBuf> {
    Variables(&|name| std::env::var(name).ok()).cache()
}

type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

struct Variables<'a>(Lookup<'a>);

impl Variables<'_> {
    fn text(&self, name: &str) -> Option<String> {
        self.0(name).filter(|value| !value.trim().is_empty())
    }

    /// A variable hides its older names, whatever its value.
    fn first_set(&self, names: &[&'static str]) -> Option<&'static str> {
        names.iter().copied().find(|name| self.text(name).is_some())
    }

    fn is_on(&self, name: &str) -> bool {
        self.text(name).is_some_and(|it| ["1", "on", "yes", "true"].contains(&&*it.to_lowercase()))
    }

    fn timeout(&self, name: &str) -> Duration {
        let seconds = self.text(name).and_then(|value| value.trim().parse::<u32>().ok());
        Duration::from_secs(seconds.filter(|&seconds| seconds > 0).unwrap_or(TIMEOUT_S).into())
    }

    /// Expands a leading `~`, and then `$NAME` and `${NAME}` if that variable exists.
    fn path(&self, name: &str) -> Option<PathBuf> {
        let text = self.text(name)?;
        let in_home = text.strip_prefix('~').filter(|it| it.is_empty() || it.starts_with('/'));
        let text = in_home.map_or(text.clone(), |rest| format!("${{HOME}}{rest}"));
        let mut parts = text.split('$');
        let mut path = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let braced = part.strip_prefix('{').and_then(|inner| inner.split_once('}'));
            let (name, rest) = braced.unwrap_or(part.split_at(end.unwrap_or(part.len())));
            path += &self.0(name).map_or_else(|| format!("${part}"), |value| value + rest);
        }
        Some(path.into())
    }

    fn home(&self) -> Option<PathBuf> {
        let in_user_home = || Some(PathBuf::from(self.text("HOME")?).join(".cache"));
        let default =
            || Some(self.path("XDG_CACHE_HOME").or_else(in_user_home)?.join("huggingface"));
        self.path("HF_HOME").or_else(default)
    }

    fn cache(&self) -> Option<PathBuf> {
        let named = self.first_set(&["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"]);
        named.map_or_else(|| Some(self.home()?.join("hub")), |name| self.path(name))
    }

    fn token(&self) -> Token {
        // In Python this holds back every token that a program does not pass as an argument.
        const FORBIDDEN: &str = "HF_HUB_DISABLE_IMPLICIT_TOKEN";
        if self.is_on(FORBIDDEN) {
            return Token::Withheld { variable: FORBIDDEN };
        }
        let sent = |secret: &str, source: String| {
            let secret = secret.replace(['\r', '\n'], "").trim().to_owned();
            (!secret.is_empty()).then_some(Token::Sent { secret, source })
        };
        let file = self.path("HF_TOKEN_PATH").or_else(|| Some(self.home()?.join("token")));
        // A profile is one account, and another account's token never takes its place.
        if let Some(profile) = self.text("HF_PROFILE") {
            let stored = file.map(|file| file.with_file_name("stored_tokens"));
            let found = stored.and_then(|stored| {
                sent(profile_token(&read_text(&stored)?, &profile)?, stored.display().to_string())
            });
            return found.unwrap_or(Token::Withheld { variable: "HF_PROFILE" });
        }
        let named = self.first_set(&["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"]);
        let named = named.and_then(|name| sent(&self.text(name)?, name.to_owned()));
        let stored = || file.and_then(|it| sent(&read_text(&it)?, it.display().to_string()));
        named.or_else(stored).unwrap_or(Token::Missing)
    }
}

fn read_text(path: &Path) -> Option<String> {
    String::from_utf8(files::read_regular(path, MAX_TOKEN_FILE_BYTES).ok()?).ok()
}

/// The token of a profile in the INI file that `hf auth login` writes.
fn profile_token<'a>(stored: &'a str, profile: &str) -> Option<&'a str> {
    let title = format!("[oauth-{profile}]");
    let section = stored.lines().skip_while(|line| line.trim() != title).skip(1);
    let mut entries =
        section.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
    entries.find(|(key, _)| key.trim() == "hf_token").map(|(_, token)| token)
}

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
const MAX_TOKEN_FILE_BYTES: u64 = 1 << 20;
const TIMEOUT_S: u32 = 30;

#[cfg(test)]
mod tests {
    use super::*;

    /// `variables` has words of the form `NAME=VALUE`.
    fn read(kind: RepositoryKind, variables: &str) -> Environment {
        let pairs = || variables.split(' ').chain(["HOME=/h"]).filter_map(|it| it.split_once('='));
        let lookup = |name: &str| Some(pairs().find(|pair| pair.0 == name)?.1.to_owned());
        Environment::read(kind, &lookup).unwrap()
    }

    #[test]
    fn the_cache_is_where_python_has_it() {
        for (variables, expected) in [
            ("", "/h/.cache/huggingface/hub"),
            ("XDG_CACHE_HOME=$S/x S=/scratch", "/scratch/x/huggingface/hub"),
            ("HF_HOME=~/${U}_$U.$NONE/${NONE}$ U=me", "/h/me_me.$NONE/${NONE}$/hub"),
            ("HF_HOME=/a HUGGINGFACE_HUB_CACHE=~", "/h"),
            ("HUGGINGFACE_HUB_CACHE=/old HF_HUB_CACHE=/new", "/new"),
        ] {
            assert_eq!(read(RepositoryKind::Model, variables).cache, Path::new(expected));
        }
    }

    #[test]
    fn the_newer_variable_decides_about_the_network() {
        use RepositoryKind::{Dataset, Model};
        for (kind, variables, expected) in [
            (Model, "TRANSFORMERS_OFFLINE=Yes", Some("TRANSFORMERS_OFFLINE")),
            (Model, "TRANSFORMERS_OFFLINE=1 HF_HUB_OFFLINE=0", None),
            (Model, "HF_DATASETS_OFFLINE=1", None),
            (Dataset, "HF_DATASETS_OFFLINE=1", Some("HF_DATASETS_OFFLINE")),
            (Dataset, "HF_DATASETS_OFFLINE=0 HF_HUB_OFFLINE=1", Some("HF_HUB_OFFLINE")),
        ] {
            assert_eq!(read(kind, variables).offline, expected, "{variables}");
        }
    }

    #[test]
    fn the_token_is_the_one_that_python_would_send() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::write(temp.path().join("token"), "stored\r\n").unwrap();
        let profiles = "[oauth-none]\n\n[oauth-work]\nexpires_at = 1\nhf_token = working\n";
        std::fs::write(temp.path().join("stored_tokens"), profiles).unwrap();
        for (variables, expected) in [
            ("HF_TOKEN=", Some("stored")),
            ("HUGGING_FACE_HUB_TOKEN=old", Some("old")),
            ("HUGGING_FACE_HUB_TOKEN=old HF_TOKEN=new", Some("new")),
            ("HF_HUB_DISABLE_IMPLICIT_TOKEN=1", None),
            ("HF_HUB_DISABLE_IMPLICIT_TOKEN=true HF_TOKEN=new", None),
            ("HF_PROFILE=work HF_TOKEN=new", Some("working")),
            ("HF_PROFILE=none HF_TOKEN=new", None),
        ] {
            let all = format!("{variables} HF_HOME={}", temp.path().display());
            let sent = match read(RepositoryKind::Model, &all).token {
                Token::Sent { secret, .. } => Some(secret),
                _ => None,
            };
            assert_eq!(sent.as_deref(), expected, "{variables}");
        }
    }
}
