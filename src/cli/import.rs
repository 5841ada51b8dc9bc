//! `neuroshard import`: makes a run from a Hugging Face folder.

use std::collections::BTreeMap;
use std::path::Path;
use std::path::PathBuf;

use super::next::{command_line, next_commands};
use super::output::Stdout;
use super::start::BEGAN_FROM;
use super::{CommandStatus, Failure};
use crate::checkpoint;
use crate::checkpoint::Attachment;
use crate::checkpoint::Contents;
use crate::checkpoint::Progress;
use crate::checkpoint::TensorGroup;
use crate::checkpoint::TensorSlice;
use crate::collective;
use crate::config::RunConfig;
use crate::crypto::Hash;
use crate::data::Dataset;
use crate::data::Tokenizer;
use crate::export;
use crate::export::HfFolder;
use crate::export::KeptFile;
use crate::export::KeptFiles;
use crate::files::StagedDir;
use crate::job::plan_for;
use crate::job::{TOKENIZER_FILE, check_vocab};
use crate::metrics::RunFolder;
use crate::model;
use crate::model::Dims;
use crate::tensor::DType;
use crate::tensor::Shape;
use crate::tensor::Tensor;
use crate::train::LossSpikeDetector;
use crate::train::Plan;
use crate::train::expected_weights;

/// Arguments of `import`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// A folder with a LlamaForCausalLM or MistralForCausalLM and its weights in safetensors.
    #[arg(long, value_name = "DIR")]
    hf: PathBuf,
    /// The run folder to create. It must be empty or not exist.
    #[arg(long, value_name = "RUN")]
    out: PathBuf,
    /// The run file for a training that continues from here. Its [model] comes from the folder.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Overrides a value of the run file, such as data.dir=data/books or train.steps=1000. Can be
    /// repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
    /// Does not import the folder's tokenizer. Input for the model is then given as tokens.
    #[arg(long)]
    no_tokenizer: bool,
}

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    // First of all: the user should see immediately if the output folder is not empty.
    let staging = export::stage(&args.out)?;
    let folder = HfFolder::open(&args.hf)?;
    let dims = folder.model().dims;
    let config = args.run_config(&dims, folder.model().positions)?;
    let dataset = Dataset::open(&config.data, dims.vocab)?;
    check_vocab(dims.vocab, &dataset)?;
    let plan = plan_for(&config, &dataset)?;
    let (tokenizer, words) = args.tokenizer(&folder, &dataset)?;
    let KeptFiles { files, left_out } = args.kept_files(&folder, &dataset)?;
    let tokenizer = tokenizer.map(|bytes| Attachment { name: TOKENIZER_FILE.into(), bytes });
    let kept = files.into_iter();
    let kept = kept.map(|f| Attachment { name: f.checkpoint_name(), bytes: f.bytes });
    let attachments: Vec<_> = tokenizer.into_iter().chain(kept).collect();
    let kept = attachments.len();
    let hash = write(&folder, &staging, &config, &plan, attachments)?;
    let text = format!("{BEGAN_FROM}the import of {:?}.\n{}", args.hf, config.to_toml()?);
    let config_written = staging.write("config.toml", text.as_bytes());
    config_written.and_then(|()| staging.publish()).map_err(export::Error::from)?;
    let types = folder.dtypes().into_iter().map(|(name, count)| format!("{count} of {name}"));
    let (types, positions) = (types.collect::<Vec<_>>().join(", "), folder.model().positions);
    out.line(format_args!("folder      {}", args.hf.display()))?;
    out.line(format_args!("weights     {} parameters; tensors: {types}", dims.parameters()))?;
    out.line(format_args!("tokenizer   {words}"))?;
    out.line(format_args!("kept        {kept} files for the next export"))?;
    if !left_out.is_empty() {
        out.line(format_args!("left out    {}", left_out.join(", ")))?;
    }
    out.line(format_args!("profile     {}", plan.precision.describe()))?;
    out.line(format_args!("sequences   of {} tokens; its own: {positions}", plan.train.seq_len))?;
    let path = checkpoint::path_for_step(&RunFolder::new(&args.out).checkpoints(), 0);
    out.line(format_args!("checkpoint  {}", path.display()))?;
    out.line(format_args!("state hash  {hash}"))?;
    let run = args.out.to_string_lossy();
    let ask = match args.no_tokenizer && dataset.corpus().is_none() {
        true => vec!["checkpoint", "logits", &run, "--tokens", "1,2,3"],
        false => vec!["generate", &run],
    };
    next_commands(out, &[("ask it", command_line(ask))])?;
    Ok(CommandStatus::Done)
}

impl Args {
    /// The settings of the run: the model of the folder, and everything else from the run file.
    fn run_config(&self, dims: &Dims, positions: usize) -> Result<RunConfig, Failure> {
        let own = |set: &&String| set.starts_with("model.") && !set.starts_with("model.recompute");
        if let Some(set) = self.overrides.iter().find(own) {
            return Err(format!("--set {set}: the model is that of {}", self.hf.display()).into());
        }
        let mut config = RunConfig::load_for_trained(self.config.as_deref(), &self.overrides)?;
        config.run.dir.clone_from(&self.out);
        // Longer sequences than it knows would make it look worse than it is. Pairs of tokens must fit.
        if !config.given.contains("train.seq_len") && positions >= 2 {
            config.train.seq_len = config.train.seq_len.min(positions - positions % 2);
        }
        let recompute = config.model.recompute;
        config.model = model::Config { recompute, ..model::Config::of_dims(dims) };
        config.fit_optimizer();
        Ok(config.with_absolute_paths())
    }

    /// The tokenizer for the checkpoint, and a text that describes it.
    fn tokenizer(
        &self,
        folder: &HfFolder,
        dataset: &Dataset,
    ) -> Result<(Option<Vec<u8>>, String), Failure> {
        let corpus = dataset.corpus();
        let found = if self.no_tokenizer { None } else { folder.tokenizer()? };
        let Some((path, bytes)) = found else {
            let of_data = corpus.map(|corpus| corpus.tokenizer().json().to_vec());
            let words = match (&of_data, self.no_tokenizer) {
                (Some(_), _) => "that of data.dir",
                (None, true) => "not imported; this model can only be asked with tokens (logits)",
                (None, false) => return Err(no_tokenizer(&self.hf).into()),
            };
            return Ok((of_data, words.into()));
        };
        let vocab = folder.model().dims.vocab;
        let synthetic = dataset.synthetic().map(|l| export::synthetic_tokenizer(l, vocab));
        if synthetic.is_some_and(|json| json.as_bytes() == bytes) {
            return Ok((None, "the synthetic language's".into()));
        }
        let tokenizer = Tokenizer::from_json(&path, bytes)
            .map_err(|e| format!("{e} (--no-tokenizer imports the model without it)"))?;
        let words = check_rows(&path, &tokenizer, vocab)?;
        match corpus {
            Some(corpus) if !corpus.tokenizer().is_equivalent(&tokenizer) => Err(format!(
                "{}: prepared with another tokenizer than the model's; prepare it with \
                 --tokenizer {}",
                corpus.dir().display(),
                path.display()
            )
            .into()),
            _ => Ok((Some(tokenizer.json().to_vec()), words)),
        }
    }

    /// The files of the folder that come out again at an export.
    fn kept_files(&self, folder: &HfFolder, dataset: &Dataset) -> Result<KeptFiles, Failure> {
        if self.no_tokenizer && dataset.corpus().is_some() {
            // They speak of other tokens than those of the data.
            return Ok(KeptFiles::default());
        }
        let mut kept = folder.kept_files()?;
        if self.no_tokenizer {
            // Without any such file, the model would pass for one of the synthetic language.
            let bytes = folder.tokenizer()?.map_or_else(Vec::new, |(_, bytes)| bytes);
            kept.files.push(KeptFile { name: export::TOKENIZER_FILE.into(), bytes });
        }
        Ok(kept)
    }
}

/// What is missing in a folder without a `tokenizer.json`, and how to get it.
fn no_tokenizer(folder: &Path) -> String {
    let shown = folder.display();
    format!(
        "{shown}: no tokenizer.json, so no text can be made into tokens. transformers writes one:\n  \
         AutoTokenizer.from_pretrained({:?}).save_pretrained({:?})\n  \
         --no-tokenizer imports the model without it",
        folder.to_string_lossy(),
        folder.to_string_lossy()
    )
}

/// Checks that the model has a row for every token that a text can have. Returns a description.
fn check_rows(path: &Path, tokenizer: &Tokenizer, vocab: usize) -> Result<String, Failure> {
    let needed = tokenizer.text_vocab_size();
    if needed > vocab {
        let last = tokenizer.token_text(needed as u32 - 1).unwrap_or_default();
        return Err(format!(
            "{}: texts can have token {} ({last:?}), but config.json has vocab_size {vocab}; get both \
             of one model, or call resize_token_embeddings in transformers and save it again",
            path.display(),
            needed - 1
        )
        .into());
    }
    Ok(match tokenizer.vocab_size() {
        tokens if tokens > vocab => format!(
            "the folder's; its special tokens from {vocab} on are not in the model, and no text has them"
        ),
        _ => "the folder's".to_owned(),
    })
}

/// Writes the checkpoint of step 0, with the folder's weights. All moments are zeros.
fn write(
    folder: &HfFolder,
    staging: &StagedDir,
    config: &RunConfig,
    plan: &Plan,
    attachments: Vec<Attachment>,
) -> Result<Hash, Failure> {
    let mut tensors = Vec::new();
    for weight in folder.weights() {
        let mut tensor = Tensor::zeros(DType::F32, &weight.shape);
        folder.read(weight, tensor.host_mut())?;
        tensors.push(tensor);
    }
    // One buffer of zeros is used for all moments.
    let largest = tensors.iter().map(|t| t.shape().len()).max().unwrap_or(0);
    let zeros = Tensor::zeros(DType::F32, &[largest]);
    let expected = expected_weights(&plan.dims);
    let mut slices = Vec::new();
    for group in TensorGroup::ALL {
        for ((name, shape), tensor) in expected.iter().zip(&tensors) {
            let view = match group {
                TensorGroup::Weights => tensor.view(),
                TensorGroup::FirstMoments | TensorGroup::SecondMoments => {
                    zeros.view().rows(0..shape.len()).reshape(shape)
                }
            };
            let (name, shape): (String, Shape) = (name.clone(), *shape);
            slices.push(TensorSlice { group, name, shape, first: 0, view });
        }
    }
    let guard =
        LossSpikeDetector::new(plan.train.guard_deviations, plan.train.guard_after).to_words();
    let hashed_settings: BTreeMap<String, String> = plan.hashed_settings.clone();
    let contents = Contents {
        progress: Progress { step: 0, next_sequence: 0, seed: plan.seed, guard },
        table: checkpoint::tensor_specs(&expected),
        slices,
        plan_hash: plan.hash,
        plan: hashed_settings,
        model: serde_json::to_value(plan.dims)?,
        config: config.to_toml()?,
        attachments,
    };
    let checkpoints = RunFolder::new(staging.dir()).checkpoints();
    let (_, hash) = checkpoint::write(&checkpoints, &contents, collective::single_rank().as_ref())?;
    Ok(hash)
}

const AFTER_HELP: &str = "\
Creates a run without steps. Use it with eval, generate, logits and export (--checkpoint RUN), or
continue the training from its weights, with new moments and the settings given here:

  neuroshard train --resume --set run.dir=RUN

The other files of the folder (chat template, generation settings, licence) come out again at an export.
Never reads code or pickles of the folder. If the model has something that this program does not
support (another architecture, scaled rotary positions, biases, ...), the error names it.
docs/HUGGINGFACE.md is the guide.";
