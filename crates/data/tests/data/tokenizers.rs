//! The fast encoder against the `tokenizers` crate, for every common splitting rule.

use std::path::Path;

use neuroshard_data::{ChatMessage, ChatTemplate, DataError, Tokenizer};
use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};
use serde_json::{Map, Value, json};
use tokenizers::pre_tokenizers::byte_level::ByteLevel;
use tokenizers::{OffsetReferential, OffsetType, PreTokenizedString, PreTokenizer};

/// White space, marks, digits of several kinds, contractions in any case, and added tokens. `\x04`
/// has no token, and `e\u{301}` and the Jamo are not in NFC.
const PARTS: &str = " ,  ,\n,\r\n,\t,\u{a0},\u{3000},\u{85},\u{200d},a,the,AB,\u{1c5},é,ß,日本,\
    \u{915}\u{93f},\u{bbe},한,1,2024,²,٣,Ⅷ,',s,'S,'\u{17f},'ll,'Re,.,/,!?,’,😀,\0,<think>,<|end|>,\
    [mask],e\u{301},\u{1112}\u{1161},\x04";
/// Most texts have only these first parts, because the others take slower paths.
const USUAL_PARTS: usize = 38;

const CONTRACTIONS: &str = "(?i:'s|'t|'re|'ve|'m|'ll|'d)";
const SPACES: &str = r"\s*[\r\n]+|\s+(?!\S)|\s+";

fn split(rule: &str) -> Value {
    json!({"type": "Split", "pattern": {"Regex": rule}, "behavior": "Isolated", "invert": false})
}

fn byte_level(use_regex: bool) -> Value {
    json!({
        "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true,
        "use_regex": use_regex,
    })
}

fn llama_rule(letter: &str, digits: &str) -> String {
    format!(
        r"{CONTRACTIONS}|[^\r\n\p{{L}}\p{{N}}]?[{letter}]+|\p{{N}}{digits}| ?[^\s{letter}\p{{N}}]+"
    ) + r"[\r\n]*|"
        + SPACES
}

fn nemo_rule(suffix: &str, digits: &str) -> String {
    let first = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]";
    let lower = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]";
    let symbols = r" ?[^\s\p{L}\p{N}]+[\r\n/]*";
    format!(r"{first}*{lower}+{suffix}|{first}+{lower}*{suffix}|\p{{N}}{digits}|{symbols}|{SPACES}")
}

fn deepseek_steps() -> Vec<Value> {
    let words = "[!\"#$%&'()*+,\\-./:;<=>?@\\[\\\\\\]^_`{|}~][A-Za-z]+\
                 |[^\r\n\\p{L}\\p{P}\\p{S}]?[\\p{L}\\p{M}]+| ?[\\p{P}\\p{S}]+[\r\n]*|";
    let rules = [r"\p{N}{1,3}", "[一-龥\u{3040}-ゟ゠-ヿ]+", &format!("{words}{SPACES}")];
    rules.into_iter().map(split).chain([byte_level(false)]).collect()
}

fn spell(text: &str) -> String {
    let mut spelled = PreTokenizedString::from(text);
    ByteLevel::new(false, false, false).pre_tokenize(&mut spelled).unwrap();
    spelled.get_splits(OffsetReferential::Normalized, OffsetType::None)[0].0.to_owned()
}

/// It merges pairs of parts in a random order, so that a wrong boundary of a word shows.
fn model(rng: &mut TestRng) -> Value {
    let parts = Vec::from_iter(PARTS.split(',').take(USUAL_PARTS - 2).map(spell));
    let mut merges = Vec::new();
    for part in &parts {
        let ends = part.char_indices().skip(1);
        merges.extend(ends.map(|(at, next)| [part[..at].to_owned(), next.to_string()]));
    }
    let inner_merges = merges.len();
    for (left, right) in parts.iter().flat_map(|left| parts.iter().map(move |right| (left, right)))
    {
        let at = inner_merges + below(rng, merges.len() - inner_merges + 1);
        merges.insert(at, [left.clone(), right.clone()]);
    }
    let mut bytes = Vec::from_iter(ByteLevel::alphabet().into_iter().map(String::from));
    bytes.retain(|byte| *byte != spell("\x04"));
    bytes.sort();
    let mut vocab = Map::new();
    // No merge leads to the last.
    for text in bytes.into_iter().chain(merges.iter().map(|it| it.concat())).chain([spell(" aaa")])
    {
        let id = vocab.len();
        vocab.entry(text).or_insert(id.into());
    }
    json!({"type": "BPE", "vocab": vocab, "merges": merges})
}

fn below(rng: &mut TestRng, limit: usize) -> usize {
    rng.next_u32() as usize % limit
}

fn text(rng: &mut TestRng) -> String {
    let parts = Vec::from_iter(PARTS.split(','));
    let choices = if below(rng, 4) == 0 { parts.len() } else { USUAL_PARTS };
    let mut text = String::new();
    for _ in 0..below(rng, 30) {
        let repeats = if below(rng, 12) == 0 { 1 + below(rng, 12) } else { 1 };
        text += &parts[below(rng, choices)].repeat(repeats);
    }
    text
}

fn load(json: &Value) -> Tokenizer {
    let settings = |_: &str| Ok::<_, DataError>(Some(br#"{"eos_token": "<|end|>"}"#.to_vec()));
    Tokenizer::from_files(Path::new("t.json"), json.to_string().into_bytes(), settings).unwrap()
}

/// Compares tokens with the crate's, and the masks of chats with those of a tokenizer that only the
/// crate can run.
fn check(seed: u8, steps: Vec<Value>, edit: impl FnOnce(&mut Value)) {
    let rng = &mut TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
    let added = ["<|end|>", "<think>", "[mask]"].map(|text| {
        json!({
            "id": 0, "content": text, "special": text == "<|end|>", "lstrip": text == "[mask]",
            "rstrip": false, "single_word": false, "normalized": text == "<think>",
        })
    });
    let mut json = json!({
        "added_tokens": added, "model": model(rng), "decoder": byte_level(true),
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": steps},
    });
    edit(&mut json);
    let fast = load(&json);
    let mut oracle = tokenizers::Tokenizer::from_bytes(json.to_string()).unwrap();
    oracle.set_encode_special_tokens(true);
    let long = ["a".repeat(3001), " ".repeat(999) + "a", "the日本".repeat(99), "b aaa".into()];
    for text in (0..300).map(|_| text(rng)).chain(long) {
        let want = oracle.encode_fast(&text[..], false).unwrap();
        assert_eq!(fast.encode(&text).unwrap(), want.get_ids(), "{text:?}");
    }

    let never = split("(?=x)y");
    json["pre_tokenizer"]["pretokenizers"].as_array_mut().unwrap().insert(0, never);
    let slow = load(&json);
    let source = "{% for m in messages %}{{ m.content }}{% endfor %}";
    let read =
        |name: &str| Ok::<_, DataError>((name == "chat_template.jinja").then(|| source.into()));
    let template = ChatTemplate::from_files(Path::new("t.json"), read).unwrap().unwrap();
    for _ in 0..40 {
        let messages = ["user", "assistant", "user"].map(|role| ChatMessage::new(role, &text(rng)));
        let chat = messages.to_vec().into();
        let [got, want] = [&fast, &slow].map(|it| template.examples(it, &chat, 999).unwrap());
        assert_eq!(got.sequences, want.sequences, "{chat:?}");
    }
}

#[test]
fn the_rules_of_gpt2_and_smollm_give_the_tokens_of_the_crate() {
    check(1, vec![byte_level(true)], |_| {});
    for individual_digits in [true, false] {
        let digits = json!({"type": "Digits", "individual_digits": individual_digits});
        check(2, vec![digits, byte_level(true)], |_| {});
    }
}

#[test]
fn the_rules_of_qwen_give_the_tokens_of_the_crate() {
    for letter in [r"\p{L}", r"\p{L}\p{M}"] {
        let steps = vec![split(&llama_rule(letter, "")), byte_level(false)];
        check(3, steps, |json| json["normalizer"] = json!({"type": "NFC"}));
    }
}

#[test]
fn the_rules_of_llama_and_phi_give_the_tokens_of_the_crate() {
    let mut step = split(&llama_rule(r"\p{L}", "{1,3}"));
    check(4, vec![step.clone(), byte_level(false)], |it| {
        it["model"]["ignore_merges"] = true.into()
    });
    step["behavior"] = "Removed".into();
    step["invert"] = true.into();
    check(5, vec![step, byte_level(false)], |_| {});
}

#[test]
fn the_rules_of_nemo_and_gpt4o_give_the_tokens_of_the_crate() {
    for rule in [nemo_rule("", ""), nemo_rule(&format!("{CONTRACTIONS}?"), "{1,3}")] {
        check(6, vec![split(&rule), byte_level(false)], |_| {});
    }
}

#[test]
fn the_rules_of_deepseek_give_the_tokens_of_the_crate() {
    let normalizer = json!({"type": "Sequence", "normalizers": []});
    check(7, deepseek_steps(), |json| json["normalizer"] = normalizer);
}
