//! The recipe of a dataset: everything that determines its root.

use std::ops::Deref;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::format::Fields;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use super::version_2;
use crate::preparation::attribution::sum_attributions;
use crate::preparation::inputs::without_extension;
use crate::version_3::recipe as version_3;
use crate::{Attribution, InputList, InputSummary, Manifest, Options};

/// The hash of every input of a preparation, and every option.
///
/// With the same files, [`Preparation::from_recipe`](crate::Preparation::from_recipe) gives the
/// same root on any machine. So it holds nothing about the machine: no path, time or thread count.
///
/// It keeps the JSON that it was read from, which alone is hashed and written again. So its
/// [contents](RecipeContents) can only be read.
#[derive(Clone, Debug)]
pub struct Recipe {
    contents: Arc<RecipeContents>,
    hash: Hash,
    stored: Arc<Stored>,
}

/// The fields of a [`Recipe`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecipeContents<O = Options> {
    /// The version of the datasets that it gives.
    pub version: u32,
    /// The last part of the path that the user named, without its extension. It is empty if there
    /// were several.
    pub name: String,
    /// The options, without their paths. Those that follow from a tokenizer's files are filled in.
    pub options: O,
    /// The hash of the given tokenizer, with the special tokens that its template has added. `None`
    /// if it is trained on the inputs.
    pub tokenizer: Option<Hash>,
    /// The hash of the given tokenizer's chat template and of its variables, if it has one.
    pub template: Option<Hash>,
    /// Names its [`InputList`].
    pub inputs: InputSummary,
    /// The licences and sources that the dataset's creator has stated.
    pub attributions: Vec<Attribution>,
}

#[derive(Debug)]
enum Stored {
    Json(Value),
    /// Versions 2 and 3, as exports publish them: in the layout of version 4, with their options.
    Version3(Value, version_3::Options),
    /// Versions 2 and 3, which list their inputs and have their names.
    WithNames(version_3::Recipe, InputList),
}

impl Recipe {
    /// The recipe with these `contents`, as this release writes it.
    pub fn new(contents: RecipeContents) -> Self {
        let contents = RecipeContents { version: Manifest::VERSION, ..contents };
        let json = json!(contents);
        Self::from_parts(contents, Stored::Json(json))
    }

    fn from_parts(contents: RecipeContents, stored: Stored) -> Self {
        let hash = match &stored {
            Stored::Json(json) | Stored::Version3(json, _) => hash_json(Domain::Preparation, json),
            Stored::WithNames(recipe, _) => recipe.hash(),
        };
        Self { contents: Arc::new(contents), hash, stored: Arc::new(stored) }
    }

    /// That of a dataset of `version` 2 or 3.
    pub(crate) fn with_names(version: u32, recipe: version_3::Recipe) -> Self {
        let inputs = &recipe.inputs;
        let list = InputList::new(inputs.iter().map(|it| it.without_name()).collect());
        let options = recipe.options.convert();
        // The name of an input begins with the last part of what the user has named.
        let mut folders = inputs.iter().map(|it| it.name.split_once('/').map(|(first, _)| first));
        let name = match (&options.hub, folders.next().flatten(), &inputs[..]) {
            (Some(hub), ..) => hub.name(),
            (_, Some(first), _) if folders.all(|other| other == Some(first)) => first,
            (_, None, [only]) => without_extension(&only.name),
            _ => "",
        };
        let stated = inputs.iter().map(|it| (&it.licence[..], &it.source[..], it.file.bytes));
        let contents = RecipeContents {
            version,
            name: name.to_owned(),
            tokenizer: recipe.tokenizer,
            template: recipe.template,
            inputs: list.summary(),
            attributions: sum_attributions(stated),
            options,
        };
        Self::from_parts(contents, Stored::WithNames(recipe, list))
    }

    fn from_json(json: Value) -> serde_json::Result<Self> {
        match json.get("version").map(u32::deserialize).transpose()? {
            None => Ok(Self::with_names(version_3::VERSION, serde_json::from_value(json)?)),
            Some(Manifest::VERSION) => {
                Ok(Self::from_parts(RecipeContents::deserialize(&json)?, Stored::Json(json)))
            }
            Some(version_2::VERSION | version_3::VERSION) => {
                let mut read = RecipeContents::<Fields>::deserialize(&json)?;
                let hub = serde_json::from_value(read.options.remove("hub").unwrap_or_default())?;
                let own: version_3::Options = serde_json::from_value(read.options.into())?;
                let RecipeContents { version, name, tokenizer, template, inputs, .. } = read;
                let options = Options { hub, ..own.convert() };
                let attributions = read.attributions;
                let contents = RecipeContents {
                    version,
                    name,
                    options,
                    tokenizer,
                    template,
                    inputs,
                    attributions,
                };
                Ok(Self::from_parts(contents, Stored::Version3(json, own)))
            }
            Some(other) => Err(Error::custom(format!("no recipe has version {other}"))),
        }
    }

    /// Identifies the preparation: `docs/internals/datasets.md`, section 4.
    pub fn hash(&self) -> Hash {
        self.hash
    }

    /// Whether the inputs are chats.
    pub fn has_chats(&self) -> bool {
        self.inputs.chats
    }

    /// Whether it can prepare its dataset again. That of version 2 has only the inputs.
    pub fn is_complete(&self) -> bool {
        self.version != version_2::VERSION
    }

    /// Whether it has the names of its inputs, which its dataset's root then covers.
    pub fn has_names(&self) -> bool {
        self.own_list().is_some()
    }

    /// The recipe that may be published. It gives the same tokens, and the same root unless this
    /// one [has names](Self::has_names).
    #[must_use]
    pub fn without_names(&self) -> Self {
        let Stored::WithNames(recipe, _) = &*self.stored else { return self.clone() };
        let own = version_3::Options { hub: None, ..recipe.options.clone() };
        let mut json = json!(*self.contents);
        json["options"] = json!(own);
        json["options"]["hub"] = json!(self.options.hub);
        Self::from_parts((*self.contents).clone(), Stored::Version3(json, own))
    }

    /// The same without the name of its corpus. That gives another root.
    #[must_use]
    pub fn anonymous(&self) -> Self {
        let public = self.without_names();
        let mut json = json!(public);
        json["name"] = "".into();
        Self::from_json(json).unwrap_or(public)
    }

    /// The list of its inputs, if that is not in a file of its own.
    pub fn own_list(&self) -> Option<&InputList> {
        match &*self.stored {
            Stored::WithNames(_, list) => Some(list),
            _ => None,
        }
    }

    /// The names of its inputs, if it [has them](Self::has_names).
    pub(crate) fn input_names(&self) -> impl Iterator<Item = &str> {
        let inputs = match &*self.stored {
            Stored::WithNames(recipe, _) => &recipe.inputs[..],
            _ => &[],
        };
        inputs.iter().map(|input| &input.name[..])
    }

    /// Its true options, if it is older than version 4.
    pub(crate) fn options_of_version_3(&self) -> Option<&version_3::Options> {
        match &*self.stored {
            Stored::Json(_) => None,
            Stored::Version3(_, options) => Some(options),
            Stored::WithNames(recipe, _) => Some(&recipe.options),
        }
    }

    /// What the frozen preparation takes, if it is older than version 4. `list` has its inputs.
    pub(crate) fn to_version_3(&self, list: &InputList) -> Option<version_3::Recipe> {
        if let Stored::WithNames(recipe, _) = &*self.stored {
            return Some(recipe.clone());
        }
        let inputs = list.entries().iter().map(|it| version_3::InputEntry::with_name(it, ""));
        Some(version_3::Recipe {
            options: self.options_of_version_3()?.clone(),
            tokenizer: self.tokenizer,
            template: self.template,
            inputs: inputs.collect(),
        })
    }
}

impl Deref for Recipe {
    type Target = RecipeContents;

    fn deref(&self) -> &RecipeContents {
        &self.contents
    }
}

impl PartialEq for Recipe {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash
    }
}

impl Eq for Recipe {}

impl Serialize for Recipe {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &*self.stored {
            Stored::Json(json) | Stored::Version3(json, _) => json.serialize(serializer),
            Stored::WithNames(recipe, _) => recipe.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Recipe {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_json(Value::deserialize(deserializer)?).map_err(Error::custom)
    }
}

/// The hash of `json` in canonical form: with sorted keys, and without spaces.
pub(super) fn hash_json(domain: Domain, json: &Value) -> Hash {
    let mut json = json.clone();
    json.sort_all_objects();
    Hash::digest(domain, json.to_string().as_bytes())
}
