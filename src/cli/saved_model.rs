//! The model of a checkpoint, ready to compute, and its conversion between text and tokens.

use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

use super::Failure;
use super::checkpoint::find;
use super::device::DeviceArgs;
use super::start::run_of;
use crate::checkpoint::SavedCheckpoint;
use crate::checkpoint::TensorGroup;
use crate::checkpoint::TensorSliceMut;
use crate::collective;
use crate::config::RunConfig;
use crate::data::Dataset;
use crate::data::SyntheticLanguage;
use crate::data::TextCodec;
use crate::data::Tokenizer;
use crate::export;
use crate::export::KeptFile;
use crate::job::TOKENIZER_FILE;
use crate::model::Dims;
use crate::model::NeuroLlm;
use crate::model::Params;
use crate::ops::Kernels;
use crate::train::expected_weights;
use crate::train::saved_dims;

/// The flags for a checkpoint and a device.
#[derive(Clone, Debug, clap::Args)]
pub struct SavedArgs {
    /// A run folder for its latest complete checkpoint, or a checkpoint.
    #[arg(value_name = "RUN", required_unless_present = "checkpoint")]
    run: Option<PathBuf>,
    /// The same as RUN.
    #[arg(long, value_name = "RUN", conflicts_with = "run")]
    checkpoint: Option<PathBuf>,
    #[command(flatten)]
    device: DeviceArgs,
}

/// A checkpoint, a device, and the settings of the run.
#[derive(Debug)]
pub struct SavedModel {
    /// The checkpoint.
    pub saved: SavedCheckpoint,
    /// The device.
    pub kernels: Arc<dyn Kernels>,
    /// The run's settings.
    pub config: RunConfig,
    dims: Dims,
}

impl SavedModel {
    /// Finds and checks the checkpoint, but does not read its tensors.
    pub fn open(args: &SavedArgs) -> Result<Self, Failure> {
        let run = args.run.as_deref().or(args.checkpoint.as_deref());
        let saved = find(run.ok_or("name a run")?)?;
        Self::from_checkpoint(saved, args.device.open()?)
    }

    /// The model of `saved`, on the device `kernels`.
    pub fn from_checkpoint(
        saved: SavedCheckpoint,
        kernels: Arc<dyn Kernels>,
    ) -> Result<Self, Failure> {
        let place = format!("{} (its run file)", saved.path().display());
        let mut config = RunConfig::from_text(&place, &saved.manifest().config, &[])?;
        if let Some(run) = run_of(saved.path()) {
            config.find_inputs(run);
        }
        let dims = saved_dims(&saved)?;
        saved.check_tensors(&[TensorGroup::Weights], &expected_weights(&dims))?;
        Ok(Self { saved, kernels, config, dims })
    }

    /// The profile and the device. The profile is that of the run, and changes the results.
    pub fn arithmetic(&self) -> String {
        let precision = self.config.numerics.precision();
        format!("{} on {}", precision.describe(), self.kernels.describe())
    }

    /// The extents.
    pub fn dims(&self) -> &Dims {
        &self.dims
    }

    /// Reads and verifies the weights, for sequences of at most `positions` tokens.
    pub fn load(&self, positions: usize) -> Result<NeuroLlm, Failure> {
        let kernels = self.kernels.as_ref();
        let mut params = Params::zeros(kernels, &self.dims)?;
        let mut targets = Vec::new();
        for (name, tensor) in params.as_mut().into_named() {
            targets.push(TensorSliceMut::whole(TensorGroup::Weights, name, tensor.view_mut()));
        }
        self.saved.read_into(kernels, targets, collective::single_rank().as_ref())?;
        let precision = self.config.numerics.precision();
        Ok(NeuroLlm::new(kernels, self.dims, precision, params, positions)?)
    }

    /// How the model's tokens are converted to text.
    pub fn text(&self) -> Result<TextCodec, Failure> {
        if let Some(json) = self.saved.attachment(TOKENIZER_FILE)? {
            let path = self.saved.path().join(TOKENIZER_FILE);
            return Ok(TextCodec::Tokenizer(Box::new(Tokenizer::from_json(&path, json)?)));
        }
        let synthetic = crate::data::Config { dir: None, ..self.config.data.clone() };
        let dataset = Dataset::open(&synthetic, self.dims.vocab)?;
        self.check_data(&dataset)?;
        let seed = synthetic.synthetic_seed;
        Ok(TextCodec::Synthetic(Box::new(SyntheticLanguage::new(self.dims.vocab, seed)?)))
    }

    /// Checks that the model was not imported without the tokenizer that it has.
    pub fn check_has_tokenizer(&self) -> Result<(), Failure> {
        let unused = KeptFile { name: TOKENIZER_FILE.into(), bytes: Vec::new() }.checkpoint_name();
        let (saved, path) = (&self.saved, self.saved.path().display());
        if saved.attachment(TOKENIZER_FILE)?.is_some() || saved.attachment(&unused)?.is_none() {
            return Ok(());
        }
        Err(format!(
            "{path}: imported without its tokenizer, so it cannot read or write text; \
             `neuroshard checkpoint logits --tokens` takes tokens"
        )
        .into())
    }

    /// The tokens that end a text: the end of a document, and those of an imported chat model.
    pub fn stop_tokens(&self, text: &TextCodec) -> Result<Vec<u32>, Failure> {
        let settings = self.saved.attachment(export::GENERATION_CONFIG)?;
        let mut all = settings.map_or_else(Vec::new, |json| export::end_tokens(&json));
        all.push(text.eos_token());
        Ok(all)
    }

    /// Checks that the run has data for its model: its own, or this version of the synthetic language.
    pub fn check_data(&self, dataset: &Dataset) -> Result<(), Failure> {
        if self.config.data.dir.is_none() && self.saved.attachment(TOKENIZER_FILE)?.is_some() {
            return Err(format!(
                "{}: this model has a tokenizer of its own, and no text; name one with --data, made by \
                 `data prepare --tokenizer` with the {TOKENIZER_FILE} there",
                self.saved.path().display()
            )
            .into());
        }
        let learnt = self.saved.manifest().plan.get("data");
        if self.config.data.dir.is_some() || learnt == Some(&dataset.hash().to_string()) {
            return Ok(());
        }
        Err(format!(
            "{}: this model learnt another version of the synthetic language; use the program that \
             trained it, or train again",
            self.saved.path().display()
        )
        .into())
    }

    /// Checks that the run's own data are still those that the model was trained with.
    pub fn check_same_data(&self, dataset: &Dataset) -> Result<(), Failure> {
        let (Some(dir), Some(learnt)) =
            (&self.config.data.dir, self.saved.manifest().plan.get("data"))
        else {
            return self.check_data(dataset);
        };
        if *learnt == dataset.hash().to_string() {
            return Ok(());
        }
        let dir = dir.display();
        Err(format!(
            "{dir}: not the data of this training; they have been prepared anew, or replaced; \
             --data {dir} evaluates on them all the same"
        )
        .into())
    }

    /// Checks that the tokens are in the vocabulary.
    pub fn check_tokens(&self, tokens: &[u32], what: &str) -> Result<(), Failure> {
        if tokens.is_empty() {
            return Err(format!("{what}: at least one token is needed").into());
        }
        match tokens.iter().find(|&&t| t as usize >= self.dims.vocab) {
            None => Ok(()),
            Some(token) => {
                let vocab = self.dims.vocab;
                Err(format!("{what}: token {token} is outside the vocabulary of {vocab}").into())
            }
        }
    }
}

/// Checks that the tokens of `dir` mean to the model in `checkpoint` what they meant in its training.
pub fn check_tokenizer_of(checkpoint: &Path, dataset: &Dataset, dir: &Path) -> Result<(), Failure> {
    let (saved, shown) = (SavedCheckpoint::open(checkpoint)?, dir.display());
    let Some(json) = saved.attachment(TOKENIZER_FILE)? else {
        let manifest = saved.manifest();
        let config = RunConfig::from_text("its run file", &manifest.config, &[])?;
        // An imported model without a tokenizer may know these tokens, as long as it has no steps.
        if config.data.dir.is_some() || manifest.progress.step == 0 {
            return Ok(());
        }
        return Err(format!(
            "{shown}: prepared with another tokenizer than the model's: {} learnt the words of the \
             generated stories; train a new model on these data, without --from",
            checkpoint.display()
        )
        .into());
    };
    let ours = Tokenizer::from_json(&checkpoint.join(TOKENIZER_FILE), json)?;
    match dataset.corpus().map(|corpus| corpus.tokenizer()) {
        Some(theirs) if theirs.is_equivalent(&ours) => Ok(()),
        _ => Err(format!(
            "{shown}: prepared with another tokenizer than the checkpoint's; prepare it with \
             --tokenizer and the tokenizer.json in the checkpoint"
        )
        .into()),
    }
}
