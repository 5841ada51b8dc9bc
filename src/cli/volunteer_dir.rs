//! A volunteer's default directory, which every command knows by the name `volunteer`.

use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};

/// `neuroshard/volunteer` in the user's data directory. `None` without a home directory.
pub fn default_dir() -> Option<PathBuf> {
    Some(neuroshard_run::job::account_dir()?.join(NAME))
}

/// Parses a path. `volunteer` means the default directory, if only that exists.
pub fn path_or_volunteer() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| {
        let is_name = path == Path::new(NAME) && !path.exists();
        default_dir().filter(|dir| is_name && dir.exists()).unwrap_or(path)
    })
}

pub fn is_default(dir: &Path) -> bool {
    default_dir().is_some_and(|default| default == dir)
}

/// The shortest argument that means `dir`.
pub fn name(dir: &Path) -> String {
    match is_default(dir) && !Path::new(NAME).exists() {
        true => NAME.to_owned(),
        false => dir.to_string_lossy().into_owned(),
    }
}

const NAME: &str = "volunteer";
