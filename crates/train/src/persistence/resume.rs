//! Saves a trainer's state to a checkpoint, and loads it back.

use std::ops::Range;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::OtherVersion;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{
    Contents, NamedShape, Progress, SavedCheckpoint, StateRoots, TensorGroup, TensorSlice,
    TensorSliceMut, TensorSpec, ZeroHashes,
};
use neuroshard_kernels::tensor::Shape;
use neuroshard_model::{Bucket, Dims, TiedHead};

use crate::optimizer::state::{Rounding, State, slice};
use crate::parallel::ZeroLayout;
use crate::{Error, Plan, Trainer};

/// Names and shapes of a model's trainable weights, as a checkpoint must have them.
pub fn expected_weights(dims: &Dims) -> Vec<NamedShape> {
    let named = dims.trainable_shapes();
    named.into_iter().map(|(name, shape)| (name, Shape::new(&shape))).collect()
}

/// The tensors of a plan's training state. Second moments that its optimizer lacks count as zeros.
pub fn state_table(plan: &Plan) -> Vec<TensorSpec> {
    let mut table = checkpoint::tensor_specs(&expected_weights(&plan.dims));
    let mut hashes = ZeroHashes::default();
    for row in table.iter_mut().filter(|row| row.group == TensorGroup::SecondMoments) {
        row.zeros = (!plan.has_second_moments(&row.name)).then(|| hashes.get(row.shape.len()));
    }
    table
}

/// The dimensions of the model in a checkpoint, trusted only as far as its tensors confirm them.
pub fn saved_dims(saved: &SavedCheckpoint) -> Result<Dims, Error> {
    let manifest = saved.manifest();
    let mismatch = |what: String| checkpoint::Error::Mismatch { path: saved.path().into(), what };
    let dims: Dims = serde_json::from_value(manifest.model.clone())
        .map_err(|e| mismatch(format!("this program does not support its model: {e}")))?;
    dims.validate().map_err(|errors| mismatch(errors.to_string()))?;
    // Only dimensions whose product is known to be small are multiplied later.
    let stored = manifest.tensors.iter().filter(|t| t.offset.is_some());
    let elements = stored.filter_map(|t| t.size_bytes()).sum::<u64>() / 4;
    let fits = |factors: &[usize]| {
        let product = factors.iter().try_fold(1u64, |n, &x| n.checked_mul(x as u64));
        product.is_some_and(|n| n <= elements)
    };
    let all_heads = dims.heads + 2 * dims.kv_heads;
    // The base model of an adapter confirms the rest, when it is opened.
    let columns = dims.lora.map_or(dims.width, |lora| lora.rank);
    let borne_out = (dims.lora.is_some() || fits(&[dims.vocab, columns]))
        && fits(&[2, dims.ffn, columns])
        && fits(&[all_heads, dims.head_dim, columns])
        && dims.layers <= manifest.tensors.len();
    if borne_out {
        Ok(dims)
    } else {
        Err(mismatch("its extents are larger than its tensors".into()).into())
    }
}

impl Trainer {
    /// The checkpoint contents of the current state.
    pub(crate) fn contents(
        &self,
        config: &str,
        attachments: &[checkpoint::Attachment],
    ) -> Contents<'_> {
        Contents {
            progress: self.progress(),
            table: self.table().to_vec(),
            slices: self.state.owned_slices(),
            plan_hash: self.plan.hash,
            plan: self.plan.hashed_settings.clone(),
            model: serde_json::to_value(self.plan.dims).unwrap_or_default(),
            config: config.to_owned(),
            attachments: attachments.to_vec(),
        }
    }

    /// Writes a checkpoint of the current state into the directory `checkpoints`. `config` is the
    /// text of the config file. Collective.
    pub fn write_checkpoint(
        &self,
        checkpoints: &Path,
        config: &str,
        attachments: &[checkpoint::Attachment],
    ) -> Result<(PathBuf, Hash), Error> {
        let contents = self.contents(config, attachments);
        let world = self.mesh.world().as_ref();
        Ok(checkpoint::write_from_device(self.kernels(), checkpoints, &contents, world)?)
    }

    /// Writes a checkpoint that also holds the caller's tensors `table`, of which this rank has
    /// `slices`, and returns its state hash. Collective.
    pub fn write_checkpoint_with(
        &self,
        checkpoints: &Path,
        table: Vec<TensorSpec>,
        slices: Vec<TensorSlice<'_>>,
    ) -> Result<Hash, Error> {
        let mut contents = self.contents("", &[]);
        contents.table.extend(table);
        contents.slices.extend(slices);
        let world = self.mesh.world().as_ref();
        Ok(checkpoint::write_from_device(self.kernels(), checkpoints, &contents, world)?.1)
    }

    /// Hash of the whole training state: weights, moments, data cursor, step, random numbers.
    /// Collective, and the same on all ranks.
    pub fn state_hash(&self) -> Result<Hash, Error> {
        let world = self.mesh.world().as_ref();
        let kernels = self.kernels.as_ref();
        let slices = self.state.owned_slices();
        Ok(checkpoint::state_hash(kernels, &self.progress(), self.table(), &slices, world)?)
    }

    /// The hashes of the state's parts. Collective, and the same on all ranks.
    pub fn state_roots(&self) -> Result<StateRoots, Error> {
        let world = self.mesh.world().as_ref();
        let kernels = self.kernels.as_ref();
        let slices = self.state.owned_slices();
        Ok(checkpoint::state_roots(kernels, &self.progress(), self.table(), &slices, world)?)
    }

    /// Loads a checkpoint of the same plan. After an error the state is undefined. Collective.
    pub fn load(&mut self, saved: &SavedCheckpoint) -> Result<(), Error> {
        self.load_tensors(saved, &TensorGroup::ALL)?;
        let progress = &saved.manifest().progress;
        let consistent = progress.seed == self.plan.seed
            && progress.next_sequence == self.next_sequence()
            && self.guard.restore(&progress.guard);
        if consistent {
            return Ok(());
        }
        let what = "its data position, seed or loss-spike state does not match its step".into();
        Err(checkpoint::Error::Mismatch { path: saved.path().to_owned(), what }.into())
    }

    /// Loads a checkpoint of the plan's parent. A different optimizer starts without moments, and
    /// so does fine-tuning.
    pub(crate) fn load_parent(&mut self, saved: &SavedCheckpoint) -> Result<(), Error> {
        let fine_tunes = self.plan.optim.finetune_from == Some(saved.manifest().progress.step);
        let keeps_moments = !fine_tunes && self.plan.has_optimizer_of(&saved.manifest().plan);
        let groups = if keeps_moments { &TensorGroup::ALL[..] } else { &[TensorGroup::Weights] };
        self.load_tensors(saved, groups)?;
        // Judged by the statistics of the parent's data, every step of fine-tuning could be a
        // spike.
        if !fine_tunes {
            // With different loss-spike settings, the statistics start over.
            let _ = self.guard.restore(&saved.manifest().progress.guard);
        }
        if !keeps_moments {
            self.guard.add_skipped(self.done - self.guard.skipped());
        }
        Ok(())
    }

    /// Weights and moments, as far as they are among `groups`, and the number of steps.
    fn load_tensors(
        &mut self,
        saved: &SavedCheckpoint,
        groups: &[TensorGroup],
    ) -> Result<(), Error> {
        let kernels = self.kernels.as_ref();
        let world = self.mesh.world().as_ref();
        if saved.has(TensorGroup::SecondMoments) && groups.contains(&TensorGroup::SecondMoments) {
            saved.check_zeros(self.table())?;
        }
        let mut slices = self.state.held_slices_mut(&self.plan.dims);
        slices.retain(|slice| saved.has(slice.group) && groups.contains(&slice.group));
        saved.read_into(kernels, slices, world)?;
        self.state.round(kernels, &mut self.comm.buckets, Rounding::All)?;
        self.done = saved.manifest().progress.step;
        self.reset_checksum()
    }

    fn table(&self) -> &[TensorSpec] {
        self.table.get_or_init(|| state_table(&self.plan))
    }

    fn progress(&self) -> Progress {
        Progress {
            step: self.done,
            next_sequence: self.next_sequence(),
            seed: self.plan.seed,
            guard: self.guard.to_words(),
        }
    }

    /// Position of the next sequence in the keyed order.
    fn next_sequence(&self) -> u64 {
        self.plan.next_sequence(self.done)
    }
}

impl State {
    /// The slices of weights and moments that this rank owns, in canonical order.
    pub fn owned_slices(&self) -> Vec<TensorSlice<'_>> {
        let division = &self.division;
        let mut all = Vec::new();
        for (group, buckets) in TensorGroup::ALL.into_iter().zip([&self.weights, &self.m, &self.v])
        {
            for (bucket, shapes) in buckets.iter().zip(&self.shapes) {
                for (name, (shape, tensor)) in shapes.as_ref().zip(bucket.as_ref()).into_named() {
                    let len = shape.iter().product();
                    let owned = division.owned(len);
                    if owned.is_empty() || tensor.shape().is_empty() {
                        continue;
                    }
                    let view = slice(tensor.view(), &held(division, group, len), &owned);
                    let shape = Shape::new(shape);
                    let first = owned.start;
                    all.push(TensorSlice { group, name, shape, first, view });
                }
            }
        }
        all
    }

    /// All elements of weights and moments that this rank holds, to be filled.
    fn held_slices_mut(&mut self, dims: &Dims) -> Vec<TensorSliceMut<'_>> {
        let Self { weights, m, v, layout, division, .. } = self;
        let copied = !layout.has_embedding() && layout.is_tied;
        let shapes = Bucket::shapes(dims, layout.layers(), TiedHead::Separate);
        let mut all = Vec::new();
        for (group, buckets) in TensorGroup::ALL.into_iter().zip([weights, m, v]) {
            for (bucket, shapes) in buckets.iter_mut().zip(&shapes) {
                for (name, (tensor, shape)) in bucket.as_mut().zip(shapes.as_ref()).into_named() {
                    let held = held(division, group, shape.iter().product());
                    if tensor.shape().is_empty() {
                        continue;
                    }
                    // A tied head is saved as the embedding that it copies.
                    let name =
                        if copied && name == "lm_head" { "embedding".to_owned() } else { name };
                    let shape = Shape::new(shape);
                    let first = held.start;
                    all.push(TensorSliceMut { group, name, shape, first, view: tensor.view_mut() });
                }
            }
        }
        all
    }
}

/// The elements that a rank holds of a tensor of `len` elements.
pub(crate) fn held(division: &ZeroLayout, group: TensorGroup, len: usize) -> Range<usize> {
    match group {
        TensorGroup::Weights => division.weights(len),
        TensorGroup::FirstMoments | TensorGroup::SecondMoments => division.updated(len),
    }
}

/// Checks cheaply that `plan` can resume from a checkpoint.
pub(crate) fn check(saved: &SavedCheckpoint, plan: &Plan) -> Result<(), Error> {
    let manifest = saved.manifest();
    OtherVersion::check(manifest.arithmetic, checkpoint::ARITHMETIC)
        .map_err(|versions| Error::Version { path: saved.path().to_owned(), versions })?;
    let differences = plan.differences(&manifest.plan, manifest.plan_hash);
    if !differences.is_empty() {
        return Err(Error::PlanMismatch { path: saved.path().to_owned(), differences });
    }
    saved.check_tensors(&TensorGroup::ALL, &expected_weights(&plan.dims))?;
    Ok(())
}
