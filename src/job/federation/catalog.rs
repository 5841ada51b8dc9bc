//! The jobs of all members, as far as this machine has their datasets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use super::member_run::growths_so_far;
use super::{FederatedJob, FederationError, MemberRun};
use crate::crypto::PeerId;
use crate::diloco::Resume;
use crate::files;
use crate::genesis::{Genesis, GenesisMember};
use crate::job::{Error, Rank, place_in_memory};
use crate::member::{BegunRounds, MemberJob, MemberJobs};
use crate::metrics::RunDir;
use crate::ops::Kernels;
use crate::spool::Spool;
use crate::train::{PrivacySecret, PrivateTraining};

/// The location of a private member's dataset.
#[derive(Clone, Debug)]
pub struct PrivateText {
    /// Name of the member.
    pub name: String,
    dir: PathBuf,
}

/// An argument that is not a [`PrivateText`].
#[derive(Debug, thiserror::Error)]
#[error("expected NAME=DIR")]
pub struct InvalidPrivateText;

impl FromStr for PrivateText {
    type Err = InvalidPrivateText;

    fn from_str(text: &str) -> Result<Self, InvalidPrivateText> {
        match text.split_once('=') {
            Some((name, dir)) if !name.is_empty() && !dir.is_empty() => {
                Ok(Self { name: name.to_owned(), dir: dir.into() })
            }
            _ => Err(InvalidPrivateText),
        }
    }
}

impl PrivateText {
    /// The argument for a trainer.
    pub fn argument(&self) -> String {
        format!("--private-text={}={}", self.name, self.dir.display())
    }

    /// Whether the trainer of `member` needs it: as its own dataset, or for audits.
    pub fn is_for(&self, member: &GenesisMember, genesis: &Genesis) -> bool {
        let owner = genesis.members.iter().find(|owner| owner.name == self.name);
        let is_auditor = owner.is_some_and(|owner| owner.auditors.contains(&member.name));
        member.name == self.name || (is_auditor && RunDir::new(&self.dir).privacy_secret().exists())
    }
}

/// The jobs of all members.
pub struct JobCatalog {
    public: FederatedJob,
    /// Those of private members. `None` if their dataset is not on this machine.
    private: BTreeMap<PeerId, Option<FederatedJob>>,
    /// This member.
    peer: PeerId,
    /// The rounds that it has begun, if it is private.
    begun_rounds: Option<BegunRounds>,
}

impl JobCatalog {
    /// Opens the datasets of `peer` and of the members that it may audit. Collective.
    pub fn open(run: &MemberRun, peer: PeerId, spool: &Spool, rank: &Rank) -> Result<Self, Error> {
        let MemberRun { genesis, config, private_texts: texts, .. } = run;
        let growths = &growths_so_far(spool, rank)?;
        rank.agree(check_texts(genesis, peer, texts))?;
        let public = rank.agree(FederatedJob::with_settings(genesis, config, growths))?;
        let (mut private, mut begun_rounds) = (BTreeMap::new(), None);
        for member in genesis.members.iter().filter(|member| member.private) {
            let Some(text) = texts.iter().find(|text| text.name == member.name) else {
                private.insert(member.key, None);
                continue;
            };
            let job = rank.agree(public.on_private_text(genesis, config, growths, &text.dir))?;
            let is_own = member.key == peer;
            let dir = if is_own { &config.run.dir } else { &text.dir };
            if is_own {
                rank.agree(make_secret(rank, dir, spool))?;
            }
            let file = RunDir::new(dir).privacy_secret();
            let missing =
                |file: &Path| FederationError::MissingCopy(file.into(), text.name.clone());
            let is_missing = !is_own && rank.is_rank_zero() && !file.exists();
            rank.agree(if is_missing { Err(missing(&file)) } else { Ok(()) })?;
            let secret = PrivacySecret::share(rank.world.as_ref(), || PrivacySecret::read(&file))?;
            let training = PrivateTraining::new(secret, &job.plans[0], job.loader.num_train());
            let begun = rank.agree(BegunRounds::open(dir, training.name()))?;
            if is_own {
                begun_rounds = Some(begun);
            } else if begun.is_empty() {
                return Err(missing(begun.path()).into());
            }
            private.insert(member.key, Some(FederatedJob { private: Some(training), ..job }));
        }
        Ok(Self { public, private, peer, begun_rounds })
    }

    /// Checks that `kernels` can train on the private datasets of this machine.
    pub fn check_device(&self, kernels: &dyn Kernels) -> Result<(), Error> {
        if self.private.values().any(Option::is_some) && kernels.memory().is_some() {
            return Err(invalid(
                "steps on private text run on CPUs only; set device.kind = \"cpu\"",
            ));
        }
        Ok(())
    }

    /// The private members that this one should audit, but whose datasets it lacks.
    pub fn missing_texts<'g>(&self, genesis: &'g Genesis) -> impl Iterator<Item = &'g str> {
        let own = genesis.members.iter().find(|member| member.key == self.peer);
        let audited = genesis.members.iter().filter(move |member| {
            member.private && own.is_some_and(|own| member.auditors.contains(&own.name))
        });
        let missing =
            audited.filter(|member| self.private.get(&member.key).is_none_or(Option::is_none));
        missing.map(|member| member.name.as_str())
    }

    /// The job of this member.
    pub fn own(&self) -> &FederatedJob {
        self.private.get(&self.peer).and_then(Option::as_ref).unwrap_or(&self.public)
    }

    /// Places the jobs on ranks with `memory` bytes each. `resume` is the template for all of them,
    /// apart from plan and layers. Collective.
    pub fn on_ranks<'a>(
        &'a self,
        resume: &Resume<'a>,
        memory: &[u64],
        rank: &Rank,
    ) -> Result<MemberJobs<'a>, Error> {
        let place = |job: &'a FederatedJob| {
            let mut resumes = Vec::new();
            for plan in &job.plans {
                let placement = place_in_memory(plan, memory.to_vec());
                let placement =
                    rank.agree(placement.map_err(|error| explain_growth(job, error)))?;
                let layers = placement.stages[resume.mesh.stage()].clone();
                resumes.push(Resume { plan, layers, ..resume.clone() });
            }
            Ok::<_, Error>(MemberJob {
                resumes,
                loader: &job.loader,
                private: job.private.as_ref(),
            })
        };
        let mut private = BTreeMap::new();
        for (member, job) in &self.private {
            private.insert(*member, job.as_ref().map(place).transpose()?);
        }
        let (own, public) = (place(self.own())?, place(&self.public)?);
        Ok(MemberJobs { own, public, private, begun_rounds: self.begun_rounds.as_ref() })
    }
}

fn invalid(reason: &str) -> Error {
    Error::invalid("--private-text", reason)
}

/// Checks that all `texts` belong to private members, and that `peer` has its own.
pub fn check_texts(genesis: &Genesis, peer: PeerId, texts: &[PrivateText]) -> Result<(), Error> {
    let mut private = genesis.members.iter().filter(|member| member.private);
    for (i, PrivateText { name, .. }) in texts.iter().enumerate() {
        if texts[..i].iter().any(|text| text.name == *name) {
            return Err(invalid(&format!("{name} has two texts; leave out one")));
        }
        if !private.clone().any(|member| member.name == *name) {
            let known: Vec<_> = private.map(|member| member.name.as_str()).collect();
            return Err(match known.join(", ").as_str() {
                "" => invalid("the genesis file has no private member"),
                known => invalid(&format!("{name} is not a private member; those are: {known}")),
            });
        }
    }
    match private.find(|member| member.key == peer) {
        Some(own) if !texts.iter().any(|text| text.name == own.name) => {
            Err(FederationError::NoPrivateText(own.name.clone()).into())
        }
        _ => Ok(()),
    }
}

/// Creates this member's secret in `dir`, unless it has or once had one.
fn make_secret(rank: &Rank, dir: &Path, spool: &Spool) -> Result<(), Error> {
    let file = RunDir::new(dir).privacy_secret();
    if !rank.is_rank_zero() || file.exists() {
        return Ok(());
    }
    // Auditors with the old secret would report all later updates as fraud.
    if !spool.updates()?.is_empty() {
        return Err(FederationError::LostSecret(file).into());
    }
    files::create_dir(dir, OWNER_ONLY)?;
    PrivacySecret::read_or_make(&file)?;
    Ok(())
}

/// Adds the remedy to a placement error if a growth of the model has caused it.
fn explain_growth(job: &FederatedJob, error: Error) -> Error {
    match job.plans.len() {
        1 => error,
        _ => FederationError::Outgrown(job.plan().dims.parameters(), Box::new(error)).into(),
    }
}

/// Permissions of a directory that only its owner can access.
const OWNER_ONLY: u32 = 0o700;
