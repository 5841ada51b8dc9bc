//! Tells the commits of a repository's owner from those of anybody else.
//!
//! On the Hub, a pull request is a commit in the owner's own repository, and is downloaded like any
//! other. Only the owner can put a commit into a branch or a tag.

use neuroshard_base::diagnostic::Diagnostic;
use serde::Deserialize;

use super::environment::Environment;
use super::name::RepositoryKind;
use super::repository::Repository;
use super::server::HubServer;
use super::{HubError, HubName};

/// Whether `commit` is in the history of a branch or a tag of the repository `name`.
///
/// # Errors
/// If it is not the newest commit of `main`, and the server cannot be reached or lists no history.
pub fn is_in_history(kind: RepositoryKind, name: &HubName, commit: &str) -> Result<bool, HubError> {
    let environment = Environment::from_process(kind)?;
    let main = HubName { revision: None, ..name.clone() };
    // This much is known to a mirror without the Hub's API, and to the cache.
    let newest = Repository::open(environment.clone(), kind, &main);
    if newest.is_ok_and(|it| it.commit.eq_ignore_ascii_case(commit)) {
        return Ok(true);
    }
    search_history(&HubServer::new(environment, kind, main), commit).map_err(|error| {
        Diagnostic::new(format!("cannot list the history of {name}: {}", error.cause())).into()
    })
}

fn search_history(server: &HubServer, commit: &str) -> Result<bool, HubError> {
    let mut tips = Vec::new();
    server.read_pages(server.api_url(&["refs"]), |Refs { branches, tags }| {
        tips.extend(branches.into_iter().chain(tags).map(|it| it.commit));
        false
    })?;
    let is_wanted = |found: &str| found.eq_ignore_ascii_case(commit);
    if tips.iter().any(|tip| is_wanted(tip)) {
        return Ok(true);
    }
    for tip in &tips {
        let has_commit = |page: Vec<Commit>| page.iter().any(|it| is_wanted(&it.id));
        if server.read_pages(server.api_url(&["commits", tip]), has_commit)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The answer also lists pull requests and the Hub's own conversions, which are not the owner's.
#[derive(Deserialize)]
struct Refs {
    branches: Vec<Ref>,
    tags: Vec<Ref>,
}

#[derive(Deserialize)]
struct Ref {
    #[serde(rename = "targetCommit")]
    commit: String,
}

#[derive(Deserialize)]
struct Commit {
    id: String,
}
