//! Generates the config reference, docs/reference/configuration.md, from the config types: keys
//! from serde, descriptions from doc comments, defaults from `Default`.
//!
//! A default that is not a value of the field's type (because it depends on the preset or the
//! machine) is given in the last sentence of the doc comment, after `Default: `.

mod key;

use key::{Key, described};
use neuroshard_model::PRESETS;
use neuroshard_page::format_count;
use neuroshard_train::is_part_of_job;

use super::sections::{RUN_SECTIONS, Section};
use super::size::preset_dims;

/// The whole reference, in Markdown.
pub fn reference() -> String {
    let mut text = BEFORE.to_owned();
    text.push_str(&format!("\n## Config files\n\n{}\n", contents(RUN_SECTIONS.iter())));
    for section in RUN_SECTIONS {
        let name = section.name();
        describe(&mut text, &section.heading(), section, |key| {
            Some(is_part_of_job(&format!("{name}.{key}")))
        });
        if name == "model" {
            presets(&mut text);
        }
    }
    super::describe_files(&mut text);
    link_pages(&text)
}

/// Turns the paths of other pages, which doc comments give from the root, into links from
/// docs/reference/. A page's title follows from its file name.
fn link_pages(text: &str) -> String {
    let mut parts = text.split("docs/");
    let mut linked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once(".md") {
            Some((page, rest)) if !page.contains(char::is_whitespace) => {
                let name = page.rsplit('/').next().unwrap_or(page);
                let title = capitalize(&name.replace('-', " "));
                linked.push_str(&format!("[{title}](../{page}.md){rest}"));
            }
            _ => linked.extend(["docs/", part]),
        }
    }
    linked
}

/// The table of contents.
pub(super) fn contents<'a>(sections: impl Iterator<Item = &'a Section>) -> String {
    sections.map(|s| format!("[`{}`](#{})", s.heading(), s.name())).collect::<Vec<_>>().join(" ")
}

/// Writes the reference of one table: its summary, keys and keywords.
pub(super) fn describe(
    text: &mut String,
    heading: &str,
    section: &Section,
    decides: impl Fn(&str) -> Option<bool>,
) {
    let schema = section.schema().to_value();
    text.push_str(&format!("\n### `{heading}`\n\n{}\n\n", about(&described(&schema))));
    let keys = section
        .keys()
        .into_iter()
        .map(|name| (name, Key::from_schema(&schema["properties"][name])));
    let keys: Vec<_> = keys.collect();
    let decides_any = keys.iter().any(|(name, _)| decides(name).is_some());
    let (head, line) = if decides_any { (" affects results |", "---|") } else { ("", "") };
    text.push_str(&format!(
        "| key | type | default |{head} description |\n|---|---|---|{line}---|\n"
    ));
    for (name, key) in &keys {
        let results = match decides(name) {
            Some(true) => " yes |",
            Some(false) => " |",
            None => "",
        };
        let kind = &key.kind;
        let default = &key.default;
        let meaning = key.meaning.replace('|', "\\|");
        text.push_str(&format!("| `{name}` | {kind} | {default} |{results} {meaning} |\n"));
    }
    for (name, key) in keys.iter().filter(|(_, key)| !key.words.is_empty()) {
        text.push_str(&format!("\n`{name}` is one of\n\n"));
        for (word, meaning) in &key.words {
            text.push_str(&format!("* `{word}`: {meaning}\n"));
        }
    }
}

/// A table's doc comment without the leading name.
fn about(documentation: &str) -> String {
    let named = documentation.starts_with("`[");
    let said = documentation.split_once(": ").filter(|_| named).map_or(documentation, |(_, s)| s);
    capitalize(said)
}

fn capitalize(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(|c| c.to_uppercase().to_string()).unwrap_or_default();
    first + letters.as_str()
}

/// The presets, with their dimensions.
fn presets(text: &mut String) {
    text.push_str(
        "\nPresets:\n\n| preset | width | layers | heads | kv_heads | head_dim | ffn | vocab | \
         parameters |\n|---|--:|--:|--:|--:|--:|--:|--:|--:|\n",
    );
    for preset in PRESETS {
        let Some(dims) = preset_dims(preset.name) else { continue };
        let extents = [
            dims.width,
            dims.layers,
            dims.heads,
            dims.kv_heads,
            dims.head_dim,
            dims.ffn,
            dims.vocab,
        ];
        let extents: Vec<_> = extents.iter().map(usize::to_string).collect();
        let name = preset.name;
        let parameters = format_count(dims.parameters());
        text.push_str(&format!("| `{name}` | {} | {parameters} |\n", extents.join(" | ")));
    }
}

const BEFORE: &str = r#"# Configuration

This page lists every table and key of config files (`neuroshard train` and others) and
genesis files. `neuroshard settings` generates it from the code.

Files are TOML. Every key has a default, so an empty file is a valid config file. For example:

```toml
[run]
dir = "runs/books"

[model]
preset = "tiny"
recompute = true

[data]
dir = "data/books"

[train]
steps = 1000
seq_len = 512

[optim]
lr = 1e-3
schedule = "wsd"
```

The file overrides the defaults, and `--set section.key=value` overrides the file. `--set` can be
repeated (the last one wins), and strings need no quotes there: `--set model.size=30m`. Unknown
keys and tables are errors. All errors are reported at once, each with its file, line and key.

A `model.size` or a new `model.preset` discards the sizes of a file, another run or a command's
defaults; `train.steps` and `train.tokens` replace each other in the same way. A command
rejects a `--set` that it does not use, or that one of its flags would override.

`neuroshard plan --config run.toml --json` validates a config file, and prints the complete settings
under the key `config`. Every run saves them as `config.toml` in its directory.
That file begins with the `version` of its format, which your own files may leave out.
[Default hyperparameters](../internals/default-hyperparameters.md) explains those that are derived.

A *keyword* is one of the values listed below its table. In a file, keywords, strings and paths need
double quotes. A key marked *yes* under *affects results* is part of the job: it determines the
weights, and a run can be resumed only with the same value. All other keys may change on resume.
They affect time, memory, paths or logging, and the result stays bitwise identical.
"#;

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::{Domain, Hash};
    use neuroshard_train::Plan;

    use super::*;
    use crate::config::RunConfig;
    use crate::config::genesis::GENESIS_SECTIONS;

    /// The tables of a run and of the outer loop.
    fn tables() -> impl Iterator<Item = &'static Section> {
        let is_outer = |s: &&Section| ["outer", "codec", "aggregate"].contains(&s.name());
        RUN_SECTIONS.iter().chain(GENESIS_SECTIONS.iter().filter(is_outer))
    }

    #[test]
    fn every_key_is_fully_documented() {
        for section in tables() {
            let schema = section.schema().to_value();
            let known: Vec<_> = schema["properties"].as_object().expect("keys").keys().collect();
            assert_eq!(known.len(), section.keys().len(), "{}: {known:?}", section.name());
            for name in section.keys() {
                let schema = &schema["properties"][name];
                let key = Key::from_schema(schema);
                let place = format!("{}.{name}", section.name());
                assert!(!key.kind.is_empty(), "{place}: its type is unknown: {schema}");
                assert!(key.meaning.ends_with('.'), "{place}: {}", key.meaning);
                assert!(!key.default.is_empty(), "{place}: its default is not documented");
                // A default in both the doc comment and the code would appear twice.
                let told_twice = key.meaning.contains("Default")
                    || !schema["default"].is_null() && described(schema).contains("Default");
                assert!(!told_twice, "{place}: {}", described(schema));
                for (word, meaning) in &key.words {
                    assert!(meaning.ends_with('.'), "{place}: {word}: {meaning}");
                }
                // Inline tables are shown by an example in the key's own description.
                let inside = key.meaning.contains("`[{ ");
                assert_eq!(key.kind.contains("table"), inside, "{place} has no table of its own");
            }
        }
    }

    #[test]
    fn keys_that_affect_results_are_marked() {
        let text = reference();
        let row = |key: &str| {
            let row = text.lines().find(|line| line.starts_with(&format!("| `{key}` |")));
            row.unwrap_or_else(|| panic!("no {key}")).to_owned()
        };
        for key in ["preset", "kv_heads", "profile", "shards", "steps", "betas", "mixture"] {
            assert!(row(key).contains("| yes |"), "{}", row(key));
        }
        for key in ["recompute", "threads", "zero", "eval_every", "tensorboard"] {
            assert!(!row(key).contains("| yes |"), "{}", row(key));
        }
        assert!(row("70b").contains("| 8448 | 90 | 66 | 22 | 128 |"), "{}", row("70b"));
        assert!(row("nano").ends_with("| 3,934,656 |"), "{}", row("nano"));
    }

    /// The job hash of a config with these settings, if they are valid.
    fn job_hash(sets: &[String]) -> Option<Hash> {
        let config = RunConfig::from_text("test", "", sets).ok()?;
        // Stands in for a directory with different data.
        let dir = config.data.first_dir().unwrap_or("".as_ref());
        let data = Hash::digest(Domain::Dataset, dir.to_str()?.as_bytes());
        Plan::new(&config.parts(), data).ok().map(|plan| plan.hash)
    }

    #[test]
    fn every_key_changes_the_hash_of_the_job_or_is_listed() {
        for section in RUN_SECTIONS {
            let schema = section.schema().to_value();
            for name in section.keys() {
                let key = format!("{}.{name}", section.name());
                let base = match section.name() {
                    "privacy" => PRIVATE,
                    _ if name.starts_with("lora_") => LORA,
                    _ => BASE,
                };
                let base: Vec<String> = base.iter().map(|set| (*set).to_owned()).collect();
                let defaults = job_hash(&base);
                let words = Key::from_schema(&schema["properties"][name]).words;
                let values = words.iter().map(|(word, _)| word.as_str()).chain(VALUES);
                let sets = values.map(|value| [&base[..], &[format!("{key}={value}")]].concat());
                let hashes: Vec<_> = sets.filter_map(|sets| job_hash(&sets)).collect();
                assert!(!hashes.is_empty(), "{key}: add a valid value to VALUES");
                let changes = hashes.iter().any(|hash| Some(*hash) != defaults);
                assert_eq!(
                    changes,
                    is_part_of_job(&key),
                    "{key}: does it change the hash of the job? If it can change a result, it must \
                     (train::PlanSections); if not, its field says why it is `without_effect`"
                );
            }
        }
    }

    /// All keys that decide results in some profile do so in `bf16`. The keys of RoPE scaling are
    /// valid only together.
    const BASE: &[&str] = &[
        "numerics.profile=bf16",
        "model.rope_type=yarn",
        "model.rope_factor=8",
        "model.rope_original_positions=64",
    ];

    const PRIVATE: &[&str] = &["numerics.profile=bf16", "privacy.noise=2"];

    const LORA: &[&str] = &["model.lora_rank=4"];

    /// For any key, at least one of these is valid and not the default.
    const VALUES: [&str; 18] = [
        "'abababababababababababababababababababababababababababababababab'",
        "512",
        "true",
        "false",
        "1",
        "2",
        "12",
        "64",
        "0.5",
        "1e-5",
        "1e6",
        "[0.5, 0.5]",
        "[1.0]",
        "[[1, 2]]",
        "['a']",
        "[{ dir = 'a', weight = 1 }]",
        "tiny",
        "avx2",
    ];
}
