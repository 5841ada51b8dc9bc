//! Founds a federation, and runs and steers its members. Each module uses only those above it:
//!
//! * `agreed`: the job, the datasets and the initial model that the members have agreed on.
//! * `node_dir`: [`NodeDir`], the operator's handle on a member's directory.
//! * `archiving`, `publishing`: whether a member keeps the whole history, and a public site.
//! * `governance`: amendments, votes and invitations.
//! * `founding`: the genesis file of a new federation, or of a successor.
//! * `trainer`: a member's trainer.
//! * `node`: starting a member's node, and joining.
//! * `member`, `invitation`: a node and its trainer in one process; the kinds of invitation.
//!
//! It imports no leaf: the caller of [`node::Node::start`] attaches the dashboard and the site.

// The modules import from each other by name, and not through the re-exports below, so that a test
// can rule out cycles.
mod agreed;
mod archiving;
mod corpora;
mod founding;
mod governance;
mod invitation;
mod member;
pub mod node;
mod node_dir;
mod publishing;
mod trainer;

pub use agreed::{FederatedJob, InitialModel, evaluate_model, sample_model, set_dataset};
pub use archiving::{ArchiveSpace, Archiving, warn_of_missing_history};
pub use corpora::{CorpusLabels, DatasetEvent, ListedCorpus, prepare_private_text, private_trust};
pub use founding::{
    FederationTarget, Founder, GenesisConfig, Predecessor, TextStore, preview_genesis,
};
pub use governance::{
    Agenda, Ballot, Changes, FaultTolerance, InvitationConfig, Names, OfferConfig, OpenProposal,
    ToleranceChange, ToleratedFaults, VoteOutcome, Withdrawal,
};
pub use invitation::AnyInvitation;
pub use member::{needs_trainer, open_spool, sleep};
pub use neuroshard_node::shown_name;
pub use node::{Dashboard, NodeConfig, NodeEntry, NodeEvent, NodeInfo, NodeNetwork};
pub use node_dir::NodeDir;
pub use publishing::{
    Publishing, SITE_SETTINGS_FILE, SiteDir, SiteSettings, make_public, replace_public, retain,
};
pub use trainer::{
    EpsilonLimit, FederatedTrainer, IdleLimit, JobCatalog, MemberEvent, MemberRun, TrainerConfig,
    leader_budget_warning,
};
