//! Datasets: tokenization, sharding, loading, and inclusion proofs.
//!
//! [`prepare()`] turns text into a directory of token shards, which keeps its [`Recipe`] and its
//! [`Report`]. [`Dataset`] opens one or a mixture of several. [`Loader`] selects the sequences of
//! each step. The crate also has chat templates, and the parser of reasoning and tool calls.
//!
//! It knows nothing about models, tensors or ranks. The loader keeps no state, so that any step can
//! be loaded again, and an input file is never trusted: sizes are checked before allocating.

mod chat;
mod choices;
mod error;
mod input;
mod loading;
mod overlap;
mod preparation;
mod storage;
mod stories;
mod tokenization;
mod version_3;
pub mod worker;

pub use chat::TEMPLATE_WORKER;
pub use chat::{
    AnswerMarkup, CHAT_TEMPLATE, CallSyntax, Chat, ChatExamples, ChatMessage, ChatPrompt,
    ChatTemplate, InvalidChat, NAMED_TEMPLATES, OutputFormat, OutputParser, ParsedCall,
    ParsedOutput, ReasoningMode, ToolCallFormat,
};
pub use choices::{ChoiceItem, ChoiceTask, Continuations, EncodedTask, TaskFiles, TaskForm};
pub use error::DataError;
pub use input::PARQUET_WORKER;
pub use input::{Columns, MIN_CHAT_SEQ_LEN, NamedSplit, decode_text, is_prepared, unpack_records};
pub use loading::batch::Batch;
pub use loading::corpus::Corpus;
pub use loading::eval_data::EvalData;
pub use loading::labels::corpus_label;
pub use loading::loader::{Config, Dataset, Loader};
pub use loading::mixture::{MixtureSource, WeightedDir, mixture_hash};
pub use loading::permutation::Permutation;
pub use loading::positions::{MixtureIdentity, ReadPositions};
pub use loading::privacy_units::{PrivacyUnit, PrivacyUnits};
pub use loading::validation::{ValidationSet, ValidationText, open_validation_sets};
pub use loading::weights::whole_weights;
pub use overlap::{NgramIndex, Overlap, ScoredText, ScoredTokens, SeenText, shares_text};
pub use preparation::attribution::Attribution;
pub use preparation::glance::{check_inputs, first_columns, rows_for_text};
pub use preparation::inputs::Preparation;
pub use preparation::left_out::{LeftOut, MaxBadRecords, list_names};
pub use preparation::options::{HubFiles, HubSource, Options, TextOptions};
pub use preparation::prepare::{CACHE_DIR, PrepareProgress, PrepareStage, prepare};
pub use preparation::shared_tokenizer::SharedTokenizer;
pub use storage::documents::{DOCUMENT_START, document_lengths, token_id};
pub use storage::filters::FilterEntry;
pub use storage::identity::DatasetIdentity;
pub use storage::input_list::{InputEntry, InputFile, InputList, InputLists, InputSummary};
pub use storage::manifest::{Manifest, ShardEntry};
pub use storage::opening::verify_tokens;
pub use storage::proof::{MAX_PROOF_BYTES, check_proof};
pub use storage::recipe::{Recipe, RecipeContents};
pub use storage::report::{Remark, Report, ReportedInput};
pub use storage::shard::{MASKED, Shard};
pub use storage::split::{SplitRule, Subset};
pub use stories::generate_stories;
pub use tokenization::end_token::{SETTINGS_FILES, TOKENIZER_CONFIG};
pub use tokenization::side_files::ADDED_TOKENS;
pub use tokenization::text_stream::TextStream;
pub(crate) use tokenization::tokenizer::END_OF_TEXT;
pub use tokenization::tokenizer::{MIN_VOCAB, Tokenizer};
