//! Constrained decoding with llguidance: the tokens that keep an answer within its schema.
//!
//! A mask depends only on the receipt, the tokenizer and the tokens so far, so an audit computes
//! the same masks. A limit on work or time never changes one: it ends the completion with an error.
//!
//! * `lark` writes the grammar.
//! * `trial` bounds the cost of compiling it.

mod lark;
mod trial;

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use llguidance::api::{ParserLimits, TopLevelGrammar};
use llguidance::toktrie::{ApproximateTokEnv, SimpleVob, TokEnv, TokRxInfo, TokTrie};
use llguidance::{Matcher, ParserFactory};
use neuroshard_data::ChatTemplate;
use serde::{Deserialize, Serialize};
pub use trial::GRAMMAR_WORKER;
use trial::TrialGrammar;

use super::{ApiError, CompletionReceipt, ServedModel};

/// Why a schema cannot be enforced.
#[derive(Clone, Debug, thiserror::Error, Serialize, Deserialize)]
#[error(
    "the schema{} cannot be enforced: {reason}; simplify it (docs/internals/inference-server.md)",
    .tool.as_ref().map(|name| format!(" of {name:?}")).unwrap_or_default()
)]
pub struct GrammarError {
    /// The tool at fault, if it is known.
    tool: Option<String>,
    reason: String,
}

impl GrammarError {
    /// Keeps only the first line, since llguidance goes on to quote the grammar.
    fn new(reason: impl fmt::Display) -> Self {
        let reason = reason.to_string();
        let line = reason.lines().next().unwrap_or_default();
        let line = line.rsplit("failed to compile JSON schema: ").next().unwrap_or(line);
        let line =
            EXPLANATIONS.iter().find(|(word, _)| line.contains(word)).map_or(line, |it| it.1);
        let printable = line.chars().filter(|c| !c.is_control());
        Self { tool: None, reason: printable.take(MAX_REASON_CHARS).collect() }
    }

    /// The error for a request that `has_text_schema`, or else has only those of tools.
    pub(super) fn to_api_error(&self, has_text_schema: bool) -> ApiError {
        let is_text = has_text_schema && self.tool.is_none();
        ApiError::wrong_field(if is_text { "response_format" } else { "tools" }, self)
    }
}

/// A model's vocabulary as a trie. It is built for the first request that has a schema.
#[derive(Default)]
pub struct TokenTrie(OnceLock<Result<ParserFactory, GrammarError>>);

/// The position of one completion in its grammar. Until the first token, clones are cheap.
#[derive(Clone)]
pub struct GrammarState {
    compiled: Arc<Mutex<Matcher>>,
    /// A copy with caches of its own, so that its cost does not depend on other completions.
    matcher: Option<Box<Matcher>>,
    mask: SimpleVob,
    /// The lexer's work so far, which bounds the size of its caches.
    fuel: u64,
    /// How long the next mask may take.
    allowance: Duration,
}

impl GrammarState {
    /// The state before the first token of each choice, if `receipt` has a constraint.
    pub(super) fn compile(
        receipt: &CompletionReceipt,
        model: &ServedModel,
    ) -> Result<Option<Self>, GrammarError> {
        let options = &receipt.output;
        let Some(choice) = receipt.choices.first().filter(|_| options.is_constrained()) else {
            return Ok(None);
        };
        let tools = options.tools.iter().map(|tool| (Some(tool.name.clone()), &tool.schema));
        let mut parts = Vec::new();
        let mut bytes = 0;
        for (tool, schema) in tools.chain([(None, &options.schema)]) {
            let Some(schema) = schema else { continue };
            bytes += schema.len();
            if bytes > MAX_SCHEMA_BYTES {
                let reason =
                    format!("a request's schemas can have {MAX_SCHEMA_BYTES} bytes in all");
                return Err(GrammarError { tool, reason });
            }
            parts.push((tool, lark::json_rule("start", schema)?));
        }
        let format = receipt.output_format.clone().unwrap_or_default();
        let mode = format.reasoning_mode(&model.tokenizer, &choice.prompt_tokens);
        let lark = lark::write_grammar(options, &format, mode.map_err(GrammarError::new)?)?;
        let grammar = TrialGrammar { lark, parts };
        grammar.check()?;
        let factory = model.token_trie.0.get_or_init(|| new_factory(&read_vocabulary(model)?));
        let mut matcher = new_matcher(factory.as_ref().map_err(Clone::clone)?, &grammar.lark)?;
        let mask = compute_mask(&mut matcher, None, MAX_MASK_TIME)?;
        Ok(Some(Self {
            compiled: Arc::new(Mutex::new(matcher)),
            matcher: None,
            mask,
            fuel: 0,
            allowance: MAX_MASK_TIME,
        }))
    }

    /// The tokens that may come next, as a bit set.
    pub(super) fn mask(&self) -> &[u32] {
        self.mask.as_slice()
    }

    /// Whether `token`, which is in the vocabulary, may come next.
    pub(super) fn allows(&self, token: u32) -> bool {
        self.mask.is_allowed(token)
    }

    /// Moves past a token that is allowed, and is no stop token.
    pub(super) fn advance(&mut self, token: u32) -> Result<(), GrammarError> {
        let matcher = self.matcher.get_or_insert_with(|| {
            Box::new(self.compiled.lock().unwrap_or_else(PoisonError::into_inner).deep_clone())
        });
        let started = Instant::now();
        self.mask = compute_mask(matcher, Some(token), self.allowance)?;
        let left = self.allowance.saturating_sub(started.elapsed());
        self.allowance = (left + MEAN_MASK_TIME).min(MAX_MASK_TIME);
        self.fuel += matcher.last_step_stats().map_err(GrammarError::new)?.lexer_cost;
        if self.fuel > MAX_COMPLETION_FUEL {
            return Err(GrammarError::new("its patterns take too much work"));
        }
        Ok(())
    }
}

/// The mask after `token`. llguidance counts the items of its Earley parser, but not the duplicates
/// that an ambiguous schema makes it try, so only a `timeout` keeps the whole batch from waiting.
fn compute_mask(
    matcher: &mut Matcher,
    token: Option<u32>,
    timeout: Duration,
) -> Result<SimpleVob, GrammarError> {
    let cancellation = matcher.cancellation_handle();
    let (running, finished) = channel::<()>();
    let watchdog = move || {
        if finished.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout)
            && let Some(cancellation) = cancellation
        {
            cancellation.cancel();
        }
    };
    thread::Builder::new().spawn(watchdog).map_err(GrammarError::new)?;
    let consumed = token.map_or(Ok(()), |token| matcher.consume_token(token));
    let mask = consumed.and_then(|()| matcher.compute_mask_or_eos());
    drop(running);
    if matcher.is_cancelled() {
        return Err(GrammarError::new("it takes too long per token"));
    }
    mask.map_err(GrammarError::new)
}

/// The bytes of each token. One without any is never allowed, except a stop token at the end.
fn read_vocabulary(model: &ServedModel) -> Result<TokEnv, GrammarError> {
    let vocab = model.packed.vocab() as u32;
    let stop_tokens = Vec::from_iter(model.stop_tokens.iter().copied().filter(|&it| it < vocab));
    let tokenizer = &model.tokenizer;
    let Some(&eos) = stop_tokens.first() else {
        return Err(GrammarError::new("the model has no token that ends a text"));
    };
    let mut format = model.chat.as_ref().map(ChatTemplate::output_format).unwrap_or_default();
    format.tool_calls = model.tool_call_format().cloned();
    let bytes = |token: u32| {
        let bytes = tokenizer.token_bytes(token);
        let is_text = bytes.len() <= MAX_TOKEN_BYTES
            && !bytes.contains(&TokTrie::SPECIAL_TOKEN_MARKER)
            && !stop_tokens.contains(&token)
            && !format.is_control_token(&model.tokenizer, token);
        if is_text { bytes } else { Vec::new() }
    };
    let trie = TokTrie::from(&TokRxInfo::new(vocab, eos), &Vec::from_iter((0..vocab).map(bytes)));
    // This environment never forces one tokenization of a fixed text: the model chooses.
    Ok(Arc::new(ApproximateTokEnv::new(trie.with_eos_tokens(&stop_tokens))))
}

fn new_factory(vocabulary: &TokEnv) -> Result<ParserFactory, GrammarError> {
    let mut factory = ParserFactory::new_simple(vocabulary).map_err(GrammarError::new)?;
    *factory.quiet().limits_mut() = ParserLimits {
        max_lexer_states: 50_000,
        max_grammar_size: 100_000,
        verbose_errors: false,
        ..ParserLimits::default()
    };
    Ok(factory)
}

fn new_matcher(factory: &ParserFactory, lark: &str) -> Result<Matcher, GrammarError> {
    let parser = factory.create_parser(TopLevelGrammar::from_lark(lark.into()));
    Ok(Matcher::new(Ok(parser.map_err(GrammarError::new)?)).into_cancellable())
}

const MAX_SCHEMA_BYTES: usize = 256 << 10;
/// A hundred times what llguidance allows for one token.
const MAX_COMPLETION_FUEL: u64 = 20_000_000;
/// The trie's depth is limited. Shorter tokens can spell the same text.
const MAX_TOKEN_BYTES: usize = 255;
const MAX_REASON_CHARS: usize = 300;
/// Ordinary masks take milliseconds, so these leave room for a busy machine.
const MAX_MASK_TIME: Duration = Duration::from_secs(3);
const MEAN_MASK_TIME: Duration = Duration::from_millis(250);
/// Words in llguidance's errors, and what they mean for a client.
const EXPLANATIONS: [(&str, &str); 3] = [
    ("coerce_one_of", "the alternatives of a `oneOf` may overlap, which needs `anyOf`"),
    ("regex parse error", "a `pattern` is invalid, or has lookaround or backreferences"),
    ("NoExtensionBias", "no value fits it"),
];
