//! The library API: everything that the command line does, without flags or printing.
//!
//! * [`Job`] trains a run that a [`JobConfig`] describes, on one [`Rank`] or on many.
//! * [`prepare`] tokenizes a large corpus once, for many runs.
//! * [`PathKind`] says what a path holds, [`RunStatus`] how a run is doing, and [`verify`] checks
//!   hashes, signatures and proofs.
//! * [`RunAudit`] replays segments of a run against its receipts, and [`ExportAudit`] trains an
//!   exported model again. Both give an [`AuditReport`].
//! * [`Model`] opens a run or a Hugging Face model, to generate and score text, to hold a
//!   [`Conversation`], or to export it. A [`Comparison`] scores several on the same texts.
//! * The module `federation` founds a federation, and runs and steers its members.
//! * [`run_worker`] belongs first in `main`. It lets GPU tests and parsers run in child processes.
//!
//! To follow how a run starts, read `request.rs`, `resolve.rs` and `run_target.rs` (what its names
//! mean), `inputs.rs` (its settings on its hardware, and their checks), then `open.rs` (device,
//! dataset, placement).

mod api;
mod arguments;
mod arithmetic;
mod audit;
mod branch;
mod comparison;
mod completion_audit;
mod conversion;
mod data;
mod data_checks;
mod device;
mod device_links;
mod error;
#[cfg(feature = "federation")]
pub mod federation;
mod inherit;
mod inputs;
mod inspect;
mod lasting;
mod little_data;
mod lora;
mod lora_tokens;
mod model;
mod open;
mod parent_pin;
mod preview;
mod private_text;
mod ranks;
mod readers;
mod request;
mod request_record;
mod resolve;
mod resolved;
mod run_target;
mod sample;
mod seen_text;
mod self_test;
mod served;
mod setup;
mod speed;
mod stored_config;
mod train;
mod weights_view;

pub use api::run_worker;
pub use arguments::{JobConfig, ResumeMode};
pub(crate) use arithmetic::{SET_GRID, check_gpu_heads, check_new_run, check_plan};
#[cfg(feature = "federation")]
pub(crate) use audit::InvitationSummary;
pub(crate) use audit::{
    ArchiveAuditOptions, AuditEvent, AuditOutcome, FoundExport, HuggingFaceSummary, audit_archive,
    read_inclusion_proof,
};
pub use audit::{
    AuditClaim, AuditFact, AuditInput, AuditReport, AuditSubject, AuditVerdict, Check, ClaimResult,
    ExportAudit, ExportAuditOptions, InputBasis, NamedInputs, RunAudit, RunAuditOptions,
    TrustAnchor, Verification, VerifyOutcome, verify,
};
pub(crate) use branch::{Branch, BranchCommand};
pub use comparison::{ComparedScore, Comparison};
pub(crate) use completion_audit::audit_completion;
pub use data::{HubSelection, NamedReport, prepare, prepare_stories};
pub(crate) use data::{LocatedText, hub_dataset, is_stories};
pub(crate) use device::{open_device, select_device, verify_device};
pub use error::Error;
#[cfg(feature = "federation")]
pub use federation::FederationError;
#[cfg(feature = "federation")]
#[doc(hidden)]
pub use federation::{Task as PoolTask, errors::ChainError, verify_chain};
pub(crate) use inputs::free_name;
pub use inspect::{PathKind, RunState, RunStatus};
pub(crate) use inspect::{list_directory, pool_directory, resume_command};
pub use lasting::{DirectoryKind, LastingEntry};
pub use model::{
    AnswerEnding, ChatAnswer, Completion, Conversation, ConversationEvent, ConversationOptions,
    EvalObserver, EvalOptions, EvalReport, ExportFormat, ExportedWeights, GenerateOptions,
    Generation, GenerationEvent, ItemScores, MemberWeights, Model, ModelError, ModelOptions,
    PromptFormat, Score,
};
pub(crate) use model::{DEFAULT_CONTEXT, MAX_TOKENS, free_bytes, tokenizer_file};
pub use neuroshard_base::crypto::Hash;
pub use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic, Origin, Section};
pub use neuroshard_base::metrics::{
    Difference, Estimate, EvalRecord, Metric, SourceEvalRecord, StepRecord, TaskEvalRecord,
    TextScore,
};
pub use neuroshard_base::validation::{InvalidSetting, ValidationErrors};
pub use neuroshard_data::{
    Columns, Manifest as DatasetManifest, MaxBadRecords, NamedSplit, Options as PrepareOptions,
    PrepareProgress, PrepareStage, Recipe, Report as DatasetReport, TextOptions,
};
pub use neuroshard_formats::export::{ExportDtype, ExportSummary};
pub use neuroshard_kernels::backend::{Config as DeviceConfig, DeviceKind};
pub use neuroshard_model::{DecodingRequest, Dims, Sampling};
pub use neuroshard_train::defaults::Explanation;
pub use neuroshard_train::run_audit::{Error as RunAuditError, Segments};
pub use neuroshard_train::train::{
    AnswerEndings, Error as TrainError, Evaluation, Plan, Profile, RunEnding, StopReasons,
    StopSignal, TrainEvent,
};
pub(crate) use preview::{DataUse, PrivacyBudget, RunPreview};
pub(crate) use ranks::PeakMemory;
pub use ranks::{Rank, RankMesh};
pub(crate) use request::{Request, check_data};
pub(crate) use resolve::PreparationLevel;
pub use resolved::ResolvedJob;
pub(crate) use self_test::{
    COUNTS_VARIABLE, EntryStatus, GPU_WORKER, GpuReportEntry, TRAIN_WORKER, describe_driver,
    describe_gpu, diagnose_gpu,
};
#[doc(hidden)]
pub use served::load_served;
pub(crate) use served::to_served;
pub(crate) use setup::{
    attachments, check_vocab, deadline, memory_of_ranks, place_in_memory, place_layers, plan_for,
    plan_without_data,
};
pub(crate) use speed::{measure_rank_speed, ranks_on_a_device};
pub use train::{Job, JobEvent, JobOptions, JobOutcome};
pub use weights_view::WeightsView;

pub use crate::config::{Error as ConfigError, RunConfig};

/// A command of the `neuroshard` program, with every word quoted for the shell.
pub(crate) fn command_line<W: AsRef<str>>(words: impl IntoIterator<Item = W>) -> String {
    let program = neuroshard_base::naming::program().unwrap_or("neuroshard");
    let words = words.into_iter().map(|word| neuroshard_base::shell::quote(word.as_ref()));
    std::iter::once(neuroshard_base::shell::quote(program))
        .chain(words)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Name of the tokenizer file in a checkpoint.
pub(crate) const TOKENIZER_FILE: &str = "tokenizer.json";
