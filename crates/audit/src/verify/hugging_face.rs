//! Describes and verifies a Hugging Face model or adapter, in a directory or on the Hub.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::naming::named;
use neuroshard_formats::export::HfPart;
use neuroshard_model::Dims;
use neuroshard_run::hub;
use neuroshard_run::job::{Error, HfLocation, ModelSource, PathKind, Pretrained};
use neuroshard_train::weights::StoredWeights;

use super::Verification;
use super::VerifyOutcome::{Inconclusive, Invalid, NotCovered, Verified};

/// What the settings of a Hugging Face model say. Reading them downloads no weights of the model.
pub struct HuggingFaceSummary {
    /// Its absolute path, or `OWNER/MODEL@COMMIT`. An adapter follows its base after a plus sign.
    pub origin: String,
    pub dims: Dims,
    /// The length of the sequences that it was trained on, in tokens.
    pub context: usize,
    /// The size of the weight files that are on this machine.
    pub local_bytes: u64,
    /// Why it cannot read or write text, with the remedy.
    pub tokenizer_problem: Option<String>,
}

impl HuggingFaceSummary {
    pub fn read(name: &Path) -> Result<Self, Error> {
        let model = open(name)?;
        let weights = weight_files(&model.files.base, HfPart::Model)?;
        Ok(Self {
            origin: model.files.origin(),
            dims: model.dims()?,
            context: model.positions(),
            local_bytes: weights.iter().flat_map(|path| path.metadata()).map(|it| it.len()).sum(),
            tokenizer_problem: model.tokenizer_problem,
        })
    }
}

pub(super) fn verify_model(
    name: &Path,
    trusted: Option<Hash>,
    found: &mut Verification,
) -> Result<(), Error> {
    let model = open(name)?;
    let base = &model.files.base;
    if matches!(base, HfLocation::Hub(_))
        && !weight_files(base, HfPart::Model)?.iter().all(|path| path.exists())
    {
        let origin = model.files.origin();
        found.add(Inconclusive, format!("the weights of {origin} have not been downloaded"));
        return Ok(());
    }
    let has_checksums = compare_checksums(&model, found)?;
    match &model.tokenizer_problem {
        Some(problem) => found.add(NotCovered, format!("the tokenizer: {problem}")),
        None => found.add(Verified, "the tokenizer loads, and fits the model"),
    }
    let hashed = model.open_weights().and_then(|it| Ok((it.hash()?, it)));
    let Ok((hash, weights)) = hashed.map_err(|error| found.add_damage(name, error)) else {
        return Ok(());
    };
    if let Err(error) = weights.check_base() {
        found.add(Invalid, error.to_string());
    }
    let is_adapter = weights.dims().lora.is_some();
    found.add_fact("weights", hash);
    found.add(Verified, "every tensor has the shape that the settings imply, and is finite");
    let hashed = if is_adapter { "the adapter's weights" } else { "the weights" };
    match trusted {
        Some(trusted) if trusted == hash => {
            found.add(Verified, format!("{hashed} have the trusted hash"));
        }
        Some(trusted) => found.add(Invalid, format!("the hash of {hashed} is not {trusted}")),
        None if has_checksums => {}
        None => {
            let reason =
                format!("this format has no hashes; compare the one above with {}", named("trust"));
            found.add(NotCovered, format!("that {hashed} are unchanged: {reason}"));
        }
    }
    let others = "config.json, the tokenizer and the other files are unchanged";
    found.add(NotCovered, format!("that {others}: only weights are compared with hashes"));
    found.add(NotCovered, "how it was trained: it has no manifest");
    Ok(())
}

/// Compares the files that came from the Hub with their checksums. Returns whether all have one.
fn compare_checksums(model: &Pretrained, found: &mut Verification) -> Result<bool, Error> {
    let mut has_all = true;
    for (location, part) in model.files.parts() {
        for path in weight_files(location, part)? {
            let name = path.file_name().unwrap_or_default().display();
            match hub::matches_checksum(&path)? {
                Some(true) => found.add(Verified, format!("{name} has the Hub's SHA-256")),
                Some(false) => {
                    let remedy = "remove it, and it is downloaded again";
                    let blob = path.canonicalize().unwrap_or(path.clone());
                    found.add(Invalid, format!("{} has changed; {remedy}", blob.display()));
                }
                None => has_all = false,
            }
        }
    }
    Ok(has_all)
}

fn open(name: &Path) -> Result<Pretrained, Error> {
    match ModelSource::resolve(name)? {
        ModelSource::HuggingFace(files) => Pretrained::open(name, *files),
        ModelSource::Run | ModelSource::Member => {
            let kind = PathKind::detect(name)?;
            let problem = "but also has the files of a run or a member";
            Err(kind.refuse(name, problem).into())
        }
    }
}

fn weight_files(location: &HfLocation, part: HfPart) -> Result<Vec<PathBuf>, Error> {
    Ok(location.weight_files(part)?.iter().map(|name| location.dir().join(name)).collect())
}
