//! The fraud proof, its file, and its judge.
//!
//! A proof opens only hashes that the author has signed, and public inputs. So it convicts nobody
//! whose answers were all true, whatever the challenger did, and it needs no ledger to be checked.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash, PeerId};
use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::format;
use neuroshard_data::Batch;
use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::tensor::Tensor;
use neuroshard_model::Dims;
use neuroshard_protocol::{ClaimedRound, Transcript, WorkResult};

use super::bisection::Disputed;
use super::cell::{Operands, Operation, Source, Value};
use super::device::Copies;
use super::state::state_hash;
use super::value::{Window, bytes, decode_record};
use super::{DisputedPart, Error, TraceProgram, tiles};
use crate::genesis::Genesis;
use crate::history::{InitialOpening, OuterOpening, SequenceOpening, check_tag};

/// A self-contained proof that the author of a span signed a false claim.
#[derive(Clone, Debug)]
pub struct FraudProof {
    /// The federation. Its hash does not cover the names of members.
    pub genesis: Genesis,
    /// The dispute, up to the author's last answer.
    pub transcript: Transcript,
    witness: Witness,
}

/// The challenger's last move. The default says that an answer contradicts earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Witness {
    /// Its selection in the author's last answer.
    pub selection: u32,
    /// The hashes of the slots before the cell, then an opening for each read of the operation.
    pub openings: Vec<u8>,
}

/// What a valid proof shows. It displays as one sentence: who computed what wrongly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fraud {
    /// Who signed the false claim.
    pub signer: PeerId,
    /// Its name in the genesis file, and the first digits of its key.
    pub name: String,
    /// What is wrong, such as `computed RoPE wrongly in layer 2 forward of ...`.
    pub finding: String,
    /// Where it is wrong, from the stage down to the tile.
    pub narrowing: Vec<DisputedPart>,
}

/// The file, between its tag and its checksum.
#[derive(BorshSerialize, BorshDeserialize)]
struct ProofFile {
    genesis: String,
    transcript: Transcript,
    witness: Witness,
}

impl FraudProof {
    pub(super) fn new(genesis: &Genesis, transcript: &Transcript, witness: Witness) -> Self {
        // A proof is public.
        let genesis = genesis.without_locations();
        Self { genesis, transcript: transcript.clone(), witness }
    }

    /// More than the size of any valid proof in a federation, in bytes.
    pub fn max_bytes(genesis: &Genesis) -> u64 {
        let Some(dims) = genesis.model_sizes().ok().and_then(|mut sizes| sizes.pop()) else {
            return 0;
        };
        let [seq_len, vocab, ffn, qkv] =
            [genesis.train.seq_len, dims.vocab, dims.ffn, dims.qkv_width()].map(|it| it as u64);
        // A matmul opens 16 rows of each operand. Attention opens up to two whole sequences.
        let longest = genesis.tokens_per_batch().max(vocab).max(2 * ffn).max(qkv);
        (128 << 20) + 256 * longest.max(dims.width as u64) + 32 * (seq_len + 16) * qkv
    }

    /// The most bytes of dataset manifests with which a proof stays within [`Self::max_bytes`]:
    /// 32 MiB, or less if sequences are shorter than 8 tokens.
    pub fn max_manifest_bytes(genesis: &Genesis) -> u64 {
        // A proof repeats them for each sequence that a tile of 16 tokens touches.
        let sequences = 1 + 15_usize.div_ceil(genesis.train.seq_len.clamp(1, 8));
        (96 << 20) / sequences as u64
    }

    /// Serializes the proof as a file.
    pub fn to_bytes(&self) -> Vec<u8> {
        let Self { genesis, transcript, witness } = self.clone();
        let mut bytes = TAG.to_vec();
        _ = ProofFile { genesis: genesis.to_toml(), transcript, witness }.serialize(&mut bytes);
        bytes.extend(Hash::digest(Domain::Dispute, &bytes).0);
        bytes
    }

    /// Decodes a file.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        check_tag(bytes, TAG).map_err(|versions| Error::OtherRelease(versions.diagnose()))?;
        let (body, checksum) = bytes.split_last_chunk().ok_or(Error::NotAProof)?;
        let contents = body.strip_prefix(TAG).ok_or(Error::NotAProof)?;
        if Hash::digest(Domain::Dispute, body).0 != *checksum {
            return Err(Error::Invalid("the file is damaged or incomplete"));
        }
        let ProofFile { genesis: text, transcript, witness } =
            borsh::from_slice(contents).map_err(|_| Error::Invalid("the file is malformed"))?;
        let parsed = (text.len() <= Genesis::MAX_BYTES).then(|| Genesis::parse(&text));
        if let Some(Err(format::Error::Version(versions))) = parsed {
            return Err(Error::OtherRelease(versions.diagnose().at("its genesis file")));
        }
        // The hash omits addresses, so a challenger could add any number to the true genesis.
        let is_canonical = |genesis: &Genesis| genesis.without_locations().to_toml() == text;
        let genesis = parsed.and_then(Result::ok).filter(is_canonical);
        let genesis = genesis.ok_or(Error::Invalid("its genesis file is malformed"))?;
        Ok(Self { genesis, transcript, witness })
    }

    /// Checks the proof. Every device gives the same verdict.
    ///
    /// # Errors
    /// If it does not convict the author; see [`Error::is_verdict`].
    pub fn verify(&self, kernels: Arc<dyn Kernels>) -> Result<Fraud, Error> {
        let signer = self.transcript.signer(self.genesis.hash());
        let signer = signer.ok_or(Error::Invalid("the author has not signed its answers"))?;
        check_size(&self.genesis.model_sizes()?)?;
        self.genesis.validate()?;
        let program = TraceProgram::new(&self.genesis, &self.transcript)?;
        let (finding, disputed) = self.judge(&program, kernels)?;
        let narrowing = disputed.narrowing(&program);
        Ok(Fraud { signer, name: String::new(), finding, narrowing }.with_name_from(&self.genesis))
    }

    /// Says what the author has done wrong in the transcript, which ends with an answer, and where.
    fn judge(
        &self,
        program: &TraceProgram,
        kernels: Arc<dyn Kernels>,
    ) -> Result<(String, Disputed), Error> {
        let (disputed, answer) = Disputed::after(program, &self.transcript)?;
        match answer.filter(|answer| disputed.is_consistent(answer)) {
            Some(answer) => {
                let leaf = disputed.select(program, answer, self.witness.selection as usize)?;
                Ok((self.judge_leaf(program, &leaf, kernels)?, leaf))
            }
            None if self.witness == Witness::default() => {
                let finding = format!(
                    "answered a challenge of {} with hashes that contradict its own claims",
                    program.stage_name(program.stages() - 1)
                );
                Ok((finding, disputed))
            }
            None => Err(Error::TRAILING),
        }
    }

    /// Recomputes a leaf, and says what is wrong with it.
    fn judge_leaf(
        &self,
        program: &TraceProgram,
        leaf: &Disputed,
        kernels: Arc<dyn Kernels>,
    ) -> Result<String, Error> {
        if !leaf.is_leaf() {
            return Err(Error::Invalid("the bisection is not finished"));
        }
        let (slots, witness) =
            self.witness.openings.split_at_checked(32 * program.slots()).ok_or(Error::TRUNCATED)?;
        let slots: Vec<_> = slots.as_chunks().0.iter().copied().map(Hash).collect();
        if state_hash(&slots) != leaf.before {
            return Err(Error::Invalid("the state does not have the hash that the author gave"));
        }
        let cell = program.cell(leaf.stage, leaf.cell);
        let (hash, what, tile) = match cell.operations.get(leaf.operation) {
            Some(operation) => {
                let genesis = &self.genesis;
                let slots = &slots[..];
                let outputs = &leaf.outputs[..];
                let judge = Judge { genesis, program, kernels, slots, outputs, witness };
                let window = operation.format.tile_window(leaf.range.start);
                let is_receipt = program.is_last_cell(leaf.stage, leaf.cell);
                let field = is_receipt.then(|| judge.clone().false_field(operation)).flatten();
                (
                    judge.tile_hash(operation, &window)?,
                    field.unwrap_or(&operation.name),
                    operation.format.describe(&window),
                )
            }
            None if witness.is_empty() => {
                (cell.next_state(slots, &leaf.outputs), "the hash of its state", String::new())
            }
            None => return Err(Error::TRAILING),
        };
        if hash == leaf.claimed {
            return Err(Error::Invalid("the disputed result is correct"));
        }
        let cell = if cell.name.is_empty() { String::new() } else { format!("{}, ", cell.name) };
        Ok(format!("miscomputed {what} ({cell}{}{tile})", program.stage_name(leaf.stage)))
    }
}

/// Rejects implausibly large models, because a judge's tables grow with layers and parameters.
fn check_size(sizes: &[Dims]) -> Result<(), Error> {
    // An upper bound, in a type that cannot overflow.
    let parameters = sizes.iter().map(|it| {
        let rows = it.layers as f64 * (2 * it.qkv_width() + 3 * it.ffn) as f64;
        (rows + 2.0 * it.vocab as f64) * it.width as f64
    });
    let parameters: f64 = parameters.sum();
    match sizes.iter().all(|dims| dims.layers <= MAX_LAYERS) && parameters <= MAX_PARAMETERS {
        true => Ok(()),
        false => Err(Error::Invalid("its model is larger than any that can be trained")),
    }
}

impl Fraud {
    /// Names the signer as `genesis` does. A challenger can put any names into its proof, so
    /// whoever has the federation's genesis file should use that.
    pub fn with_name_from(self, genesis: &Genesis) -> Self {
        let key = format!("key {:.8}", self.signer.to_string());
        let founder = genesis.members.iter().find(|member| member.key == self.signer);
        let name = founder.map_or_else(|| key.clone(), |it| format!("{} ({key})", it.name));
        Self { name, ..self }
    }
}

impl fmt::Display for Fraud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.finding)
    }
}

/// Recomputes a tile from the openings of a witness, and checks each of them.
#[derive(Clone)]
pub(super) struct Judge<'a> {
    pub genesis: &'a Genesis,
    pub program: &'a TraceProgram,
    pub kernels: Arc<dyn Kernels>,
    /// The hashes of the slots before the cell.
    pub slots: &'a [Hash],
    /// The hashes of the cell's outputs.
    pub outputs: &'a [Hash],
    pub witness: &'a [u8],
}

impl Judge<'_> {
    /// What is false in the receipt. Any tile of a record reads the operands of the whole.
    fn false_field(mut self, receipt: &Operation<'_>) -> Option<&'static str> {
        let result = receipt.compute(&mut self, &receipt.format.whole()).ok()?;
        let result = decode_record::<WorkResult>(&result).ok()?;
        let claim = self.program.claim();
        let fields = [
            (result.losses != claim.losses, "the losses of its receipt"),
            (result.execution_key != claim.execution_key, "the execution key of its receipt"),
            (result.update != claim.update, "the update of its receipt"),
        ];
        fields.into_iter().find_map(|(is_false, name)| is_false.then_some(name))
    }

    pub fn tile_hash(mut self, operation: &Operation<'_>, tile: &Window) -> Result<Hash, Error> {
        let output = operation.compute(&mut self, tile)?;
        let hash = tiles::tile_hash(bytes(&*Copies::new(&self.kernels, output).on_host()?));
        if self.witness.is_empty() { Ok(hash) } else { Err(Error::TRAILING) }
    }
}

impl Operands for Judge<'_> {
    fn kernels(&self) -> Arc<dyn Kernels> {
        self.kernels.clone()
    }

    fn read(&mut self, value: Value, window: &Window) -> Result<Arc<Tensor>, Error> {
        let opened = self.read_on_host(value, window)?;
        <dyn Operands>::duplicate(self, &opened).map(Arc::new)
    }

    fn read_on_host(&mut self, value: Value, window: &Window) -> Result<Arc<Tensor>, Error> {
        let root = match value.source {
            Source::Slot(slot) => self.slots[slot],
            Source::Output(operation) => self.outputs[operation],
        };
        tiles::read_opening(&mut self.witness, &value.format, root, window).map(Arc::new)
    }

    fn outer_weights(
        &mut self,
        round: usize,
        tensor: usize,
        elements: Range<usize>,
    ) -> Result<Vec<f32>, Error> {
        let opening = OuterOpening::deserialize(&mut self.witness).map_err(|_| Error::TRUNCATED)?;
        let ClaimedRound { plan, receipt, .. } = &self.program.span.rounds[round];
        let setup = &self.program.span.setup;
        let weights =
            opening.verify(setup, plan.round, plan.size, receipt.outer_state, tensor, elements);
        weights.ok_or(Error::Invalid("its outer weights are not those that the receipt names"))
    }

    fn frozen_weights(&mut self, name: &str, elements: Range<usize>) -> Result<Vec<f32>, Error> {
        let opening =
            InitialOpening::deserialize(&mut self.witness).map_err(|_| Error::TRUNCATED)?;
        let weights = opening.verify_frozen(&self.program.span.setup, name, elements);
        weights.ok_or(Error::Invalid("its frozen weights are not those of the genesis file"))
    }

    fn sequence(&mut self, step: u64, index: usize) -> Result<Batch, Error> {
        if self.program.span.is_synthetic {
            self.genesis.require_stored_text().map_err(Error::OtherRelease)?;
        }
        let opening =
            SequenceOpening::deserialize(&mut self.witness).map_err(|_| Error::TRUNCATED)?;
        let sources = &self.program.span.rounds[0].plan.sources;
        let batch = opening.verify(self.genesis, sources, step, index);
        if batch.is_none() {
            opening.check_versions().map_err(Error::OtherRelease)?;
        }
        batch.ok_or(Error::Invalid("its tokens are not those of the dataset"))
    }
}

/// The format and its version.
const TAG: &[u8] = b"neuroshard fraud proof 5\n";
const MAX_LAYERS: usize = 4096;
/// Of all sizes through which a model can grow, together.
const MAX_PARAMETERS: f64 = 4e12;
