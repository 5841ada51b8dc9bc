//! Decoding with the blocks on other machines. The logits have the bits of one machine.
//!
//! The first machine has the embedding and the head. Each batch of hidden states travels through a
//! ring of [`DecodingStage`]s, which keep the KV caches of their own layers. A cache is a function
//! of its tokens, so when the ring is replaced, each sequence is prefilled again and continues
//! (as in Petals; Borzunov et al. 2023, arXiv:2312.08361, which resends activations instead).

mod stage;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};

use neuroshard_kernels::ops::{Kernels, Profile, run_in_pool};
use neuroshard_kernels::tensor::Tensor;
pub use stage::{DecodingStage, StageBatch};
use stage::{StagePiece, download, upload};

use super::decoder::{Decoder, Piece};
use super::generate::MAX_ROWS;
use crate::{Dims, ModelContext, ModelError, PackedModel, Params, UnpackedWeight};

/// Reads the f32 weight with this canonical name and shape onto the device.
pub type WeightReader<'a, E> = &'a dyn Fn(&str, &[usize]) -> Result<Tensor, E>;

/// The stages that together have all blocks.
pub trait StageRing: Send + Sync + std::fmt::Debug {
    /// Passes a batch through all stages, and returns its last hidden states. Several threads call
    /// this at once, which keeps the stages busy. `None` if a stage has failed.
    fn pass(&self, batch: StageBatch) -> Option<Vec<u8>>;

    fn stages(&self) -> usize;
}

/// The connection of a [`PackedModel`] to its current ring. Without one, decoding waits.
#[derive(Debug, Default)]
pub struct DecodingPipeline {
    session: Mutex<Option<Arc<Session>>>,
    changed: Condvar,
    device: Mutex<()>,
}

/// A ring, and the sequences that it knows.
#[derive(Debug)]
struct Session {
    ring: Arc<dyn StageRing>,
    next_id: AtomicU64,
    /// The sequences that have ended since the last batch.
    ended: Mutex<Vec<u64>>,
}

/// What the first machine keeps of a sequence.
#[derive(Debug, Default)]
pub(super) struct RemoteSequence {
    tokens: Vec<u32>,
    /// The session whose stages have the caches of all `tokens`, under `id`.
    session: Weak<Session>,
    id: u64,
}

impl RemoteSequence {
    /// A sequence with the same tokens, whose caches are computed on first use.
    pub fn duplicate(&self) -> Self {
        Self { tokens: self.tokens.clone(), session: Weak::new(), id: 0 }
    }

    /// Keeps the first `len` tokens. The stages learn of it with the next batch.
    pub fn truncate(&mut self, len: usize) {
        self.tokens.truncate(len);
    }
}

impl Drop for RemoteSequence {
    fn drop(&mut self) {
        if let Some(session) = self.session.upgrade() {
            lock(&session.ended).push(self.id);
        }
    }
}

impl PackedModel {
    /// A model with only the embedding and the head, for sequences of at most `positions` tokens.
    /// Its [pipeline](Self::pipeline) needs a ring.
    pub fn with_pipeline<E: From<ModelError> + Send>(
        kernels: &dyn Kernels,
        dims: Dims,
        precision: Profile,
        positions: usize,
        read: WeightReader<'_, E>,
    ) -> Result<Self, E> {
        let ends = Params { blocks: Vec::new(), ..Params::shapes(&dims) };
        let context = ModelContext::new(kernels, dims, precision, positions)?;
        let mut open = |name: &str, shape: &[usize]| read(name, shape).map(UnpackedWeight::Tensor);
        let model = Self::from_shapes(kernels, context, ends, &mut open)?;
        Ok(Self { pipeline: Some(Arc::default()), ..model })
    }
}

impl DecodingPipeline {
    /// Replaces the ring by one whose stages have no caches, or by none.
    pub fn set_ring(&self, ring: Option<Arc<dyn StageRing>>) {
        *lock(&self.session) =
            ring.map(|ring| Arc::new(Session { ring, next_id: 0.into(), ended: Mutex::default() }));
        self.changed.notify_all();
    }

    /// The stages of the current ring; 0 if there is none, or it has failed.
    pub fn stages(&self) -> usize {
        lock(&self.session).as_ref().map_or(0, |session| session.ring.stages())
    }

    /// Runs `work` on the first machine's device, which the decoding threads use in turn.
    pub fn on_device<T: Send>(&self, kernels: &dyn Kernels, work: impl FnOnce() -> T + Send) -> T {
        let _turn = lock(&self.device);
        run_in_pool(kernels, work)
    }

    /// As [`decode`](super::decoder::decode). `tokens` are those of all `pieces`.
    pub(super) fn decode(
        &self,
        kernels: &dyn Kernels,
        model: &PackedModel,
        pieces: &mut [Piece<'_>],
        tokens: &[u32],
    ) -> Result<Vec<f32>, ModelError> {
        let hidden = loop {
            let waited = self.changed.wait_while(lock(&self.session), |it| it.is_none());
            let Some(session) = waited.unwrap_or_else(PoisonError::into_inner).clone() else {
                continue;
            };
            match self.try_pass(&session, kernels, model, pieces, tokens)? {
                Some(hidden) => break hidden,
                None => _ = lock(&self.session).take_if(|it| Arc::ptr_eq(it, &session)),
            }
        };
        for Piece { sequence, tokens, .. } in pieces.iter_mut() {
            sequence.position += tokens.len();
            sequence.remote.tokens.extend_from_slice(tokens);
        }
        self.on_device(kernels, || {
            model.block_buffers.with_tensors(kernels, &model.context, tokens.len(), |tensors| {
                upload(kernels, &mut tensors.stream, &hidden)?;
                Decoder::new(kernels, model, pieces).head(&tensors.stream)
            })
        })
    }

    /// Prefills the sequences that are new to `session`, and then passes the new tokens. `None` if
    /// its ring has failed.
    fn try_pass(
        &self,
        session: &Arc<Session>,
        kernels: &dyn Kernels,
        model: &PackedModel,
        pieces: &mut [Piece<'_>],
        tokens: &[u32],
    ) -> Result<Option<Vec<u8>>, ModelError> {
        let pass = |pieces, tokens: &[u32]| -> Result<_, ModelError> {
            let hidden = self.on_device(kernels, || {
                model.block_buffers.with_tensors(kernels, &model.context, tokens.len(), |tensors| {
                    Decoder::new(kernels, model, &mut []).embed(tokens, tensors)?;
                    download(kernels, &tensors.stream)
                })
            })?;
            let ended = std::mem::take(&mut *lock(&session.ended));
            Ok(session.ring.pass(StageBatch { ended, pieces, hidden }))
        };
        let mut batch = Vec::new();
        for Piece { sequence, tokens, .. } in pieces {
            let room = sequence.room;
            let remote = &mut sequence.remote;
            if remote.session.as_ptr() != Arc::as_ptr(session) {
                remote.session = Arc::downgrade(session);
                remote.id = session.next_id.fetch_add(1, Ordering::Relaxed);
                for (index, earlier) in remote.tokens.chunks(MAX_ROWS).enumerate() {
                    let position = index * MAX_ROWS;
                    let piece = StagePiece { id: remote.id, position, rows: earlier.len(), room };
                    if pass(vec![piece], earlier)?.is_none() {
                        return Ok(None);
                    }
                }
            }
            let position = remote.tokens.len();
            batch.push(StagePiece { id: remote.id, position, rows: tokens.len(), room });
        }
        pass(batch, tokens)
    }
}

/// Ignores poisoning: the protected data is valid after every statement.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
