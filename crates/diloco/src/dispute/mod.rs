//! Fraud proofs: the computation behind the bisection game of `protocol`
//! (docs/internals/disputes.md).
//!
//! A [`TraceProgram`] spells a span out as stages, cells and operations, independently of ranks and
//! devices. Nothing of it runs during training. In a dispute, a party's trainer replays up to the
//! disputed stage, an [`Interpreter`] executes that stage, and a [`Turn`] makes a move of the
//! hashes. The last move is a [`FraudProof`], with which anybody can recompute one 16 x 16 tile of
//! one operation's output.
//!
//! The program must be bitwise identical to the trainer, or honest members could not defend
//! themselves. `tests/train/disputes` compares the two after every stage.

mod attention;
mod bisection;
mod cell;
mod device;
mod error;
mod interpreter;
mod kernels;
mod lora;
mod model;
mod narrowing;
mod optimizer;
mod outer;
mod program;
mod proof;
mod state;
mod tiles;
mod trainer_state;
mod turn;
mod value;

pub(crate) use attention::ATTENTION_BACKWARD;
pub use error::Error;
pub use interpreter::{Interpreter, InterpreterSetup, OperationId};
pub use narrowing::{DisputedPart, TraceLevel};
pub(crate) use optimizer::SpanProgress;
pub(crate) use program::Slot;
pub use program::TraceProgram;
pub use proof::{Fraud, FraudProof};
pub use state::TraceState;
pub(crate) use trainer_state::TrainerState;
pub use turn::{Need, NextMove, Replayed, Turn};
