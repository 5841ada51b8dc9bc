//! What a member's trainer can compute: its own updates and those of the members that it audits.

use std::collections::BTreeMap;

use super::BegunRounds;
use crate::crypto::PeerId;
use crate::data::Loader;
use crate::diloco::{Resume, RoundDriver};
use crate::train::PrivateTraining;

/// What a member trains.
#[derive(Clone, Debug)]
pub struct MemberJob<'a> {
    /// How to load a state, for each size that the model has had; the current one last.
    pub resumes: Vec<Resume<'a>>,
    /// Its data.
    pub loader: &'a Loader,
    /// DP-SGD, if the member is private.
    pub private: Option<&'a PrivateTraining>,
}

/// The jobs of all members.
#[derive(Clone, Debug)]
pub struct MemberJobs<'a> {
    /// This member's job.
    pub own: MemberJob<'a>,
    /// The job of every member that is not private.
    pub public: MemberJob<'a>,
    /// The jobs of private members; `None` if their dataset is not on this machine.
    pub private: BTreeMap<PeerId, Option<MemberJob<'a>>>,
    /// The rounds that this member has begun, if it is private.
    pub begun_rounds: Option<&'a BegunRounds>,
}

impl<'a> MemberJob<'a> {
    pub(super) fn resume(&self) -> &Resume<'a> {
        &self.resumes[self.resumes.len() - 1]
    }

    /// The round driver of this job, for a model that has grown `size` times.
    pub(super) fn driver(&self, size: usize) -> RoundDriver<'a> {
        RoundDriver::new(self.resumes[size].plan.train.steps, self.loader, self.private)
    }

    /// The same job of another member.
    fn with_peer(&self, peer: PeerId) -> Self {
        let resumes = self.resumes.iter().map(|resume| Resume { peer, ..resume.clone() });
        Self { resumes: resumes.collect(), ..self.clone() }
    }
}

impl<'a> MemberJobs<'a> {
    /// The job that replays `member`, or `None` if this trainer lacks its dataset.
    pub(super) fn audited(&self, member: PeerId) -> Option<MemberJob<'a>> {
        let job = match self.private.get(&member) {
            Some(private) => private.as_ref()?,
            None => &self.public,
        };
        Some(job.with_peer(member))
    }
}
