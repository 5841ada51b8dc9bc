//! Which weights of a federation a command takes, and how a run names them as its parent.

use std::path::Path;

/// Which weights of a federation are read from a member or an archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberWeights {
    /// The newest without work that a conviction has put in doubt. It is an error if those are the
    /// initial weights, if the chain cannot confirm them, or an archive lacks its last rounds.
    #[default]
    LastClean,
    /// The newest that the chain confirms, clean or not. They are for measuring the model.
    Newest,
    /// The newest that are there: `--unchecked`. Their lineage says so.
    Unchecked,
    /// Those after so many rounds or all, clean or not, for a caller that checks them itself.
    #[doc(hidden)]
    AfterRounds(Option<u64>),
}

/// Whether the setting `run.parent` with the value `origin` names the member in `dir`, after any
/// number of rounds.
pub(crate) fn is_member_origin(origin: &str, dir: &Path) -> bool {
    let real = |dir: &Path| dir.canonicalize().ok();
    member_in(origin).is_some_and(|own| real(own) == real(dir))
}

/// The member's directory, if that is what the setting `run.parent` with the value `origin` names.
pub(crate) fn member_in(origin: &str) -> Option<&Path> {
    Some(origin.strip_suffix(" rounds")?.rsplit_once(" after ")?.0.as_ref())
}
