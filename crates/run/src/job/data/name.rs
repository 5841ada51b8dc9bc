//! How text is named: as a path or as `OWNER/DATASET[@REVISION][:SUBSET[:SPLIT]]`, and as a corpus
//! of a mixture with `=WEIGHT` after either. A path that exists is never taken apart.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::shell::quote;
use neuroshard_data as data;
use neuroshard_data::whole_weights;

use super::{HubSelection, cache};
use crate::hub;
use crate::hub::HubName;
use crate::job::Error;

/// Text that becomes one dataset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedCorpus {
    /// Files and directories, or one dataset: a prepared one, or one on the Hub.
    pub names: Vec<PathBuf>,
    /// Its share of the training sequences, relative to the others.
    pub weight: u32,
}

impl NamedCorpus {
    /// One corpus for each of `arguments` if they have weights, and otherwise one for all.
    pub fn from_arguments(arguments: &[PathBuf]) -> Result<Vec<Self>, Error> {
        let parts = Vec::from_iter(arguments.iter().map(|it| split_weight(it)));
        let weights = Vec::from_iter(parts.iter().filter_map(|(_, weight)| *weight));
        if weights.is_empty() {
            let all = Self { names: arguments.to_vec(), weight: 1 };
            return Ok(Vec::from_iter((!arguments.is_empty()).then_some(all)));
        }
        for (name, weight) in &parts {
            let problem = match weight {
                None => "has no weight, but other corpora have one",
                Some(weight) if *weight > 0.0 && weight.is_finite() => continue,
                Some(_) => "needs a weight above 0",
            };
            let remedy = format!("write {}=WEIGHT, or leave it out", quote(name));
            let problem = format!("{} {problem}", quote(name));
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        let names = parts.into_iter().map(|(name, _)| vec![name.to_owned()]);
        let weighted = names.zip(whole_weights(&weights)?);
        Ok(weighted.map(|(names, weight)| Self { names, weight }).collect())
    }

    /// Those of the `settings`, if any of them has yet to be prepared.
    pub fn from_settings(settings: &data::Config) -> Vec<Self> {
        // Opening the dataset refuses these two together, and a weight of 0.
        let is_valid = (settings.dir.is_none() || settings.mixture.is_empty())
            && settings.mixture.iter().all(|it| it.weight > 0);
        if !is_valid || !settings.dirs().any(is_raw_setting) {
            return Vec::new();
        }
        let weights = settings.mixture.iter().map(|it| it.weight).chain([1]);
        let corpus = |(dir, weight): (&Path, _)| Self { names: vec![dir.to_owned()], weight };
        settings.dirs().zip(weights).map(corpus).collect()
    }

    /// Its dataset, if it is prepared already.
    pub fn prepared_dir(&self) -> Option<&Path> {
        prepared_dir(&self.names)
    }
}

/// The dataset that `names` consist of, if it is prepared.
pub(super) fn prepared_dir(names: &[PathBuf]) -> Option<&Path> {
    match names {
        [dir] if data::is_prepared(dir) => Some(dir),
        _ => None,
    }
}

/// Whether a setting with this `path` names text that has yet to be prepared. Its name on the Hub
/// needs a revision or a subset, since a config file may name a dataset of another machine.
pub(super) fn is_raw_setting(path: &Path) -> bool {
    let is_on_hub = hub_dataset(path).is_some() && path.to_string_lossy().contains(['@', ':']);
    // One that has lost its manifest is reported when it is opened.
    let is_dataset = data::is_prepared(path) || path.join("shard-000000.tokens").is_file();
    is_on_hub || files::exists(path) && !is_dataset && !cache::contains(path)
}

/// The text that `argument` names, and its weight if it has one.
pub fn split_weight(argument: &Path) -> (&Path, Option<f64>) {
    let is_text = |name: &Path| files::exists(name) || hub_dataset(name).is_some();
    match split_at_number(argument).filter(|(name, _)| !files::exists(argument) && is_text(name)) {
        Some((name, weight)) => (name, Some(weight)),
        None => (argument, None),
    }
}

/// What `argument` has before its last `=`, if a number such as `3`, `0.7` or `1/3` follows that.
pub(crate) fn split_at_number(argument: &Path) -> Option<(&Path, f64)> {
    let bytes = argument.as_os_str().as_bytes();
    let equals = bytes.iter().rposition(|&byte| byte == b'=')?;
    let number = str::from_utf8(&bytes[equals + 1..]).ok()?;
    let (part, whole) = number.split_once('/').unwrap_or((number, "1"));
    let weight = part.parse::<f64>().ok()? / whole.parse::<f64>().ok()?;
    Some((Path::new(OsStr::from_bytes(&bytes[..equals])), weight))
}

/// `argument`, which may have a weight, with its dataset on the Hub at this `commit`.
pub(super) fn at_commit(argument: &Path, commit: &str) -> PathBuf {
    let Some(name) = hub_dataset(split_weight(argument).0) else { return argument.to_owned() };
    let rest = &argument.to_string_lossy()[name.to_string().len()..];
    format!("{}{rest}", name.at_commit(commit)).into()
}

/// A part of a dataset on the Hub.
#[derive(Clone, Debug)]
pub(super) struct HubText {
    pub name: HubName,
    pub selection: HubSelection,
}

impl HubText {
    /// The one that `path` names. `default` has the subset and the split that it leaves open.
    pub fn parse(path: &Path, default: &HubSelection) -> Option<Self> {
        let mut parts = path.to_str()?.splitn(3, ':');
        let first = parts.next().filter(|it| !hub::is_like_path(it) && !files::exists(path))?;
        let name = HubName::from_path(first.as_ref())?;
        let mut next = || parts.next().filter(|it| !it.is_empty()).map(str::to_owned);
        let subset = next().or(default.subset.clone());
        let split = next().or(default.split.clone());
        Some(Self { name, selection: HubSelection { subset, split } })
    }

    /// The one that `names` consist of, if they have one.
    pub fn find(names: &[PathBuf], default: &HubSelection) -> Result<Option<Self>, Error> {
        match names.iter().find_map(|name| Self::parse(name, default)) {
            Some(Self { name, .. }) if names.len() > 1 => {
                let reason = format!(
                    "{name} is not a path here, and a dataset on the Hub is a corpus of its own; \
                     to train on several, give each a weight, as in {name}=0.7"
                );
                Err(Error::invalid("DATA", reason))
            }
            text => Ok(text),
        }
    }
}

/// The dataset on the Hub that `path` names. An existing path wins.
pub fn hub_dataset(path: &Path) -> Option<HubName> {
    HubText::parse(path, &HubSelection::default()).map(|text| text.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weight_follows_the_last_equals_sign_unless_the_whole_path_exists() {
        let temp = tempfile::tempdir().unwrap();
        let path = |name: &str| temp.path().join(name);
        for name in ["year", "year=2020", "lang=en"] {
            std::fs::create_dir(path(name)).unwrap();
        }
        let parse = |names: &[&str]| {
            let found =
                NamedCorpus::from_arguments(&Vec::from_iter(names.iter().map(|it| path(it))));
            found.ok().map(|all| Vec::from_iter(all.into_iter().map(|it| (it.names, it.weight))))
        };
        let plain = vec![path("year=2020"), path("lang=en")];
        assert_eq!(parse(&["year=2020", "lang=en"]), Some(vec![(plain, 1)]));
        let weighted = vec![(vec![path("year=2020")], 3), (vec![path("lang=en")], 1)];
        assert_eq!(parse(&["year=2020=0.75", "lang=en=1/4"]), Some(weighted));
        for bad in ["lang=en", "lang=en=0", "lang=en=-1", "lang=en=nan", "lang=en=1/0"] {
            assert_eq!(parse(&["year=1", bad]), None, "{bad}");
        }
    }

    #[test]
    fn a_name_on_the_hub_keeps_its_part_and_its_weight_when_it_is_pinned() {
        let default = HubSelection { subset: Some("en".into()), split: None };
        let text = HubText::parse("lab/web@v1::test".as_ref(), &default).unwrap();
        assert_eq!(text.selection, HubSelection { split: Some("test".into()), ..default });
        assert_eq!(at_commit("lab/web@v1:de=0.5".as_ref(), "ab"), Path::new("lab/web@ab:de=0.5"));
    }
}
