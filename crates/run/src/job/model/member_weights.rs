//! Which weights of a federation a command takes, and how a run names them as its parent.

use std::path::Path;

use neuroshard_train::train::provenance::Lineage;

/// Which weights of a federation are read from a member or an archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberWeights {
    /// The newest that have no update which was proven false or conceded. It is an error if the
    /// chain cannot confirm them, or an archive lacks its last rounds.
    #[default]
    LastClean,
    /// The newest that the chain confirms, clean or not. They are for measuring the model.
    Newest,
    /// The newest that are there: `--unchecked`.
    Unchecked,
    /// Those after so many rounds, clean or not, for an audit that compares their hash itself.
    #[doc(hidden)]
    AfterRounds(u64),
}

impl MemberWeights {
    /// Those that an audit takes as the parent of a model with this `lineage`.
    #[doc(hidden)]
    pub fn for_parent(lineage: &Lineage) -> Self {
        if lineage.has_avoided_false_work() { Self::LastClean } else { Self::Unchecked }
    }
}

/// Whether the setting `run.parent` with the value `origin` names the member in `dir`, after any
/// number of rounds.
pub(crate) fn is_member_origin(origin: &str, dir: &Path) -> bool {
    let real = |dir: &Path| dir.canonicalize().ok();
    origin.rsplit_once(" after ").is_some_and(|(own, _)| real(own.as_ref()) == real(dir))
}
