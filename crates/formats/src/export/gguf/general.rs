//! A model's license, languages and recommended sampling as GGUF metadata.

use serde_json::Value;

use super::format::Metadata;
use crate::export::kept::find;
use crate::export::side_files::object;
use crate::export::{CONFIG_FILE, GENERATION_CONFIG, KeptFile};

pub(super) fn add(metadata: &mut Metadata, kept: &[KeptFile]) {
    let card = String::from_utf8_lossy(find(kept, "README.md").unwrap_or_default());
    for key in ["license", "license_name", "license_link"] {
        let values = card_values(&card, key);
        if !values.is_empty() {
            metadata.add(&format!("general.{}", key.replace('_', ".")), values.join(",").as_str());
        }
    }
    for (key, name) in [("tags", "general.tags"), ("language", "general.languages")] {
        let values = card_values(&card, key);
        if !values.is_empty() {
            metadata.add(name, values);
        }
    }
    add_notices(metadata, kept);
    add_sampling(metadata, kept);
}

/// Most licenses require a copy with the weights, but GGUF has no standard key for one.
fn add_notices(metadata: &mut Metadata, kept: &[KeptFile]) {
    let mut notices = String::new();
    for KeptFile { name, bytes } in kept.iter().filter(|file| file.is_notice()) {
        match str::from_utf8(bytes) {
            Ok(text) => notices += &format!("{name}:\n\n{text}\n"),
            Err(_) => tracing::warn!("GGUF cannot hold {name}; distribute it with the file"),
        }
    }
    if !notices.is_empty() {
        metadata.add("neuroshard.notices", notices.as_str());
    }
}

fn add_sampling(metadata: &mut Metadata, kept: &[KeptFile]) {
    let file = find(kept, GENERATION_CONFIG).map_or(CONFIG_FILE, |_| GENERATION_CONFIG);
    let settings = Value::from(object(kept, file));
    if let Some(top_k) = settings["top_k"].as_i64().and_then(|it| i32::try_from(it).ok()) {
        metadata.add("general.sampling.top_k", top_k);
    }
    for (key, name) in [
        ("temperature", "temp"),
        ("top_p", "top_p"),
        ("min_p", "min_p"),
        ("repetition_penalty", "penalty_repeat"),
    ] {
        if let Some(value) = settings[key].as_f64() {
            metadata.add(&format!("general.sampling.{name}"), value as f32);
        }
    }
}

/// The scalar or the list of scalars under `key` in the YAML front matter of a model card.
fn card_values<'a>(card: &'a str, key: &str) -> Vec<&'a str> {
    let Some(rest) = card.trim_start_matches('\u{feff}').trim_start().strip_prefix("---") else {
        return Vec::new();
    };
    let lines = rest.lines().take_while(|line| line.trim_end() != "---");
    let mut lines = lines.map(|line| line.split(" #").next().unwrap_or_default());
    let first = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    let values = match first.unwrap_or_default().trim() {
        "" | ">" | ">-" | "|" | "|-" => {
            let block = lines.take_while(|line| line.starts_with([' ', '-']));
            block.map(|line| line.trim_start().trim_start_matches("- ")).collect()
        }
        list if list.starts_with('[') => list.trim_matches(['[', ']']).split(',').collect(),
        scalar => vec![scalar],
    };
    let unquoted = values.into_iter().map(|value| value.trim().trim_matches(['"', '\'']));
    unquoted.filter(|value| !value.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_front_matter_of_a_card_is_read() {
        let card = "---\r\nab: 0\na: 'x' # y\nb: [x, \"y\"]\nc:\n- x\n- y\nd: >-\n  x\n---\ne: x";
        let values = ["a", "b", "c", "d", "e"].map(|key| card_values(card, key).join(" "));
        assert_eq!(values, ["x", "x y", "x y", "x", ""]);
    }
}
