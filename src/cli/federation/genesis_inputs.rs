//! The model, the text and the node with which `genesis new` founds a federation.

use std::path::{Path, PathBuf};

use neuroshard_data::{Manifest, Options};
use neuroshard_diloco::genesis::{Genesis, is_plain_name};
use neuroshard_diloco::spool::Spool;
use neuroshard_node::node::{SPOOL, load_or_create_key};
use neuroshard_train::model::Dims;

use super::datasets::PreparedText;
use super::node;
use crate::cli::Failure;
use crate::config::{RunConfig, ScenarioFile};
use crate::job::federation::{InitialModel, node_history, set_dataset};

#[derive(Debug, clap::Args)]
pub struct FounderArgs {
    /// The directory of your own node. It gets a key, the genesis file, the dataset and the initial
    /// weights, and the other members fetch the last two from it.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Your name as a member, unless --member lists your key. Default: that of --dir.
    #[arg(long, value_name = "NAME", requires = "dir")]
    name: Option<String>,
    /// Where others reach your node, unless --member lists your key. Default: invitations name the
    /// addresses that the node finds.
    #[arg(long, value_name = "ADDRESS:PORT", requires = "dir")]
    address: Option<String>,
    /// Continue a trained model: a run, a checkpoint, the output of `node model`, or a Hugging Face
    /// directory. It determines [model] and the tokenizer.
    #[arg(long, value_name = "MODEL", requires = "dir")]
    from: Option<PathBuf>,
    /// The text to train on: a prepared dataset or, with --dir, anything that `data prepare` reads.
    /// Default: synthetic stories.
    #[arg(long, value_name = "TEXT")]
    data: Option<PathBuf>,
}

/// The user's settings.
#[derive(Clone, Copy)]
pub struct GivenSettings<'a> {
    pub file: Option<&'a Path>,
    pub overrides: &'a [String],
}

impl GivenSettings<'_> {
    /// `file` with the defaults that an initial model and a dataset of chats imply.
    pub fn with_defaults(
        &self,
        mut file: ScenarioFile,
        model: Option<&InitialModel>,
        chats: Option<&Manifest>,
    ) -> Result<ScenarioFile, Failure> {
        let given = |section, key| RunConfig::given_text(self.file, self.overrides, section, key);
        if let Some(chats) = chats {
            file = file.with_defaults(&format!("train.seq_len = {}", chats.split.block_tokens - 1));
            if given("train", "steps")?.is_none() {
                file =
                    file.with_defaults(&format!("train.tokens = {}", chats.fine_tuning_tokens()));
            }
        }
        let optimizer = given("optim", "kind")?;
        let of_model = model.map(|model| model.defaults(optimizer.as_deref(), chats.is_some()));
        Ok(file.with_defaults(&of_model.unwrap_or_default()))
    }
}

impl FounderArgs {
    /// The arguments of `--member`, with the owner of `--dir` first unless they list it.
    pub fn members(&self, listed: &[String]) -> Result<Vec<String>, Failure> {
        let Some(dir) = &self.dir else { return Ok(listed.to_vec()) };
        if node::has_genesis(dir) {
            return Err(node::other_federation(dir));
        }
        let folder = dir.file_name().unwrap_or_default().to_string_lossy();
        let name = self.name.as_deref().unwrap_or(&folder);
        let key = load_or_create_key(dir)?.public_key().to_string();
        // Create it with the permissions that the node requires.
        Spool::open(&dir.join(SPOOL))?;
        if listed.iter().any(|member| member.contains(&key)) {
            return Ok(listed.to_vec());
        }
        if !is_plain_name(name) {
            return Err(format!("--name {name}: use 1 to 64 letters, digits, `-`, `_`, `.`").into());
        }
        let address = self.address.as_ref().map(|address| format!("@{address}"));
        Ok([&[format!("{name}={key}{}", address.unwrap_or_default())], listed].concat())
    }

    pub fn open_model(&self) -> Result<Option<InitialModel>, Failure> {
        Ok(self.from.as_deref().map(InitialModel::open).transpose()?)
    }

    /// The genesis file with the dataset and the initial model, whose files the node gets.
    /// `settings` loads all else, with the defaults for a dataset of chats if there is one.
    pub fn complete(
        &self,
        model: Option<&InitialModel>,
        settings: impl Fn(Option<&Manifest>) -> Result<Genesis, Failure>,
    ) -> Result<Genesis, Failure> {
        let mut genesis = settings(None)?;
        if let Some(model) = model
            && (Dims { cut_every: model.dims.cut_every, ..genesis.model.dims()? }) != model.dims
        {
            return Err("--from determines the model; leave out the keys of [model]".into());
        }
        let options = Options {
            tokenizer: model.and_then(InitialModel::tokenizer),
            vocab_size: genesis.model.vocab.unwrap_or(Options::default().vocab_size),
            seq_len: genesis.train.seq_len as u64,
            ..Options::default()
        };
        let prepare = |text: &Path| PreparedText::new(text, self.dir.as_deref(), &options);
        let prepared = self.data.as_deref().map(prepare).transpose()?;
        let dir = prepared.as_ref().map(|it| it.dir.clone()).or(genesis.data.dir.take());
        if let Some(dir) = &dir
            && let Some(chats) = Some(Manifest::load(dir)?).filter(Manifest::is_masked)
        {
            genesis = settings(Some(&chats))?;
            if let Some(problem) = chats.cut_chats(genesis.train.seq_len) {
                return Err(format!("{}: {problem}", dir.display()).into());
            }
            warn_of_epochs(&genesis, chats.tokens);
        }
        genesis.data.dir = dir;
        set_dataset(&mut genesis, model, self.dir.as_deref())?;
        genesis.validate()?;
        if let Some((model, dir)) = model.zip(self.dir.as_deref()) {
            model.add_to(&mut genesis, &node_history(dir))?;
        }
        Ok(genesis)
    }
}

/// A single round may be too long for a few chats.
fn warn_of_epochs(genesis: &Genesis, chat_tokens: u64) {
    let train = &genesis.train;
    let per_step = (genesis.members.len() * train.batch_sequences * train.seq_len) as f64;
    let epochs = train.steps as f64 * per_step / chat_tokens as f64;
    if epochs > 10.0 {
        tracing::warn!(
            "this is {epochs:.0} epochs of the chats, so the model will memorize them; unless \
             members bring more, lower train.steps, train.batch_sequences or outer.inner_steps"
        );
    }
}
