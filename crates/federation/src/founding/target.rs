//! [`FederationTarget`]: resolves a request for a new federation.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::naming::{Name, named};
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::{Manifest, WeightedDir};
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_model::Dims;
use neuroshard_run::config::{Founding, GenesisText, Layer, NewGenesis, Settings};
use neuroshard_run::job::{
    Error, Length, ParentModel, PreparationLevel, Request, Target, options_for_text,
    prepare_corpora, resolve, tokenizer_of,
};

use super::corpora::{leading_dataset, mixture};
use super::model_settings::ModelSettings;
use crate::agreed::InitialModel;
use crate::corpora::{DatasetObserver, PreparedText, RequestedCorpus};

/// The members and the rules of a new federation.
pub struct FederationTarget<'a> {
    pub members: Vec<GenesisMember>,
    /// Settings below those of the request, the strongest first.
    pub defaults: Vec<Layer>,
    /// What the other settings are derived from. Without it, nothing is derived.
    pub founding: Option<Founding>,
    /// The model of the federation that this one continues.
    pub inherited: Option<&'a InitialModel>,
    pub store: TextStore<'a>,
    /// What errors call the settings if there is no config file.
    pub place: &'static str,
}

/// Where raw text is prepared.
#[derive(Clone, Copy)]
pub enum TextStore<'a> {
    /// In the founder's directory, if there is a founder.
    Node(Option<&'a Path>, DatasetObserver<'a>),
    /// Where a run would keep it. A dataset that a setting names need not be here.
    Forecast,
}

/// The settings of a new federation, which do not yet commit to its dataset and its weights.
pub struct ResolvedFederation {
    pub genesis: Genesis,
    /// The model that it starts from, pinned if that is on the Hub.
    pub from: Option<PathBuf>,
    /// The datasets of the corpora that its request names.
    pub text: Option<PreparedText>,
}

impl FederationTarget<'_> {
    /// Works out what federation `request` asks for. It reads no weights.
    pub fn resolve(self, request: &Request) -> Result<ResolvedFederation, Error> {
        resolve(request, Resolution { target: self, text: None, mixture: Vec::new() })
    }
}

/// The genesis file of one founder who asks for `request`. No node is created.
pub fn preview_genesis(request: &Request) -> Result<Genesis, Error> {
    let target = FederationTarget {
        // Validation needs a member, but its identity does not matter here.
        members: vec![GenesisMember { key: PeerId::from_index(1), ..GenesisMember::default() }],
        defaults: Vec::new(),
        founding: Some(Founding::default()),
        inherited: None,
        store: TextStore::Forecast,
        place: "the defaults",
    };
    Ok(target.resolve(request)?.genesis)
}

/// The state of [`FederationTarget::resolve`].
struct Resolution<'a> {
    target: FederationTarget<'a>,
    text: Option<PreparedText>,
    /// Its datasets, if there are several.
    mixture: Vec<WeightedDir>,
}

impl Target for Resolution<'_> {
    type Resolved = ResolvedFederation;

    fn begin(&mut self, _request: &Request) -> Result<Option<ResolvedFederation>, Error> {
        let mut errors = ValidationErrors::new();
        if let Some(Founding { slowest, .. }) = self.target.founding {
            errors.require_positive("slowest.bits_per_s", slowest.bits_per_s);
            errors.require_positive("slowest.tokens_per_s", slowest.tokens_per_s.unwrap_or(1.0));
        }
        Ok(errors.into_result().map(|()| None)?)
    }

    fn has_model(&self) -> bool {
        self.target.inherited.is_some()
    }

    fn prepare_text(
        &mut self,
        request: &Request,
        parent: Option<&ParentModel>,
    ) -> Result<Request, Error> {
        let texts = request.locate_texts()?;
        if texts.is_empty() {
            return Ok(request.clone());
        }
        if let Some(length) = request.length {
            length.check_datasets(texts.len())?;
        }
        let tokenizer = match (&request.from, self.target.inherited) {
            (Some(model), _) if request.has_raw_text() => {
                Some(tokenizer_of(&named("from"), model)?)
            }
            (_, inherited) => inherited.and_then(|model| model.tokenizer.clone()),
        };
        // It also finds the invalid settings, before the text is tokenized.
        let Genesis { model, train, .. } = self.genesis(request, parent, None)?;
        let options = options_for_text(tokenizer, model.vocab, Some(train.seq_len));
        let dirs = match (self.target.store, request.prepared_dataset()) {
            (TextStore::Node(node, observer), _) => {
                self.text.insert(PreparedText::new(&texts, node, options, observer)?).dirs.clone()
            }
            (TextStore::Forecast, Some(dir)) => vec![dir.to_owned()],
            (TextStore::Forecast, None) => {
                let run = request.dir_for(PreparationLevel::Forecast { sequences: None })?;
                prepare_corpora(&texts, options, &run)?
            }
        };
        self.mixture = mixture(&RequestedCorpus::from_arguments(&request.data), &dirs)?;
        let mut prepared = request.with_pinned_corpora(&texts);
        if let Some(dir) = leading_dataset(&dirs)? {
            prepared.settings.command.insert("data.dir", dir);
        }
        Ok(prepared)
    }

    fn derive(
        self,
        _request: &Request,
        prepared: Request,
        parent: Option<ParentModel>,
    ) -> Result<ResolvedFederation, Error> {
        let parent = parent.as_ref();
        let mut genesis = self.genesis(&prepared, parent, None)?;
        if let Some(length) = prepared.length {
            length.check_datasets(genesis.data.dirs().count())?;
        }
        let is_forecast = matches!(self.target.store, TextStore::Forecast);
        if let Some(dir) = genesis.data.dir.clone().filter(|dir| !is_forecast || dir.exists()) {
            let manifest = &Manifest::load(&dir)?;
            let (is_fitted, epochs) = (!prepared.data.is_empty(), epochs_of(&prepared));
            let text =
                GenesisText { dir: &dir, manifest, mixture: &self.mixture, is_fitted, epochs };
            genesis = self.genesis(&prepared, parent, Some(text))?;
            let cut = manifest.is_masked().then(|| manifest.cut_chats(genesis.train.seq_len));
            if let Some(problem) = cut.flatten() {
                return Err(ValidationErrors::single(dir.display(), problem).into());
            }
            genesis.model.vocab.get_or_insert(manifest.vocab_size);
        }
        Ok(ResolvedFederation { genesis, from: prepared.from, text: self.text })
    }
}

impl Resolution<'_> {
    /// The settings for `request`, over those of its model.
    fn genesis(
        &self,
        request: &Request,
        parent: Option<&ParentModel>,
        text: Option<GenesisText<'_>>,
    ) -> Result<Genesis, Error> {
        let FederationTarget { defaults, founding, inherited, .. } = &self.target;
        let given = self.given_settings(request)?;
        let has_chats = text.is_some_and(|text| text.manifest.is_masked());
        let model = parent.map(|it| ModelSettings::new(it, &given.merged(), has_chats));
        let model = model.transpose()?;
        let lengths = model.as_ref().map(|model| model.lengths);
        let founding = founding.map(|founding| Founding { model: lengths, ..founding });
        let mut settings = NewGenesis::new(&given, founding)?;
        for layer in defaults.iter().chain(model.as_ref().map(|model| &model.defaults)) {
            settings.add_defaults(layer.clone());
        }
        let genesis = settings.derive(text)?;
        match (model, inherited) {
            (Some(model), _) => check_model(&genesis, model.dims, &named("from"))?,
            (None, Some(model)) => check_model(&genesis, model.dims, &named("predecessor"))?,
            (None, None) => {}
        }
        Ok(genesis)
    }

    /// The settings of `request`, with the members, and with its length unless that is in epochs.
    fn given_settings(&self, request: &Request) -> Result<Settings, Error> {
        let mut settings = request.settings.clone();
        if settings.path.is_none() {
            settings.file = Layer::new(self.target.place);
        }
        settings.file.extend_list("members", &self.target.members)?;
        match request.length {
            Some(length @ Length::Steps(steps)) => {
                settings.command.insert("train.steps", length.last_step(0, steps)?);
            }
            Some(Length::Tokens(tokens)) => settings.command.insert("train.tokens", tokens as f64),
            Some(Length::Epochs(_)) | None => {}
        }
        Ok(settings)
    }
}

/// How often `request` asks to read its text, if it does.
pub(super) fn epochs_of(request: &Request) -> Option<f64> {
    match request.length {
        Some(Length::Epochs(epochs)) => Some(epochs),
        _ => None,
    }
}

/// Checks that `genesis` has the architecture `dims` of the model that `argument` names.
pub(super) fn check_model(genesis: &Genesis, dims: Dims, argument: &Name) -> Result<(), Error> {
    if InitialModel::can_have(dims, genesis)? {
        return Ok(());
    }
    let reason = format!("{argument} determines the model; leave out the keys of [model]");
    Err(Error::invalid("model", reason))
}
