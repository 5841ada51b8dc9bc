//! Turns a member's text into a proposal about one corpus.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::{Manifest, Options, TextOptions};
use neuroshard_protocol::{Amendment, BlobRef, DataChange, DataSource, Ledger, PublicCorpus, Seat};
use neuroshard_run::job::{
    Error, FederationError, HubSelection, JobConfig, Length, LocatedText, PrivateMember, Request,
    hub_dataset, node_history, readers_of_inputs, split_weight,
};
use neuroshard_train::StopSignal;

use super::agenda::LedgerView;
use super::downloads::Downloads;
use super::heldout::check_keeps_heldout;
use super::voting::{Ballot, VoteOutcome};
use crate::agreed::add_dataset;
use crate::corpora::{
    CorpusFacts, CorpusLabels, DatasetEvent, PreparedText, RequestedCorpus, parse_weight,
    unused_name,
};
use crate::node_dir::{LockedPart, NodeDir};

/// The corpora that a member brings: the arguments of `neuroshard join`. All can read them.
#[derive(Clone, Debug, Default)]
pub struct OfferConfig {
    /// As for a run: files, directories, prepared datasets or datasets on the Hub. With `=WEIGHT`
    /// after each, they are corpora of their own, and otherwise one corpus with the weight 1.
    pub data: Vec<PathBuf>,
    /// The subset and the split of those on the Hub.
    pub hub: HubSelection,
    /// How the raw files are read.
    pub text: TextOptions,
    /// Their names and licenses.
    pub labels: CorpusLabels,
}

/// A text on this machine, and what its member has said about it.
pub(super) struct OfferedText {
    text: LocatedText,
    requested: RequestedCorpus,
}

impl OfferConfig {
    /// Makes the checks that need neither a federation nor a download.
    ///
    /// # Errors
    /// If a file cannot be read as text, or a weight or a label is invalid.
    pub fn check(&self) -> Result<(), Error> {
        self.requested()?;
        if self.data.iter().all(|it| hub_dataset(split_weight(it).0).is_none()) {
            self.request()?.locate_texts()?;
        }
        Ok(())
    }

    fn requested(&self) -> Result<Vec<RequestedCorpus>, Error> {
        let mut corpora = RequestedCorpus::from_arguments(&self.data);
        RequestedCorpus::label(&mut corpora, &self.labels, &[])?;
        Ok(corpora)
    }

    fn request(&self) -> Result<Request, Error> {
        let Self { data, hub, text, .. } = self.clone();
        Request::new(&JobConfig { data, hub, text, ..JobConfig::default() })
    }

    /// Finds the texts. Of a dataset on the Hub, it downloads enough for the run of `ledger`.
    pub(super) fn locate(&self, ledger: &Ledger) -> Result<Vec<OfferedText>, Error> {
        let requested = self.requested()?;
        let tokens = ledger.charter().total_batches.saturating_mul(ledger.rules().batch_tokens);
        let request = Request { length: Some(Length::Tokens(tokens)), ..self.request()? };
        let texts = request.locate_texts()?.into_iter().zip(requested);
        Ok(texts.map(|(text, requested)| OfferedText { text, requested }).collect())
    }
}

impl OfferedText {
    /// The one text of a proposal, whose weight may be 0.
    pub fn locate(mut config: OfferConfig, ledger: &Ledger) -> Result<Self, Error> {
        let mut weight = None;
        for argument in &mut config.data {
            let (name, own) = split_weight(argument);
            weight = own.or(weight);
            *argument = name.to_owned();
        }
        let missing = || Error::invalid(&named("data"), "names no text");
        let mut offered = config.locate(ledger)?.pop().ok_or_else(missing)?;
        offered.requested.weight = weight;
        Ok(offered)
    }

    /// What adds it to the federation, or gives it its weight if the federation has it already. The
    /// node then has its files. It comes with the view that it refers to.
    pub fn to_change<'a>(
        &self,
        downloads: &Downloads<'a>,
    ) -> Result<(DataChange, LedgerView<'a>), Error> {
        let view = LedgerView::open(downloads.dir)?;
        self.check(&view)?;
        let first = view.genesis.federation.data_bundle.ok_or(FederationError::NoSharedDataset)?;
        downloads.fetch_all(&[first])?;
        let history = node_history(view.dir.path());
        let original = history.bundle_dir(first);
        let options = Options {
            tokenizer: Some(original.join(Manifest::TOKENIZER_FILE)),
            seq_len: view.genesis.train.seq_len as u64,
            ..Options::default()
        };
        let texts = std::slice::from_ref(&self.text);
        let _lock = downloads.dir.lock(LockedPart::Text, downloads.stop)?;
        let prepared =
            PreparedText::new(texts, Some(view.dir.path()), options, downloads.observer)?;
        let dir = &prepared.dirs[0];
        // The preparation can take hours.
        let view = LedgerView::open(downloads.dir)?;
        let known = find_in_mixture(&view, downloads, dir)?;
        let bundle = match known {
            Some(bundle) => bundle,
            None if self.weight() == 0.0 => {
                let names = neuroshard_run::job::names(&self.text.paths);
                return Err(Error::invalid(
                    &named("data"),
                    format!("{names} is not in the mixture"),
                ));
            }
            None => {
                for member in PrivateMember::find(Some(view.dir.path())) {
                    member.check_is_not_shared(dir)?;
                }
                readers_of_inputs([dir]).restrict(view.dir.path())?;
                add_dataset(&view.genesis, &history, dir, Some(&original))?
            }
        };
        let change = match (view.ledger.charter().corpora.named(), known) {
            (None, _) => self.mixture(&view, bundle)?,
            (Some(_), None) => DataChange::Offer(self.corpus(&view, bundle, dir)?),
            (Some(_), Some(_)) => self.change_of_known(&view, bundle)?,
        };
        downloads.verify(&change)?;
        if known.is_none() {
            check_keeps_heldout(&view, dir)?;
        }
        Ok((change, view))
    }

    /// Refuses a `change` that would only put a corpus back to the default weight.
    pub fn refuse_duplicate(&self, change: &DataChange, ledger: &Ledger) -> Result<(), Error> {
        let (&DataChange::Weight { bundle, .. }, None) = (change, self.requested.weight) else {
            return Ok(());
        };
        let name = ledger.charter().corpora.find(bundle).map_or("", |corpus| &corpus.name);
        let problem = format!("the federation has this text already, as the corpus {name}");
        let remedy = named("corpus").with(format_args!("{name}=WEIGHT"));
        Err(Diagnostic::new(problem).with_remedy(format!("{remedy} changes its weight")).into())
    }

    fn weight(&self) -> f64 {
        self.requested.weight.unwrap_or(1.0)
    }

    /// Refuses what the federation cannot record, before the text is prepared.
    fn check(&self, view: &LedgerView<'_>) -> Result<(), Error> {
        let ledger = &view.ledger;
        if ledger.charter().corpora.named().is_some() {
            return parse_weight(self.weight(), &named("data")).map(drop);
        }
        if self.requested.has_labels() || self.weight() != f64::from(self.weight() as u32) {
            return Err(unnamed_corpora());
        }
        if !ledger.members().get(view.own_seat()?).is_some_and(|own| own.is_validator()) {
            let problem = "the member has no votes, and this federation's genesis file has no \
                           [[corpora]], so it cannot propose data";
            let remedy = "ask for a vote, or offer the text in a successor";
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        Ok(())
    }

    /// The whole mixture of a federation without names.
    fn mixture(&self, view: &LedgerView<'_>, bundle: BlobRef) -> Result<DataChange, Error> {
        let mut sources = view.ledger.sources();
        let weight = self.weight() as u32;
        match sources.iter_mut().find(|source| source.bundle == bundle) {
            Some(source) => source.weight = weight,
            None => sources.push(DataSource { bundle, weight, contributor: view.own_seat()? }),
        }
        sources.retain(|source| source.weight > 0);
        Ok(DataChange::Mixture(sources))
    }

    /// The new entry for the dataset in `dir`. Its name is free even if all proposals pass.
    fn corpus(
        &self,
        view: &LedgerView<'_>,
        bundle: BlobRef,
        dir: &Path,
    ) -> Result<PublicCorpus, Error> {
        let owner = view.own_seat()?;
        let facts = CorpusFacts::read(dir)?;
        let is_used = |name: &str| is_name_used(&view.ledger, owner, name, bundle);
        let name = match &self.requested.name {
            Some(name) if is_used(name) => return Err(name_in_use(name)),
            Some(name) => name.clone(),
            None if facts.name.is_ascii() || view.ledger.model_history().is_some() => {
                unused_name(&facts.name, is_used)
            }
            None => {
                let reason = "this federation takes only letters of ASCII; choose a name of those";
                return Err(Error::invalid(&named("CorpusLabels::names"), reason));
            }
        };
        let weight = parse_weight(self.weight(), &named("data"))?;
        let license = self.requested.license.clone().or(facts.license);
        Ok(PublicCorpus { name, owner, weight, bundle, size: facts.size, license })
    }

    /// Its labels if those are new, and otherwise its weight.
    fn change_of_known(&self, view: &LedgerView<'_>, bundle: BlobRef) -> Result<DataChange, Error> {
        let weight = parse_weight(self.weight(), &named("data"))?;
        let known = view.ledger.charter().corpora.find(bundle);
        let labels = known.and_then(|corpus| new_labels(corpus, &self.requested));
        Ok(labels.unwrap_or(DataChange::Weight { bundle, weight }))
    }
}

impl NodeDir {
    /// Offers each corpus of `config` that the federation does not have yet, in a proposal of its
    /// own, and returns their states. The member needs no votes. Its node must run, also until the
    /// voters have downloaded the text. `observer` and `stop` are as for [`Self::draft_proposal`].
    ///
    /// # Errors
    /// Those of [`OfferConfig::check`], [`Self::draft_proposal`] and [`Ballot::cast`]. The earlier
    /// offers then stay open, and the same call continues.
    pub fn offer_corpora(
        &self,
        config: &OfferConfig,
        stop: &StopSignal,
        observer: impl Fn(DatasetEvent<'_>) + Sync,
    ) -> Result<Vec<VoteOutcome>, Error> {
        self.open_for_writing()?;
        let downloads = Downloads { dir: self, stop, observer: &observer };
        let mut outcomes = Vec::new();
        for text in config.locate(&self.ledger()?)? {
            let (change, view) = text.to_change(&downloads)?;
            let sources = view.ledger.sources();
            let is_known = |bundle: &BlobRef| sources.iter().any(|it| it.bundle == *bundle);
            if !change.bundles().iter().all(is_known) {
                outcomes.push(Ballot::draft(&view, Amendment::from_data(change))?.cast()?);
            }
        }
        Ok(outcomes)
    }
}

/// The change to the corpus in `text`, which is `[OWNER/]NAME[=WEIGHT]`: that weight, or `labels`.
pub(super) fn change_of_listed(
    view: &LedgerView<'_>,
    text: &str,
    labels: &CorpusLabels,
) -> Result<DataChange, Error> {
    let flag = named("corpus");
    let (name, weight) = text.split_once('=').map_or((text, None), |it| (it.0, Some(it.1)));
    let corpus = find_by_name(view, name)?;
    let mut requested = [RequestedCorpus::from_name(&corpus.name)];
    RequestedCorpus::label(&mut requested, labels, &[])?;
    let [requested] = requested;
    match (weight, requested.has_labels()) {
        (Some(weight), false) => {
            let weight = parse_weight(weight.parse().unwrap_or(f64::NAN), &flag)?;
            Ok(DataChange::Weight { bundle: corpus.bundle, weight })
        }
        (None, true) => match &requested.name {
            Some(name) if is_name_used(&view.ledger, corpus.owner, name, corpus.bundle) => {
                Err(name_in_use(name))
            }
            _ => Ok(new_labels(corpus, &requested).unwrap_or_default()),
        },
        _ => {
            let reason =
                format!("write either {name}=WEIGHT, or {name} with a new name or license");
            Err(Error::invalid(&flag, reason))
        }
    }
}

fn find_by_name<'a>(view: &'a LedgerView<'_>, text: &str) -> Result<&'a PublicCorpus, Error> {
    let corpora = view.ledger.charter().corpora.named().ok_or_else(unnamed_corpora)?;
    let (owner, name) = text.split_once('/').map_or((None, text), |it| (Some(it.0), it.1));
    let seat = |owner: &str| match super::Names::parse_seat(owner) {
        // It may have left.
        Some(seat) => Ok(seat),
        None => view.names.member(&view.ledger, owner).map(|member| member.seat),
    };
    let owner = owner.map(seat).transpose()?;
    let is_meant = |it: &&PublicCorpus| it.name == name && owner.is_none_or(|own| own == it.owner);
    let reason = match Vec::from_iter(corpora.iter().filter(is_meant))[..] {
        [corpus] => return Ok(corpus),
        [] => format!("no public corpus is called {text}; `neuroshard federation vote` lists them"),
        ref several => {
            let choices = several.iter().map(|it| format!("seat:{}/{name}", it.owner.0));
            let choices = Vec::from_iter(choices).join(" or ");
            format!("several members have a corpus {name}; write OWNER/{name}, such as {choices}")
        }
    };
    Err(Error::invalid(&named("corpus"), reason))
}

/// The dataset of the mixture that has the same tokens as the one in `dir`.
fn find_in_mixture(
    view: &LedgerView<'_>,
    downloads: &Downloads<'_>,
    dir: &Path,
) -> Result<Option<BlobRef>, Error> {
    let bundles = Vec::from_iter(view.ledger.sources().iter().map(|source| source.bundle));
    downloads.fetch_all(&bundles)?;
    let history = node_history(view.dir.path());
    // Unlike a bundle, this hash does not depend on the names of the input files.
    let hash = |dir: &Path| Manifest::load(dir).map(|manifest| manifest.dataset_hash());
    let own = hash(dir)?;
    Ok(bundles.into_iter().find(|it| hash(&history.bundle_dir(*it)).is_ok_and(|hash| hash == own)))
}

/// The change that gives `corpus` the `requested` labels, unless it has them.
fn new_labels(corpus: &PublicCorpus, requested: &RequestedCorpus) -> Option<DataChange> {
    let name = requested.name.clone().unwrap_or_else(|| corpus.name.clone());
    let license = requested.license.clone().or_else(|| corpus.license.clone());
    let is_new = name != corpus.name || license != corpus.license;
    is_new.then_some(DataChange::Labels { bundle: corpus.bundle, name, license })
}

/// Whether `owner` has another corpus than `own` with this name, or has proposed one.
fn is_name_used(ledger: &Ledger, owner: Seat, name: &str, own: BlobRef) -> bool {
    let corpora = &ledger.charter().corpora;
    let listed = corpora.named().unwrap_or_default().iter().filter(|it| it.owner == owner);
    let changes = ledger.proposals().backed_by(owner).map(|amendment| &amendment.data);
    let proposed =
        changes.filter(|it| it.owner(corpora) == Some(owner)).filter_map(|it| match it {
            DataChange::Offer(corpus) => Some((&corpus.name, corpus.bundle)),
            DataChange::Labels { bundle, name, .. } => Some((name, *bundle)),
            _ => None,
        });
    let mut used = listed.map(|corpus| (&corpus.name, corpus.bundle)).chain(proposed);
    used.any(|(used, bundle)| used == name && bundle != own)
}

fn name_in_use(name: &str) -> Error {
    let reason = format!("another corpus or proposal of its owner is called {name}");
    Error::invalid(&named("CorpusLabels::names"), reason)
}

fn unnamed_corpora() -> Error {
    let remedy = format!(
        "propose only {}, with a whole number. A successor has named corpora",
        named("data").with("PATH=WEIGHT")
    );
    Diagnostic::new("this federation's genesis file has no [[corpora]]").with_remedy(remedy).into()
}
