//! The auxiliary files of a Hugging Face model: chat template, stop tokens, license. They travel
//! with the checkpoints and are written back on export.
//!
//! Only files of known names do. Many other JSON files make some loader import code or read further
//! files, such as `processor_config.json`, `modules.json` or `tekken.json`.

use std::fs;
use std::path::Path;

use neuroshard_base::files;
use neuroshard_base::files::is_untrusted_link;
use neuroshard_data::{ADDED_TOKENS, CHAT_TEMPLATE, InputList, NAMED_TEMPLATES, SETTINGS_FILES};
use serde_json::{Map, Value};

use super::config::CONFIG_FILE;
use super::header::read_bounded;
use super::listing::{ADAPTER_CONFIG, BASE_HASH};
use super::tokenizer::{GENERATION_CONFIG, TOKENIZER_FILE};
use super::write::write_file;
use super::{Error, settings};

/// An auxiliary file, kept verbatim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptFile {
    /// Its name in a Hugging Face directory. Checkpoints have no subdirectories, so a named chat
    /// template has a plus sign in place of the slash.
    pub name: String,
    pub bytes: Vec<u8>,
}

impl KeptFile {
    /// Its name in a checkpoint.
    pub fn checkpoint_name(&self) -> String {
        if RENAMED.contains(&&self.name[..]) {
            format!("{PREFIX}{}", self.name)
        } else {
            self.name.clone()
        }
    }

    /// Whether it is a license or another legal notice.
    pub fn is_notice(&self) -> bool {
        is_notice(&self.name)
    }

    /// Whether the file at `path` in a model's directory is one that its users need: a setting, a
    /// part of the tokenizer, a chat template or a legal notice.
    pub fn is_essential(path: &str) -> bool {
        let file = Self { name: path.replace('/', "+"), bytes: Vec::new() };
        is_description(&file.name) && (file.is_understood() || is_notice(path) && file.name == path)
    }

    /// Whether PEFT reads the file `name` from the base model, whatever an adapter's copy says.
    /// These files have the context length and the stop tokens.
    pub fn is_base_setting(name: &str) -> bool {
        [CONFIG_FILE, GENERATION_CONFIG].contains(&name)
    }

    pub(super) fn is_understood(&self) -> bool {
        SETTINGS_FILES.contains(&&self.name[..])
            || [TOKENIZER_FILE, ADDED_TOKENS].contains(&&self.name[..])
            || COPIES_OF_VOCABULARY.contains(&&self.name[..])
            || self.template_name().is_some()
    }

    /// The name of the chat template that it holds, if any.
    pub(super) fn template_name(&self) -> Option<&str> {
        if self.name == CHAT_TEMPLATE {
            return Some("default");
        }
        let file = self.name.strip_prefix(NAMED_TEMPLATES)?.strip_prefix('+')?;
        file.strip_suffix(".jinja").filter(|name| !name.is_empty() && !name.contains(['.', '+']))
    }

    /// Writes it where transformers looks for it, as far as an export may have it. The others are
    /// this program's records, or came with a stranger's checkpoint.
    pub(super) fn write_into(&self, out: &Path) -> Result<(), Error> {
        if !Self::is_essential(&self.name) {
            return Ok(());
        }
        if settings::is_settings_file(&self.name) {
            return self.write_settings(out);
        }
        let Some(name) = self.template_name().filter(|_| self.name != CHAT_TEMPLATE) else {
            return write_file(out, &self.name, &self.bytes);
        };
        let dir = out.join(NAMED_TEMPLATES);
        fs::create_dir_all(&dir).map_err(Error::io("create", &dir))?;
        Ok(files::replace(&dir.join(format!("{name}.jinja")), &self.bytes)?)
    }

    /// The file keeps its bytes unless a setting is left out.
    fn write_settings(&self, out: &Path) -> Result<(), Error> {
        // Python's parser accepts more, so such a file could have any settings.
        let Ok(mut settings) = serde_json::from_slice::<Map<String, Value>>(&self.bytes) else {
            tracing::warn!("the export leaves out {}, which is not a JSON object", self.name);
            return Ok(());
        };
        let count = settings.len();
        settings::keep_exported(&self.name, &mut settings);
        if settings.len() == count {
            return write_file(out, &self.name, &self.bytes);
        }
        write_file(out, &self.name, format!("{:#}\n", Value::Object(settings)).as_bytes())
    }

    /// The file named `checkpoint_name` in a checkpoint. `None` if an import would not keep it: a
    /// checkpoint may come from a stranger, and an export must not pass on code.
    pub fn from_checkpoint(checkpoint_name: &str, bytes: Vec<u8>) -> Option<Self> {
        let name = checkpoint_name.strip_prefix(PREFIX).filter(|name| RENAMED.contains(name));
        let name = name.unwrap_or(checkpoint_name);
        is_description(name).then(|| Self { name: name.to_owned(), bytes })
    }
}

/// The files of a directory that are kept, and those that are not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeptFiles {
    /// Without `tokenizer.json`.
    pub files: Vec<KeptFile>,
    /// The files that are neither kept nor read as the model, each with the reason.
    pub left_out: Vec<String>,
    /// The settings of the model that those of its adapter have replaced.
    pub replaced: Vec<String>,
}

impl KeptFiles {
    /// Reads the auxiliary files of `dir`, skipping code, weights and other subdirectories than
    /// that of the chat templates.
    pub(super) fn read(dir: &Path) -> Result<Self, Error> {
        let mut names = files::list_names(dir)?;
        let templates = dir.join(NAMED_TEMPLATES);
        if templates.is_dir() && !templates.is_symlink() {
            names.retain(|name| name.split('+').next() != Some(NAMED_TEMPLATES));
            let inner = files::list_names(&templates)?;
            names.extend(inner.iter().map(|name| format!("{NAMED_TEMPLATES}/{name}")));
        }
        // Notices must not use up the limits.
        names.sort_by_cached_key(|name| (is_notice(name), name.clone()));
        let mut kept = Self::default();
        let mut total_bytes = 0;
        for name in names {
            let path = dir.join(&name);
            let is_model = name == TOKENIZER_FILE
                || [super::PROVENANCE_FILE, InputList::FILE].contains(&&name[..])
                || ADAPTER_FILES.contains(&&name[..])
                || [SOURCE_ADAPTER, super::MergedAdapter::FILE].contains(&&name[..])
                || name.ends_with(".safetensors")
                || name.ends_with(".safetensors.index.json");
            if is_model || name.starts_with('.') {
                continue;
            }
            let size_bytes = match fs::metadata(&path) {
                Ok(about) if about.is_file() => about.len(),
                _ => {
                    kept.left_out.push(format!("{name} (not a file)"));
                    continue;
                }
            };
            let why = match () {
                () if is_untrusted_link(&path) => Some("an untrusted symlink"),
                () if name != "README.md" && !KeptFile::is_essential(&name) => {
                    Some("code, weights, or of unknown kind")
                }
                () if total_bytes + size_bytes > MAX_BYTES => Some("too large"),
                () if kept.files.len() == MAX_FILES => Some("too many files"),
                () => None,
            };
            match why {
                Some(why) => kept.left_out.push(format!("{name} ({why})")),
                None => {
                    let bytes = read_bounded(&path, MAX_BYTES)?;
                    total_bytes += bytes.len() as u64;
                    kept.files.push(KeptFile { name: name.replace('/', "+"), bytes });
                }
            }
        }
        kept.files.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(kept)
    }
}

/// The contents of the file `name`.
pub(super) fn find<'a>(files: &'a [KeptFile], name: &str) -> Option<&'a [u8]> {
    files.iter().find(|file| file.name == name).map(|file| &file.bytes[..])
}

/// Whether a file of this name only describes a model: no code and no weights.
fn is_description(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-+ ".contains(c);
    let text = [".json", ".jinja", ".txt", ".md", ".model"].iter().any(|end| name.ends_with(end));
    name.len() <= MAX_NAME_BYTES
        && name.chars().all(plain)
        && !name.starts_with(PREFIX)
        && !name.starts_with('.')
        && !ADAPTER_FILES.contains(&name)
        && !name.ends_with(".index.json")
        && (text || is_notice(name))
}

fn is_notice(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default();
    let last = name.rsplit('.').next().unwrap_or_default();
    // As in `LICENSE`, `LICENSE.MIT` and `LICENSE.Apache-2.0`, but not `LICENSE.py`.
    let is_document = stem == name
        || !last.starts_with(char::is_lowercase)
        || ["txt", "md", "rst", "pdf", "html"].contains(&last);
    let is_legal = |word: &str| NOTICE_WORDS.iter().any(|it| word.eq_ignore_ascii_case(it));
    is_document && stem.split(['-', '_', ' ']).any(is_legal)
}

/// As in `LICENSE-MODEL`, `Notice` and `USE_POLICY.md`.
const NOTICE_WORDS: [&str; 8] =
    ["license", "licenses", "licence", "notice", "notices", "copying", "copyright", "policy"];
/// These repeat a part of `tokenizer.json`.
pub(super) const COPIES_OF_VOCABULARY: [&str; 3] = ["vocab.json", "merges.txt", "tokenizer.model"];
/// The `adapter_config.json` of an imported adapter. Only the export of an adapter uses it.
pub const SOURCE_ADAPTER: &str = "source_adapter_config.json";
/// These make transformers load another model.
const ADAPTER_FILES: [&str; 2] = [ADAPTER_CONFIG, BASE_HASH];
/// The prefix, in a checkpoint, of a file whose own name is reserved there.
const PREFIX: &str = "hf-";
/// Such files. The tokenizer in a checkpoint is the one that is used.
const RENAMED: &[&str] = &[TOKENIZER_FILE];
/// The maximum total size, since every checkpoint has a copy.
const MAX_BYTES: u64 = 64 << 20;
const MAX_FILES: usize = 64;
const MAX_NAME_BYTES: usize = 100;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn metadata_is_kept_and_code_is_not() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        for name in ["config.json", "chat_template.jinja", "LICENSE", "merges.txt", "README.md"] {
            fs::write(dir.join(name), name).unwrap();
        }
        let others =
            ["modeling_x.py", "pytorch_model.bin", "hf-config.json", "a\nb.json", "modules.json"];
        for name in others {
            fs::write(dir.join(name), "x").unwrap();
        }
        let silent = [".gitattributes", "model.safetensors", "tokenizer.json"];
        for name in silent {
            fs::write(dir.join(name), "x").unwrap();
        }
        fs::create_dir(dir.join("onnx")).unwrap();
        let kept = KeptFiles::read(dir).unwrap();
        let names: Vec<_> = kept.files.iter().map(|file| &file.name[..]).collect();
        assert_eq!(
            names,
            ["LICENSE", "README.md", "chat_template.jinja", "config.json", "merges.txt"]
        );
        assert_eq!(kept.left_out.len(), others.len() + 1, "{:?}", kept.left_out);
        for file in kept.files {
            let name = file.checkpoint_name();
            assert_eq!(KeptFile::from_checkpoint(&name, file.bytes.clone()), Some(file));
        }
    }

    #[test]
    fn symlinks_resolve_only_within_the_same_model() {
        let temp = tempfile::tempdir().unwrap();
        let cache = temp.path().join("model");
        let secret = temp.path().join("secret");
        let dir = cache.join("snapshots/1");
        fs::create_dir_all(&dir).unwrap();
        fs::create_dir(cache.join("blobs")).unwrap();
        let blob = format!("../../blobs/{}", "a".repeat(40));
        fs::write(dir.join(&blob), "{}").unwrap();
        fs::write(&secret, "secret").unwrap();
        symlink(blob, dir.join("config.json")).unwrap();
        symlink("config.json", dir.join("generation_config.json")).unwrap();
        symlink(&secret, dir.join("LICENSE")).unwrap();
        symlink("../../../secret", dir.join("README.md")).unwrap();
        symlink("../../blobs/../../secret", dir.join("merges.txt")).unwrap();
        fs::create_dir(dir.join(".git")).unwrap();
        fs::write(dir.join(".git/config"), "secret").unwrap();
        symlink(".git/config", dir.join("NOTICE")).unwrap();
        let kept = KeptFiles::read(&dir).unwrap();
        let names: Vec<_> = kept.files.iter().map(|file| &file.name[..]).collect();
        assert_eq!(names, ["config.json", "generation_config.json"]);
        assert_eq!(kept.left_out[2], "LICENSE (an untrusted symlink)");
        assert_eq!(kept.left_out.len(), 4);
    }

    #[test]
    fn code_in_a_checkpoint_is_not_exported() {
        for name in
            ["transformers.py", "LICENSE.py", "NOTICE.so", "hf-.envrc", "adapter_config.json"]
        {
            assert_eq!(KeptFile::from_checkpoint(name, Vec::new()), None, "{name}");
        }
    }
}
