//! What each kind of directory holds: the lasting state, which nothing can give back, and the rest.
//!
//! These are the only lists. `--continue` hands on what they say, a volunteer deletes what they
//! call replaceable, and a test holds the tables of docs/start/back-up.md against them.

use neuroshard_base::files;

/// A kind of directory in which the program keeps state between its starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryKind {
    /// That of `train`.
    Run,
    /// That of a pool's leader, beside its run.
    Pool,
    /// That of a federation's member.
    Member,
    /// That of a volunteer.
    Volunteer,
}

/// A file or a folder that must be backed up, if it exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastingEntry {
    /// Its path in the directory. A final `*` stands for any ending.
    pub path: &'static str,
    #[doc(hidden)]
    pub inheritance: Option<Inheritance>,
}

/// How a member's entry gets into the directory of a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inheritance {
    /// The same bytes, in a file or in the files of a folder.
    Copy,
    /// The lasting state of a pool.
    Pool,
    /// The customers' unspent credit.
    Credit,
    /// The debts to volunteers, and who has failed a check.
    Checks,
}

impl LastingEntry {
    /// Whether `--continue` hands it on to a successor.
    pub fn is_inherited(&self) -> bool {
        self.inheritance.is_some()
    }
}

impl DirectoryKind {
    /// What must be backed up.
    pub fn lasting(self) -> &'static [LastingEntry] {
        match self {
            Self::Run => RUN,
            Self::Pool => POOL,
            Self::Member => MEMBER,
            Self::Volunteer => VOLUNTEER,
        }
    }

    /// Whether the program writes an entry of this name into such a directory.
    pub fn is_own(self, name: &str) -> bool {
        let lasting = self.lasting().iter().filter_map(|entry| entry.path.split('/').next());
        lasting.into_iter().any(|pattern| matches(pattern, name))
            || self.is_replaceable(name)
            || files::is_set_aside(name)
            || matches(LOCKS, name)
    }

    /// Whether this entry is a cache, a log or a request, which a restored directory can lack.
    #[doc(hidden)]
    pub fn is_replaceable(self, name: &str) -> bool {
        let lists: &[&[&str]] = match self {
            Self::Run => &[RUN_REPLACEABLE],
            Self::Pool => &[POOL_REPLACEABLE],
            Self::Member => &[NODE_REPLACEABLE, MEMBER_REPLACEABLE],
            Self::Volunteer => &[NODE_REPLACEABLE, VOLUNTEER_REPLACEABLE],
        };
        lists.concat().iter().any(|pattern| matches(pattern, name))
    }
}

fn matches(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start))
}

const fn stays(path: &'static str) -> LastingEntry {
    LastingEntry { path, inheritance: None }
}

const fn inherited(path: &'static str, inheritance: Inheritance) -> LastingEntry {
    LastingEntry { path, inheritance: Some(inheritance) }
}

const LOCKS: &str = ".lock-*";

const RUN: &[LastingEntry] = &[
    stays("config.toml"),
    stays("request.json"),
    stays("recipe.json"),
    stays("inputs.jsonl"),
    stays("device.json"),
    stays("checkpoints"),
    stays("lora-base"),
    stays("parent-state"),
    stays("receipts.jsonl"),
    stays("metrics.jsonl"),
    stays("scores.jsonl"),
    stays("privacy-secret"),
    stays("exports"),
];
const RUN_REPLACEABLE: &[&str] =
    &["events.out.tfevents.*", "failure.json", "index.html", "rendezvous*", "samples.json"];

const POOL: &[LastingEntry] = &[
    inherited("access.json", Inheritance::Copy),
    inherited("invitation", Inheritance::Copy),
    inherited("machines.json", Inheritance::Copy),
    inherited("key", Inheritance::Copy),
];
const POOL_REPLACEABLE: &[&str] = &[".served-checkpoint"];

/// The key is last, so a directory that has it has inherited the rest.
const MEMBER: &[LastingEntry] = &[
    inherited("sales", Inheritance::Credit),
    inherited("checks.json", Inheritance::Checks),
    inherited("codes", Inheritance::Copy),
    inherited("line", Inheritance::Copy),
    inherited("trainer/pool", Inheritance::Pool),
    inherited("auditor/pool", Inheritance::Pool),
    inherited("trainer/epsilon-limit.json", Inheritance::Copy),
    // A successor has other settings, and so other noise. Its genesis file has the spent budget.
    stays("trainer/privacy-secret"),
    stays("invitations"),
    stays("proofs"),
    stays("network.toml"),
    stays("publish.toml"),
    stays("archive"),
    stays("continued-*"),
    inherited("key", Inheritance::Copy),
];
const MEMBER_REPLACEABLE: &[&str] = &["node.log", "stops-at", "trainer.log"];

const VOLUNTEER: &[LastingEntry] =
    &[stays("key"), stays(".neuroshard-volunteer"), stays("previous-run")];
/// Its node invites nobody, and gets its options from the volunteer.
const VOLUNTEER_REPLACEABLE: &[&str] = &["invitations", "network.toml", "proofs", "trainer"];

/// What every node fetches or makes again.
const NODE_REPLACEABLE: &[&str] = &[
    "blobs",
    "blobs.json",
    "chain.redb",
    "contacts",
    "events.out.tfevents.*",
    "genesis.toml",
    "handover",
    "members.json",
    "metrics.jsonl",
    "redeemed",
    "requests",
    "samples.json",
    "spool",
    "status.json",
    "tokenizer",
    "trusted",
    "work.jsonl",
];
