//! What the members of a federation train, with the private texts that this machine has.

use std::collections::BTreeMap;
use std::path::Path;
use std::path::PathBuf;

use super::federated_job::FederatedJob;
use super::{Failure, ranks};
use crate::config::RunConfig;
use crate::crypto::PeerId;
use crate::diloco::Resume;
use crate::files;
use crate::genesis::Genesis;
use crate::genesis::GenesisMember;
use crate::job::{Rank, place_in_memory};
use crate::member::BegunRounds;
use crate::member::MemberJob;
use crate::member::MemberJobs;
use crate::metrics::RunFolder;
use crate::ops::Kernels;
use crate::spool::Spool;
use crate::train::PrivacySecret;
use crate::train::PrivateTraining;

/// Where the text of a private member is.
#[derive(Clone, Debug)]
pub struct PrivateText {
    /// Name of the member.
    pub name: String,
    /// The prepared text.
    folder: PathBuf,
}

impl PrivateText {
    /// Reads `NAME=FOLDER`.
    pub fn parse(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((name, folder)) if !name.is_empty() && !folder.is_empty() => {
                Ok(Self { name: name.to_owned(), folder: folder.into() })
            }
            _ => Err("write NAME=FOLDER".into()),
        }
    }

    /// The argument for a trainer.
    pub fn argument(&self) -> String {
        format!("--private-text={}={}", self.name, self.folder.display())
    }

    /// Whether the trainer of `member` needs it: the text is its own, or it audits with it.
    pub fn is_for(&self, member: &GenesisMember, genesis: &Genesis) -> bool {
        let owner = genesis.members.iter().find(|owner| owner.name == self.name);
        let is_auditor = owner.is_some_and(|owner| owner.auditors.contains(&member.name));
        member.name == self.name
            || (is_auditor && RunFolder::new(&self.folder).privacy_secret().exists())
    }
}

/// The jobs of all members.
pub struct FederatedJobs {
    public: FederatedJob,
    /// Those of private members. `None`: their text is not here.
    private: BTreeMap<PeerId, Option<FederatedJob>>,
    /// Whose trainer this is.
    peer: PeerId,
    /// If it is private: the rounds that it has begun.
    pub begun_rounds: Option<BegunRounds>,
}

impl FederatedJobs {
    /// Opens the data of `peer`, and of those that it may audit. The model has grown with the results of the exchanges
    /// `growths`, and the trainer writes its updates into `spool`. Collective.
    pub fn open(
        (genesis, config): (&Genesis, &RunConfig),
        (peer, texts): (PeerId, &[PrivateText]),
        (growths, spool): (&[u64], &Spool),
        rank: &Rank,
    ) -> Result<Self, Failure> {
        ranks::agree(rank, check_texts(genesis, peer, texts))?;
        let public = FederatedJob::with_settings(genesis, config, growths);
        let public = ranks::agree(rank, public)?;
        let (mut private, mut begun_rounds) = (BTreeMap::new(), None);
        for member in genesis.members.iter().filter(|member| member.private) {
            let Some(text) = texts.iter().find(|text| text.name == member.name) else {
                private.insert(member.key, None);
                continue;
            };
            let job = public.on_private_text(genesis, config, growths, &text.folder);
            let job = ranks::agree(rank, job)?;
            let is_own = member.key == peer;
            let dir = if is_own { &config.run.dir } else { &text.folder };
            if is_own {
                ranks::agree(rank, make_secret(rank, dir, spool))?;
            }
            let file = RunFolder::new(dir).privacy_secret();
            let copied = match is_own || !rank.is_rank_zero() || file.exists() {
                true => Ok(()),
                false => Err(missing_copy(&file, member)),
            };
            ranks::agree(rank, copied)?;
            let secret = PrivacySecret::share(rank.world.as_ref(), || PrivacySecret::read(&file))?;
            let training = PrivateTraining::new(secret, &job.plans[0], job.loader.num_train());
            let begun = BegunRounds::open(dir, training.name()).map_err(Failure::from);
            let begun = ranks::agree(rank, begun)?;
            if is_own {
                begun_rounds = Some(begun);
            } else if begun.is_empty() {
                return Err(missing_copy(begun.path(), member));
            }
            private.insert(member.key, Some(FederatedJob { private: Some(training), ..job }));
        }
        Ok(Self { public, private, peer, begun_rounds })
    }

    /// Checks that the `kernels` can compute what this machine has texts for.
    pub fn check_device(&self, kernels: &dyn Kernels) -> Result<(), Failure> {
        match self.private.values().any(Option::is_some) && kernels.memory().is_some() {
            true => Err(
                "--private-text: steps on private text run on CPUs only; set device.kind = \"cpu\""
                    .into(),
            ),
            false => Ok(()),
        }
    }

    /// The private members that wait for an audit by this one, which has not their texts.
    pub fn missing_texts<'g>(&self, genesis: &'g Genesis) -> impl Iterator<Item = &'g str> {
        let own = genesis.members.iter().find(|member| member.key == self.peer);
        let audited = genesis.members.iter().filter(move |member| {
            member.private && own.is_some_and(|own| member.auditors.contains(&own.name))
        });
        let missing =
            audited.filter(|member| self.private.get(&member.key).is_none_or(Option::is_none));
        missing.map(|member| member.name.as_str())
    }

    /// That of this member.
    pub fn own(&self) -> &FederatedJob {
        self.private.get(&self.peer).and_then(Option::as_ref).unwrap_or(&self.public)
    }

    /// The jobs as these ranks compute them, which have so much `memory`. `resume` is valid for all of them but for the
    /// plan and the layers. Collective.
    pub fn on_ranks<'a>(
        &'a self,
        resume: &Resume<'a>,
        memory: &[u64],
        rank: &Rank,
    ) -> Result<MemberJobs<'a>, Failure> {
        let place = |job: &'a FederatedJob| {
            let mut resumes = Vec::new();
            for plan in &job.plans {
                let placement = place_in_memory(plan, memory.to_vec());
                let placement =
                    placement.map_err(|error| explain_growth(job, &error.into()).into());
                let placement = ranks::agree(rank, placement)?;
                let layers = placement.stages[resume.mesh.stage()].clone();
                resumes.push(Resume { plan, layers, ..resume.clone() });
            }
            Ok::<_, Failure>(MemberJob {
                resumes,
                loader: &job.loader,
                private: job.private.as_ref(),
            })
        };
        let mut private = BTreeMap::new();
        for (member, job) in &self.private {
            private.insert(*member, job.as_ref().map(place).transpose()?);
        }
        Ok(MemberJobs { own: place(self.own())?, public: place(&self.public)?, private })
    }
}

fn missing_copy(file: &Path, member: &GenesisMember) -> Failure {
    format!(
        "{}: missing; copy all files privacy-* from the folder of the trainer of {}, which has them when it has begun",
        file.display(),
        member.name
    )
    .into()
}

/// Checks that the texts are those of private members, and that this one has its own.
pub fn check_texts(genesis: &Genesis, peer: PeerId, texts: &[PrivateText]) -> Result<(), Failure> {
    let mut private = genesis.members.iter().filter(|member| member.private);
    for (i, PrivateText { name, .. }) in texts.iter().enumerate() {
        if texts[..i].iter().any(|text| text.name == *name) {
            return Err(format!("--private-text: {name} has two texts; leave out one").into());
        }
        if !private.clone().any(|member| member.name == *name) {
            let known: Vec<_> = private.map(|member| member.name.as_str()).collect();
            return Err(match known[..] {
                [] => "--private-text: the genesis file has no private member".to_owned(),
                _ => format!(
                    "--private-text: {name} is no private member in the genesis file; there are: {}",
                    known.join(", ")
                ),
            }
            .into());
        }
    }
    match private.find(|member| member.key == peer) {
        Some(own) if !texts.iter().any(|text| text.name == own.name) => Err(format!(
            "{} is a private member; say where its text is: --private-text {}=FOLDER",
            own.name, own.name
        )
        .into()),
        _ => Ok(()),
    }
}

/// Sees to it that the folder of this member's trainer has a secret.
fn make_secret(rank: &Rank, dir: &Path, spool: &Spool) -> Result<(), Failure> {
    let file = RunFolder::new(dir).privacy_secret();
    if !rank.is_rank_zero() || file.exists() {
        return Ok(());
    }
    // Auditors with the old secret would take all that follows for lies.
    if !spool.updates()?.is_empty() {
        let file = file.display();
        return Err(format!(
            "{file} is lost; copy this file back from a backup, or from an auditor, but no other file privacy-*: they are \
             older. If nobody has it, stop the trainers of all auditors first, because they would take the next updates for \
             lies. Then make another secret (head -c 32 /dev/urandom > {file}), start this trainer, and give the auditors \
             its files privacy-*"
        )
        .into());
    }
    files::create_dir(dir, OWNER_ONLY)?;
    PrivacySecret::read_or_make(&file)?;
    Ok(())
}

/// Why this machine cannot train any more, and what it can do instead.
fn explain_growth(job: &FederatedJob, error: &Failure) -> String {
    match job.plans.len() {
        1 => error.to_string(),
        _ => format!(
            "the model of the federation has grown to {} parameters, and these ranks cannot hold it: {error}\n\
             Start the trainer on more of them. Without a trainer, the node still decides with the others, and \
             sends them data.",
            job.plan().dims.parameters()
        ),
    }
}

/// Permissions of a folder that others cannot look into.
const OWNER_ONLY: u32 = 0o700;
