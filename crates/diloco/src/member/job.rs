//! What a member's trainer can compute: its own spans and those of the members that it audits.

use neuroshard_data::Loader;
use neuroshard_protocol::DataSource;
use neuroshard_train::{PrivateTraining, Trainer};

/// Everything about a span that determines its trainer and its dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobSpec {
    /// How often the model has grown.
    pub size: u8,
    /// Whether it is the member's own span on its private text. Nobody replays such a span.
    pub is_private: bool,
}

impl JobSpec {
    /// The job of a public member after `size` growths, which is also that of its auditors.
    pub fn public(size: u8) -> Self {
        Self { size, is_private: false }
    }
}

/// The trainer and the data for a [`JobSpec`], on this rank.
#[derive(Debug)]
pub struct MemberJob<'a> {
    /// The inner trainer. Its weights are overwritten.
    pub trainer: Trainer,
    pub loader: Loader,
    /// DP-SGD, for a private member.
    pub private: Option<&'a PrivateTraining>,
}

/// Why a [`JobSource`] cannot supply a job.
pub type JobFailure = Box<dyn std::error::Error + Send + Sync>;

/// Builds jobs on demand. The previous job is dropped first, so memory for one suffices.
pub trait JobSource {
    /// The job for `spec` on the mixture `sources`, which is empty for the genesis dataset alone.
    /// Collective: it must fail on all ranks or on none.
    fn open(&self, spec: JobSpec, sources: &[DataSource]) -> Result<MemberJob<'_>, JobFailure>;

    /// Fails if the ranks lack the memory for steps of `spec` on this many batches. The result
    /// must be the same on all ranks.
    fn check_memory(&self, spec: JobSpec, batches: u16) -> Result<(), JobFailure>;

    /// The mixture `sources`, on which a private member measures the held-out loss. Collective, as
    /// [`Self::open`] is.
    fn public_data(&self, sources: &[DataSource]) -> Result<Loader, JobFailure>;

    /// A text that the weights of `trainer` generate, if this rank holds them and has the memory.
    /// It gives up when `proceed` returns `false`. Only rank 0 calls it, so it is not collective.
    fn sample(&self, _trainer: &Trainer, _proceed: &dyn Fn() -> bool) -> Option<String> {
        None
    }
}
