//! Compiles an untrusted grammar in a worker process, before the server compiles it itself.
//!
//! llguidance bounds the work per token, but not all of the compilation: `allOf` multiplies its
//! alternatives, and a chain of `$ref`s overflows the stack. Only a process boundary contains
//! those. The cost depends only on the grammar, so one that passes here is safe to compile again.

use std::{io, thread};

use llguidance::toktrie::ApproximateTokEnv;
use neuroshard_data::worker::{self, Worker, WorkerRole};
use serde::{Deserialize, Serialize};

use super::{GrammarError, new_factory, new_matcher};

/// A grammar, and each of its schemas alone, so that an error can name the one at fault.
#[derive(Serialize, Deserialize)]
pub struct TrialGrammar {
    pub lark: String,
    /// The name of a tool, or `None` for the text, with the grammar of its schema.
    pub parts: Vec<(Option<String>, String)>,
}

impl TrialGrammar {
    /// Checks that the grammar compiles within the limits.
    pub fn check(&self) -> Result<(), GrammarError> {
        // A test binary cannot be a worker.
        let Some(command) = GRAMMAR_WORKER.command() else { return self.compile() };
        let mut worker = Worker::start(command, None).map_err(|error| {
            GrammarError::new(format!("cannot start a process for it: {error}"))
        })?;
        self.compile_in(&mut worker)
            .map_err(|_| GrammarError::new("it exceeds the limits on time, memory or depth"))?
    }

    /// Fails if the worker has died.
    fn compile_in(&self, worker: &mut Worker) -> io::Result<Result<(), GrammarError>> {
        worker.send(&serde_json::to_string(self)?)?;
        worker.receive(None)
    }

    fn compile(&self) -> Result<(), GrammarError> {
        let factory = new_factory(&ApproximateTokEnv::single_byte_env())?;
        let Err(error) = new_matcher(&factory, &self.lark) else { return Ok(()) };
        for (tool, lark) in &self.parts {
            new_matcher(&factory, lark).map_err(|it| GrammarError { tool: tool.clone(), ..it })?;
        }
        Err(error)
    }
}

fn run_grammar_worker() -> io::Result<()> {
    worker::limit_memory(MAX_MEMORY_BYTES);
    worker::limit_cpu(MAX_CPU_S);
    let work = || -> io::Result<()> {
        let line = io::stdin().lines().next().transpose()?.unwrap_or_default();
        let result = serde_json::from_str::<TrialGrammar>(&line)?.compile();
        worker::reply(io::stdout(), &result)
    };
    thread::Builder::new().stack_size(STACK_BYTES).spawn(work)?.join().unwrap_or(Ok(()))
}

/// The worker that compiles a grammar.
pub const GRAMMAR_WORKER: WorkerRole =
    WorkerRole { argument: "--grammar-worker", main: run_grammar_worker };
/// The address space of a worker, including the executable.
const MAX_MEMORY_BYTES: u64 = 512 << 20;
const MAX_CPU_S: u64 = 2;
/// Half of what the server's threads have.
const STACK_BYTES: usize = 1 << 20;
