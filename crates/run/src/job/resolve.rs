//! [`resolve`]: the one function that works out what a [`Request`] means.

use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::metrics::RunDir;

use super::conversion::ParentModel;
use super::request::{check_data, check_evaluation_text};
use super::{Error, Request, lora};

/// What a request is resolved for: a run, alone or on a pool, or a federation. A forecast has the
/// target of the command that it forecasts, and only prepares less.
pub trait Target {
    /// What the request then is.
    type Resolved;

    /// Makes the cheap checks of its own. Returns the job if that has begun already, because
    /// nothing is derived twice.
    fn begin(&mut self, request: &Request) -> Result<Option<Self::Resolved>, Error>;

    /// Whether it has trained weights even if the request names none.
    fn has_model(&self) -> bool {
        false
    }

    /// The run that starts now, and must keep its parent's checkpoint until then.
    fn starting_run(&self) -> Option<&RunDir> {
        None
    }

    /// Finds the text, and tokenizes it if that is due. Returns `request` with the pinned names of
    /// its text, and with its dataset as a setting.
    fn prepare_text(
        &mut self,
        request: &Request,
        parent: Option<&ParentModel>,
    ) -> Result<Request, Error>;

    /// Completes the settings of the `prepared` form of `request`.
    fn derive(
        self,
        request: &Request,
        prepared: Request,
        parent: Option<ParentModel>,
    ) -> Result<Self::Resolved, Error>;
}

/// Finds the model and the text of `request`, and derives its settings for `target`. Cheap checks
/// come first, since preparing the text can take hours.
pub fn resolve<T: Target>(request: &Request, mut target: T) -> Result<T::Resolved, Error> {
    request.data.iter().try_for_each(|path| check_data(path))?;
    request.eval.iter().try_for_each(|path| check_evaluation_text(path))?;
    if let Some(begun) = target.begin(request)? {
        return Ok(begun);
    }
    if request.from.is_none() && !target.has_model() {
        lora::check_from_scratch(&request.settings)?;
    }
    let open = |from| ParentModel::open(from, request.member_weights, target.starting_run());
    let parent = request.from.as_deref().map(open).transpose()?;
    let pinned = request.with_model_of(parent.as_ref().map(|parent| parent.origin.as_str()));
    let prepared = target.prepare_text(&pinned, parent.as_ref())?;
    target.derive(request, prepared, parent)
}

/// How much of its slow preparation a job gets while it is resolved. Every check whose inputs are
/// then at hand is made, so all commands agree on what they refuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreparationLevel {
    /// It downloads, tokenizes and converts: the job starts now.
    Everything,
    /// It only downloads, since the job will start on hosts with more cores and no internet access.
    Downloads,
    /// It downloads only a model's settings and tokenizer.
    Nothing,
    /// It tokenizes, since the defaults depend on the tokens. The job may be meant for another
    /// machine, and may lack its name and its data.
    Forecast {
        /// If set, the dataset is not opened, and is taken to have this many training sequences.
        sequences: Option<u64>,
    },
}

impl PreparationLevel {
    pub(super) fn is_forecast(self) -> bool {
        matches!(self, Self::Forecast { .. })
    }

    pub(super) fn tokenizes(self) -> bool {
        self == Self::Everything || self.is_forecast()
    }

    /// Whether the weights of a model on the Hub are downloaded.
    pub(super) fn downloads(self) -> bool {
        matches!(self, Self::Everything | Self::Downloads)
    }

    /// Fails with an `error` about the files on this machine. A forecast only warns of it.
    pub(super) fn refuse_here(self, error: Error) -> Result<(), Error> {
        if !self.is_forecast() {
            return Err(error);
        }
        tracing::warn!("this run could not start here: {}", error.diagnose().message());
        Ok(())
    }
}
