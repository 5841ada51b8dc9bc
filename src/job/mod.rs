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

mod api;

pub use api::{Job, JobEvent, run_worker};
pub use neuroshard_audit::{
    AuditClaim, AuditFact, AuditInput, AuditReport, AuditSubject, AuditVerdict, Check, ClaimResult,
    ExportAudit, ExportAuditOptions, InputBasis, NamedInputs, RunAudit, RunAuditOptions,
    TrustAnchor, Verification, VerifyOutcome, verify,
};
pub use neuroshard_base::crypto::Hash;
pub use neuroshard_base::diagnostic::{Blame, Diagnose, Diagnostic, Origin, Section};
pub use neuroshard_base::metrics::{
    Difference, Estimate, EvalRecord, Metric, SourceEvalRecord, StepRecord, TaskEvalRecord,
    TextScore,
};
pub use neuroshard_base::validation::{InvalidSetting, ValidationErrors};
pub use neuroshard_data::{
    Columns, Manifest as DatasetManifest, MaxBadRecords, NamedSplit, Options as PrepareOptions,
    PrepareProgress, PrepareStage, Recipe, Report as DatasetReport, TaskForm, TextOptions,
};
pub use neuroshard_formats::export::{ExportDtype, ExportSummary};
pub use neuroshard_kernels::backend::{Config as DeviceConfig, DeviceKind};
pub use neuroshard_kernels::ops::Profile;
pub use neuroshard_model::{DecodingRequest, Dims, Sampling};
pub use neuroshard_run::job::{
    AnswerEnding, ChatAnswer, ComparedScore, Comparison, Completion, Conversation,
    ConversationEvent, ConversationOptions, DirectoryKind, Error, EvalObserver, EvalOptions,
    EvalReport, GenerateOptions, Generation, GenerationEvent, HubSelection, ItemScores, JobConfig,
    JobOptions, JobOutcome, LastingEntry, MemberWeights, Model, ModelError, ModelOptions,
    NamedReport, PathKind, PromptFormat, Rank, RankMesh, ResolvedJob, ResumeMode, RunState,
    RunStatus, Score, WeightsView, prepare, prepare_stories,
};
pub use neuroshard_train::defaults::Explanation;
pub use neuroshard_train::provenance::{ExportFormat, ExportedWeights};
pub use neuroshard_train::run_audit::{Error as RunAuditError, Segments};
pub use neuroshard_train::{
    AnswerEndings, Error as TrainError, Evaluation, Plan, RunEnding, StopReasons, StopSignal,
    TrainEvent,
};

pub use crate::config::{Error as ConfigError, RunConfig};

cfg_select! {
    feature = "federation" => {
        pub mod federation;
        pub use federation::FederationError;
        #[doc(hidden)]
        pub use federation::errors::ChainError;
        #[doc(hidden)]
        pub use federation::{Task as PoolTask, verify_chain};
    }
    _ => {}
}
