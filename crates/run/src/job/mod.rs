//! Jobs: their settings, data and devices, their training, and the models that they leave.
//!
//! To follow how a run starts, read `request.rs`, `resolve.rs` and `run_target.rs` (what its names
//! mean), `inputs.rs` (its settings on its hardware, and their checks), then `open.rs` (device,
//! dataset, placement).

mod arguments;
mod arithmetic;
mod branch;
mod comparison;
mod conversion;
mod data;
mod data_checks;
mod device;
mod device_links;
mod error;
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
mod private_member;
mod private_parent;
mod private_text;
mod ranks;
mod readers;
mod request;
mod request_record;
mod resolve;
mod resolved;
mod run_target;
mod sample;
mod seeds;
mod seen_text;
mod self_test;
mod setup;
mod speed;
mod stored_config;
mod train;
mod trained_text;
mod weights_view;

pub use arguments::{JobConfig, ResumeMode};
pub(crate) use arithmetic::SET_GRID;
pub use arithmetic::{check_gpu_heads, check_new_run, check_plan};
pub use branch::{Branch, BranchCommand};
pub use comparison::{ComparedScore, Comparison};
pub use conversion::ParentModel;
pub use data::{
    HubSelection, LocatedText, NamedReport, find_tokenizer, has_stories, hub_dataset, is_stories,
    likely_options, names, options_for_text, prepare, prepare_cached, prepare_corpora,
    prepare_stories, prepare_stories_for_model, restore_stories, show_progress, split_weight,
    tokenizer_of,
};
pub use device::{open_device, select_device, verify_device};
pub use error::Error;
pub use inherit::{config_name, parent_settings, warn_of_short_context};
pub use inputs::{free_name, newest_checkpoint};
pub use inspect::{
    PathKind, RunState, RunStatus, checkpoints_directory, list_directory, pool_directory,
    resume_command,
};
pub use lasting::{DirectoryKind, Inheritance, LastingEntry};
pub use lora_tokens::{TokenSearch, announce};
pub use model::{
    AnswerEnding, ChatAnswer, Completion, Conversation, ConversationEvent, ConversationOptions,
    ConvertedRun, DEFAULT_CONTEXT, EvalObserver, EvalOptions, EvalReport, GenerateOptions,
    Generation, GenerationEvent, HfLocation, ItemScores, MAX_TOKENS, MemberWeights, Model,
    ModelError, ModelOptions, ModelSource, ModelStore, Pretrained, PromptFormat, Score,
    StoredModel, TextKind, WeightLoader, free_bytes, split_at_plus, tokenizer_file,
};
pub use preview::{DataUse, PrivacyBudget, RunPreview};
pub use private_member::{EpsilonLimit, PrivateMember, account_dir};
pub use private_text::{PrivateText, check_inputs_are_known, check_is_public};
pub use ranks::{PeakMemory, PoolSeat, Rank, RankMesh};
pub use readers::{model_dirs, readers_of_inputs};
pub use request::{Length, Request, check_data};
pub use resolve::{PreparationLevel, Target, resolve};
pub use resolved::{JobStart, ResolvedJob};
pub use sample::{generate, or_warn, sample_bytes, sample_text};
pub use seeds::Replicate;
pub use self_test::{
    EntryStatus, GPU_WORKER, GpuReportEntry, TRAIN_WORKER, describe_driver, describe_gpu,
    diagnose_gpu,
};
pub use setup::{
    NO_PRIVACY_IN_POOL, attachments, check_vocab, deadline, for_pool, memory_of_ranks,
    place_in_memory, place_layers, plan_for, plan_without_data,
};
pub use speed::{measure_rank_speed, ranks_on_a_device, time_steps, trial_plan};
pub use stored_config::read_stored_config;
pub use train::{Job, JobEvent, JobOptions, JobOutcome};
pub use trained_text::{ModelReading, TrainedText};
pub use weights_view::WeightsView;

pub use crate::config::{Error as ConfigError, RunConfig};

cfg_select! {
    feature = "federation" => {
        mod federation_error;
        #[doc(hidden)]
        pub use federation_error::ChainError;
        pub use federation_error::FederationError;
        #[doc(hidden)]
        pub use model::member::verify_chain;
        pub use model::member::{
            AgreedModel, CHAIN_FILE, GENESIS_FILE, ModelWork, RoundMixture, SignedHistory,
            check_bundle, check_file, federation_settings, genesis_in, last_clean_point,
            last_clean_snapshot, lineage_of, lineage_with_history, missing_dataset, model_files,
            newest_mixture, newest_sources, node_history, note_later_corpora, origin_of,
            read_genesis, read_model_history, seat_name, training_texts, with_local_data,
        };
    }
    _ => {
        /// No federation fails in a build without one.
        #[derive(Debug, thiserror::Error)]
        pub enum FederationError {}

        impl neuroshard_base::diagnostic::Diagnose for FederationError {}
    }
}

/// A command of the `neuroshard` program, with every word quoted for the shell.
pub fn command_line<W: AsRef<str>>(words: impl IntoIterator<Item = W>) -> String {
    let program = neuroshard_base::naming::program().unwrap_or("neuroshard");
    let words = words.into_iter().map(|word| neuroshard_base::shell::quote(word.as_ref()));
    std::iter::once(neuroshard_base::shell::quote(program))
        .chain(words)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Name of the tokenizer file in a checkpoint.
pub const TOKENIZER_FILE: &str = "tokenizer.json";
