//! Finds the model that an audited one was made from.

use std::path::{Path, PathBuf};

use neuroshard_base::{files, naming};
use neuroshard_run::hub::{HubName, RepositoryKind};
use neuroshard_run::job::{Error, ModelSource, split_at_plus};

use super::hub::{check_is_unambiguous, pin_commit};
use super::{AuditReport, NamedInputs};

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
        report.on_authors_word(what, naming::named("from").with("MODEL"));
        claimed
            .map(|name| check_is_unambiguous(&naming::named("from"), name.as_ref()))
            .transpose()?;
        return Ok(claimed.map(PathBuf::from));
    };
    let claimed = claimed.into_iter().flat_map(|name| name.split('+'));
    let claimed = Vec::from_iter(claimed.filter_map(HubName::parse));
    check_is_unambiguous(&naming::named("from"), from)?;
    let mut pin = |name: &Path| match HubName::from_path(name).filter(|_| !files::exists(name)) {
        Some(name) => {
            pin_commit(RepositoryKind::Model, &name, &claimed, PARENT, report).to_string()
        }
        None => {
            report.named(format!("{PARENT} {}, on this machine", name.display()));
            name.display().to_string()
        }
    };
    let name = PathBuf::from(match split_at_plus(from).filter(|_| !files::exists(from)) {
        Some((base, adapter)) => format!("{}+{}", pin(base), pin(adapter)),
        None => pin(from),
    });
    check_is_unambiguous(&naming::named("from"), &name)?;
    if let ModelSource::HuggingFace(files) = ModelSource::resolve(&name)?
        && files.is_base_implied
    {
        let what = "the base model, which only the parent's adapter_config.json names";
        report.on_authors_word(what, naming::named("from").with("BASE+ADAPTER"));
    }
    Ok(Some(name))
}

const PARENT: &str = "the parent";
const NEEDS_OWN_AUDIT: &str = "The parent is taken as it is. If it is the author's own run or \
                               model, it needs an audit of its own.";
