//! Makes sure of the repository that the auditor names, and chooses its commit.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_run::hub;
use neuroshard_run::hub::{HubDataset, HubName, RepositoryKind};
use neuroshard_run::job::{Error, split_at_plus, split_weight};

use super::{AuditReport, ClaimedDataset};

/// Refuses a value of `option` that may mean a repository or `BASE+ADAPTER`, but is also a path.
/// Other commands take the path, but an author can ship files under the name that an auditor types.
pub(crate) fn check_is_unambiguous(option: &str, name: &Path) -> Result<(), Error> {
    let text = name.to_string_lossy();
    let is_pair = |(base, adapter)| [name, base, adapter].into_iter().all(files::exists);
    if split_at_plus(name).is_some_and(is_pair) {
        let reason = format!("{text} is a path here, and so are both of its parts; rename it");
        return Err(Error::invalid(option, reason));
    }
    let repositories = text.split('+').filter(|part| !hub::is_like_path(part));
    for repository in repositories.filter_map(HubName::parse) {
        // Loaders look for a repository as a path, whatever its revision.
        let paths = [&*text, &repository.to_string(), repository.repository()];
        if let Some(path) = paths.iter().find(|path| files::exists(path.as_ref())) {
            let remedy = match path.contains('+') {
                true => "rename it".to_owned(),
                false => format!("write {}", quote(Path::new(".").join(path))),
            };
            let reason = format!(
                "{path} is a path here, and may also be a name on the Hub. If the path is your \
                 own, {remedy}; for the Hub, audit in another directory"
            );
            return Err(Error::invalid(option, reason));
        }
    }
    Ok(())
}

/// The text that the auditor's `argument` means, if that is written as for training. A weight is
/// dropped. A path such as `texts/books` becomes `./texts/books`, unless the Hub has a dataset of
/// that name or one of `claimed` says so.
pub(super) fn as_text(argument: &Path, claimed: &[ClaimedDataset<'_>]) -> PathBuf {
    let (path, _) = split_weight(argument);
    let text = path.to_string_lossy();
    let Some(name) = HubName::parse(&text).filter(|it| !it.has_revision()) else {
        return path.to_owned();
    };
    let mut sources = claimed.iter().filter_map(|it| it.recipe.options.hub.as_ref());
    let is_only_path = files::exists(path)
        && !hub::is_like_path(&text)
        && !neuroshard_data::is_prepared(path)
        && !sources.any(|it| it.repository.eq_ignore_ascii_case(name.repository()))
        && HubDataset::open(&name).is_err();
    if is_only_path { Path::new(".").join(path) } else { path.to_owned() }
}

/// The auditor's repository `name`, at the commit that the author has `claimed` in it, if any. Adds
/// it to the inputs as `what`.
///
/// A commit counts as named only if it is the owner's. That also holds for one that the auditor has
/// typed, which was probably copied from the model card. A branch or a tag is taken as it is.
pub(super) fn pin_commit(
    kind: RepositoryKind,
    name: &HubName,
    claimed: &[HubName],
    what: &str,
    report: &mut AuditReport,
) -> HubName {
    let repository = name.repository();
    let is_same = |it: &&HubName| it.repository().eq_ignore_ascii_case(repository);
    let commit = match name.has_revision() {
        true => name.commit(),
        false => claimed.iter().find(is_same).and_then(HubName::commit),
    };
    let Some(commit) = commit else {
        let revision = name.revision();
        if revision.starts_with("refs/pr/") || revision.bytes().all(|it| it.is_ascii_hexdigit()) {
            let what = format!("{what} {name}, which anybody may have made");
            report.on_authors_word(what, "a branch, a tag or a whole commit as the revision");
        } else {
            report.named(format!("{what} {name}, on the Hub"));
        }
        return name.clone();
    };
    let pinned = name.at_commit(commit);
    let doubt = match hub::is_in_history(kind, name, commit) {
        Ok(true) => {
            report.named(format!("{what} {pinned}, on the Hub"));
            return pinned;
        }
        Ok(false) => "is in none of its branches and tags, so anybody may have made it".to_owned(),
        Err(error) => {
            tracing::warn!("{error}");
            "may be anybody's, since its branches and tags are not available".to_owned()
        }
    };
    let option = match kind {
        RepositoryKind::Model => named("from"),
        RepositoryKind::Dataset => named("data"),
    };
    let settled_by = format!("{option} with your own copy of a branch or a tag");
    report.on_authors_word(format!("{what} {repository}: the commit {commit} {doubt}"), settled_by);
    pinned
}
