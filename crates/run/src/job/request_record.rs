//! What a run was asked to be, so that a later command resumes only the same job.
//!
//! The hash of a checkpoint's plan covers the data and the value of every setting. It cannot tell
//! whether `--from` still names the same model, or whether a command now leaves a setting out.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::format::Format;
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_base::{files, format};
use neuroshard_train as train;
use neuroshard_train::Parent;
use serde::{Deserialize, Serialize};

use super::inputs::newest_checkpoint;
use super::model::{HfFiles, HfLocation, ModelSource, is_member_origin};
use super::{Error, Request, ResumeMode, free_name};
use crate::config::GivenSettings;

/// The contents of `request.json` in a run's directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestRecord {
    /// What the command chose that affects results: the keys of settings, and some flags.
    chosen: BTreeSet<String>,
    /// The model as the command named it.
    from: Option<String>,
    /// Its [`fingerprint`], if it is a Hugging Face model.
    fingerprint: Option<Hash>,
}

impl RequestRecord {
    /// The record of a new run. `pretrained` are the files of its model.
    pub fn new(request: &Request, pretrained: Option<&HfFiles>) -> Result<Self, Error> {
        Ok(Self {
            chosen: request.choices()?,
            from: request.from.as_ref().map(|from| from.display().to_string()),
            fingerprint: pretrained.map(fingerprint).transpose()?,
        })
    }

    /// The run does not depend on its record, so a failure is only a warning.
    pub fn write(&self, run: &Path) {
        let path = run.join(FILE);
        let text = FORMAT.to_text(self).unwrap_or_default();
        files::optional(&path, || files::replace(&path, text.as_bytes()));
        files::keep(&path);
    }

    /// The record of a run. It is empty if the run has lost it, or was killed before it had one.
    fn read(run: &RunDir) -> Result<Self, Diagnostic> {
        let path = run.path().join(FILE);
        let Ok(bytes) = files::read_regular(&path, MAX_BYTES) else { return Ok(Self::default()) };
        FORMAT.parse(&bytes).or_else(|error| match error {
            format::Error::Version(_) => Err(error.in_file(&path)),
            format::Error::Damaged(_) => {
                let problem = error.in_file(&path);
                tracing::warn!("{problem}; this command is compared only with the run's settings");
                Ok(Self::default())
            }
        })
    }
}

impl Request {
    /// Checks that this command asks for the job in `run`, whose first weights came from `origin`
    /// and `parent`. That model need not exist any more, nor the Hub be within reach.
    pub(super) fn check_same_request(
        &self,
        run: &RunDir,
        origin: Option<&str>,
        parent: Option<Parent>,
    ) -> Result<(), Error> {
        let record = RequestRecord::read(run)?;
        let dir = run.path().display();
        let refuse = |problem: String| {
            let remedy = format!(
                "for a new run, use {out} {}; to continue this one, use {resume} {}",
                quote(free_name(run.path())),
                quote(run.path()),
                out = named("out"),
                resume = named("resume")
            );
            Err(Diagnostic::new(problem).with_remedy(remedy).into())
        };
        if let Some(from) = &self.from {
            let from_name = from.display();
            let Some((origin, parent)) = origin.zip(parent) else {
                return refuse(format!("{dir} began with random weights, not with {from_name}"));
            };
            if !is_same_model(from, origin, parent, &record)? {
                return refuse(format!(
                    "{from_name}: not the model that {dir} began with ({origin}); it has changed, \
                     or it is another one"
                ));
            }
        }
        // Without the run, such a command would start one, and both must give the same result.
        let describes_job = self.resume == ResumeMode::IfPresent
            && (self.from.is_some() || self.settings.path.is_some() || !self.data.is_empty());
        let left_out = Vec::from_iter(
            record.chosen.difference(&self.choices()?).map(|it| describe_choice(it)),
        );
        if describes_job && !left_out.is_empty() {
            let left_out = left_out.join(", ");
            return refuse(format!("{dir} began with {left_out}, which this command leaves out"));
        }
        Ok(())
    }

    /// See [`RequestRecord::chosen`]. The data and the length have checks of their own, so it does
    /// not matter in which way they are given.
    fn choices(&self) -> Result<BTreeSet<String>, Error> {
        let mut keys = GivenSettings::new(&self.settings)?.config.given;
        keys.retain(|key| train::is_part_of_job(key) && !key.starts_with("data."));
        if keys.remove("train.tokens") | keys.remove("train.steps") | self.length.is_some() {
            keys.insert("a length".into());
        }
        // These words are stored, so they never change. `describe_choice` shows them.
        let options = [
            ("--from", self.from.is_some()),
            ("--subset", self.hub.subset.is_some()),
            ("--split", self.hub.split.is_some()),
            ("named columns", self.text.columns.is_some()),
            ("--keep-duplicates", self.text.keep_duplicates),
        ];
        keys.extend(options.into_iter().filter(|(_, is_given)| *is_given).map(|it| it.0.into()));
        Ok(keys)
    }
}

/// An entry of [`RequestRecord::chosen`], for a message.
fn describe_choice(stored: &str) -> String {
    match stored {
        "--from" => named("from").to_string(),
        "--subset" => named("subset").to_string(),
        "--split" => named("split").to_string(),
        "--keep-duplicates" => named("keep_duplicates").to_string(),
        key => key.to_owned(),
    }
}

/// Whether `from` names the model that a run with this `origin`, `parent` and `record` began with.
fn is_same_model(
    from: &Path,
    origin: &str,
    parent: Parent,
    record: &RequestRecord,
) -> Result<bool, Error> {
    let known_names = [Some(origin), record.from.as_deref()].into_iter().flatten();
    let has_same_name = known_names.map(PathBuf::from).any(|name| name == from);
    // `launch` has pinned the name that its user repeats, and the branch may have moved since then.
    let repositories = origin.split('+').map(|name| name.split('@').next().unwrap_or(name));
    let is_unpinned = from.to_string_lossy().split('+').eq(repositories);
    if (has_same_name || is_unpinned) && !from.exists() {
        return Ok(true);
    }
    let compare = || -> Result<bool, Error> {
        Ok(match ModelSource::resolve(from)? {
            // Its model changes with every round.
            ModelSource::Member => is_member_origin(origin, from),
            ModelSource::HuggingFace(files) if record.fingerprint.is_none() => {
                files.origin() == origin
            }
            ModelSource::HuggingFace(files) => record.fingerprint == Some(fingerprint(&files)?),
            ModelSource::Run => match newest_checkpoint(from)? {
                None => has_same_name,
                Some((path, newest)) => {
                    // The parent's run may have gone on since then.
                    let has_advanced = path != from && newest.progress.step > parent.step;
                    newest.plan_hash == parent.plan
                        && (has_advanced || newest.state_hash == parent.state)
                }
            },
        })
    };
    // What is left of the model may be unreadable.
    compare().or_else(|error| if has_same_name { Ok(true) } else { Err(error) })
}

/// Tells Hugging Face models apart, wherever they are stored. It reads only samples of the weights,
/// because it guards against mistakes, and every start of a job pays for it.
fn fingerprint(model: &HfFiles) -> Result<Hash, Error> {
    let mut hasher = Hasher::new(Domain::CheckpointData);
    for (location, part) in model.parts() {
        let HfLocation::Local(dir) = location else {
            hasher.update(location.name_as_base().revision.unwrap_or_default().as_bytes());
            continue;
        };
        for path in location.weight_files(part)?.into_iter().map(|name| dir.join(name)) {
            let samples = files::retry(&path, || read_samples(&path));
            hasher.update(&samples.map_err(files::Error::new("read", &path))?);
        }
    }
    Ok(hasher.finish())
}

/// Evenly spaced parts of a file.
fn read_samples(path: &Path) -> std::io::Result<Vec<u8>> {
    let file = files::open_regular(path)?;
    let spacing = file.metadata()?.len() / SAMPLES;
    let mut sample = vec![0; spacing.min(SAMPLE_BYTES) as usize];
    let mut all = Vec::new();
    for index in 0..SAMPLES {
        file.read_exact_at(&mut sample, index * spacing)?;
        all.extend_from_slice(&sample);
    }
    Ok(all)
}

const FILE: &str = "request.json";
const FORMAT: Format = Format::json(1, &[]);
const MAX_BYTES: u64 = 1 << 20;
/// So many that some are in the attention weights, which may be all that a merged adapter changes.
const SAMPLES: u64 = 256;
const SAMPLE_BYTES: u64 = 1024;
