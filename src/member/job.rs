//! What the trainer of a member can compute: its own updates, and those of members that it audits.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::codec::UpdateId;
use crate::crypto::PeerId;
use crate::data::Loader;
use crate::diloco;
use crate::diloco::Cluster;
use crate::diloco::Resume;
use crate::train::PrivateTraining;

/// What a member trains.
#[derive(Clone, Debug)]
pub struct MemberJob<'a> {
    /// The job and the ranks, to load states: for each size that the model has had, the present one last.
    pub resumes: Vec<Resume<'a>>,
    /// Its text.
    pub loader: &'a Loader,
    /// How it takes its steps, if it is private.
    pub private: Option<&'a PrivateTraining>,
}

/// The jobs of all members.
#[derive(Clone, Debug)]
pub struct MemberJobs<'a> {
    /// That of this member.
    pub own: MemberJob<'a>,
    /// That of every member that is not private.
    pub public: MemberJob<'a>,
    /// Those of private members. `None`: their text is not here.
    pub private: BTreeMap<PeerId, Option<MemberJob<'a>>>,
}

impl<'a> MemberJob<'a> {
    /// The job with the present model.
    pub(super) fn resume(&self) -> &Resume<'a> {
        &self.resumes[self.resumes.len() - 1]
    }

    /// Writes the member's update of a fragment. Its own trainer and its auditors get the same bytes. Collective.
    pub(super) fn contribute(
        &self,
        cluster: &mut Cluster,
        fragment: usize,
    ) -> Result<(UpdateId, Arc<[u8]>), diloco::Error> {
        let mut delta = cluster.pseudo_gradient(fragment)?;
        if let Some(private) = self.private {
            private.add_update_noise(cluster.steps_done(), &mut delta);
        }
        cluster.contribute_values(fragment, delta)
    }

    /// The same job of another member.
    fn with_peer(&self, peer: PeerId) -> Self {
        let resumes = self.resumes.iter().map(|resume| Resume { peer, ..resume.clone() });
        Self { resumes: resumes.collect(), ..self.clone() }
    }
}

impl<'a> MemberJobs<'a> {
    /// What is computed to audit a member. `None`: this trainer cannot do that.
    pub(super) fn audited(&self, member: PeerId) -> Option<MemberJob<'a>> {
        let job = match self.private.get(&member) {
            Some(private) => private.as_ref()?,
            None => &self.public,
        };
        Some(job.with_peer(member))
    }
}
