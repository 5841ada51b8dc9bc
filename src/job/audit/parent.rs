//! Finds the model that an audited one was made from.

use std::path::{Path, PathBuf};

use neuroshard_base::files;

use super::hub::{check_is_unambiguous, pin_commit};
use super::{AuditReport, NamedInputs};
use crate::hub::{HubName, RepositoryKind};
use crate::job::Error;
use crate::job::model::{ModelSource, split_at_plus};

/// The name under which to open the parent, which it adds to the inputs. `claimed` is the author's
/// `OWNER/MODEL@COMMIT`, or two of those as `BASE+ADAPTER`. It is opened only if the auditor names
/// no parent. `None` if neither does.
///
/// The caller compares the weights and the files.
pub(crate) fn find_parent(
    named: &NamedInputs,
    claimed: Option<&str>,
    report: &mut AuditReport,
) -> Result<Option<PathBuf>, Error> {
    report.limit(NEEDS_OWN_AUDIT);
    let Some(from) = &named.from else {
        let what = claimed.map_or_else(|| PARENT.to_owned(), |name| format!("{PARENT} {name}"));
        report.on_authors_word(what, "--from MODEL");
        return claimed.map(|name| check_is_no_path(name.into())).transpose();
    };
    let claimed = claimed.into_iter().flat_map(|name| name.split('+'));
    let claimed = Vec::from_iter(claimed.filter_map(HubName::parse));
    let mut pin = |name: &Path| match HubName::from_path(name).filter(|_| !files::exists(name)) {
        Some(name) => {
            let pinned = pin_commit(RepositoryKind::Model, &name, &claimed, PARENT, report);
            check_is_no_path(pinned.to_string().into())
        }
        None => {
            check_is_unambiguous("--from", name)?;
            report.named(format!("{PARENT} {}, on this machine", name.display()));
            Ok(name.to_owned())
        }
    };
    match split_at_plus(from).filter(|_| !files::exists(from)) {
        Some((base, adapter)) => {
            let both =
                PathBuf::from(format!("{}+{}", pin(base)?.display(), pin(adapter)?.display()));
            if files::exists(&both) { Err(hides_hub(&both)) } else { Ok(Some(both)) }
        }
        None => {
            let name = pin(from)?;
            if let ModelSource::HuggingFace(files) = ModelSource::resolve(&name)?
                && files.adapter.is_some()
            {
                let what = "the base model, which only the parent's adapter_config.json names";
                report.on_authors_word(what, "--from BASE+ADAPTER");
            }
            Ok(Some(name))
        }
    }
}

/// Reports if loaders would not take the parent `name` as it was audited, when an adapter names it
/// as its base. PEFT applies an adapter that lies beside the weights, and this program does not.
pub(crate) fn check_loads_as_base(name: &Path, report: &mut AuditReport) -> Result<(), Error> {
    if let ModelSource::HuggingFace(files) = ModelSource::resolve(name)?
        && files.base.listing()?.has_unused_adapter()
    {
        report.not_checked(LOADED_MODEL, "its base has another adapter beside its weights", None);
    }
    Ok(())
}

/// An existing path wins over a name on the Hub, and may have come with the export.
fn check_is_no_path(name: PathBuf) -> Result<PathBuf, Error> {
    // Loaders look for the repository as a path, whatever its revision.
    let is_path = |part: &str| {
        [part, part.split('@').next().unwrap_or(part)].iter().any(|it| files::exists(it.as_ref()))
    };
    let has_path = name.to_string_lossy().split('+').any(is_path);
    if has_path || files::exists(&name) { Err(hides_hub(&name)) } else { Ok(name) }
}

fn hides_hub(name: &Path) -> Error {
    let reason =
        format!("a path here hides {} on the Hub; audit in another directory", name.display());
    Error::invalid("--from", reason)
}

/// The claim that PEFT and transformers compute the replayed model from an adapter and its base.
pub(crate) const LOADED_MODEL: &str = "the model that loaders make of this adapter";
const PARENT: &str = "the parent";
const NEEDS_OWN_AUDIT: &str = "The parent is taken as it is. If it is the author's own run or \
                               model, it needs an audit of its own.";
