//! Damaged and hostile tokenizer files.

use serde_json::json;

use super::*;

fn from_json(json: &[u8]) -> Result<Tokenizer, DataError> {
    Tokenizer::from_json(Path::new("t.json"), json.to_vec())
}

/// The crate's decoders panic on unexpected values.
#[test]
fn corruption_anywhere_is_an_error() {
    let trained = Tokenizer::learn(&"some words, ".repeat(9), 270);
    // Compiling a splitting rule for each copy would take most of the time.
    let mut json: Value = serde_json::from_slice(trained.json()).unwrap();
    json["pre_tokenizer"]["pretokenizers"][0]["pattern"]["Regex"] = " ?[a-z]+".into();
    let json = &format!("{json:#}").into_bytes()[..];
    let find = |what: &[u8]| json.windows(what.len()).position(|w| w == what).unwrap();
    let decoder = find(b"\"decoder\"");
    for at in (0..600).chain(decoder..decoder + 300) {
        let mut bad = json.to_vec();
        bad[at] ^= 1;
        // The damaged file may still be a valid tokenizer.
        if let Err(error) = from_json(&bad) {
            assert!(error.to_string().contains("t.json"), "{at}: {error}");
        }
        assert!(from_json(&json[..at]).is_err(), "{at}");
    }
}

#[test]
fn a_template_cannot_multiply_its_tokens() {
    let single = vec![json!({ "SpecialToken": { "id": "a" } }); 2];
    let ids = vec![1; 100];
    let mut processor = json!({ "type": "TemplateProcessing", "single": single });
    processor["special_tokens"] = json!({ "a": { "ids": ids } });
    assert_eq!(leading_tokens(&processor).len(), 2 * (MAX_BOS_TOKENS + 1));
}

#[test]
fn components_that_panic_or_expand_the_text_never_reach_the_crate() {
    let trained = Tokenizer::learn(&"some words, ".repeat(9), 270);
    let good: Value = serde_json::from_slice(trained.json()).unwrap();
    let table = json!({ "type": "Precompiled", "precompiled_charsmap": "AAAA" });
    let mut model = good["model"].clone();
    model["continuing_subword_prefix"] = "####".into();
    let twice = [&good["pre_tokenizer"]; 2];
    let many = vec![json!({ "type": "NFC" }); 100];
    for (field, value, why) in [
        ("normalizer", table.clone(), "Precompiled"),
        ("normalizer", json!({ "type": "Sequence", "normalizers": [table] }), "Precompiled"),
        ("normalizer", json!({ "type": "Sequence", "normalizers": many }), "repeated"),
        ("pre_tokenizer", json!({ "type": "FixedLength", "length": 0 }), "FixedLength"),
        ("pre_tokenizer", json!({ "type": "Sequence", "pretokenizers": twice }), "repeated"),
        ("decoder", json!({ "type": "Strip", "content": "A", "start": 1, "stop": 9 }), "Strip"),
        ("model", model, "word markers"),
        ("added_tokens", json!([{ "content": "a".repeat(257) }]), "256 bytes"),
        ("added_tokens", json!([{ "content": " ", "rstrip": true }]), "would overlap"),
    ] {
        let overridden = format!("{{{field:?}:{value},{}", &good.to_string()[1..]);
        assert!(from_json(overridden.as_bytes()).unwrap().is_equivalent(&trained));
        let mut bad = good.clone();
        bad[field] = value;
        let error = from_json(bad.to_string().as_bytes()).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
}

/// A tokenizer with one token per byte, after `edit` has changed its file.
fn edited(edit: impl FnOnce(&mut Value)) -> Result<Tokenizer, DataError> {
    let trained = Tokenizer::learn("", 257);
    let mut json = serde_json::from_slice(trained.json()).unwrap();
    edit(&mut json);
    from_json(json.to_string().as_bytes())
}

#[test]
fn duplicate_ids_and_long_unk_tokens_are_rejected() {
    let error = edited(|json| json["model"]["vocab"]["zz"] = 7.into()).unwrap_err();
    assert!(error.to_string().contains("the ID 7"), "{error}");
    assert!(edited(|json| json["model"]["unk_token"] = "a".repeat(257).into()).is_err());
}

#[test]
fn panicking_regex_is_an_error() {
    let pattern = json!({ "Regex": r"(?:(z\1?)e)+" });
    let split =
        json!({ "type": "Split", "pattern": pattern, "behavior": "Isolated", "invert": false });
    let tokenizer = edited(|json| {
        let steps = [split, json["pre_tokenizer"].take()];
        json["pre_tokenizer"] = json!({ "type": "Sequence", "pretokenizers": steps });
    });
    assert!(tokenizer.unwrap().encode("zezebra").is_err());
}

#[test]
fn offsets_continue_across_pieces_and_stop_after_the_limit() {
    let text = "word ".repeat(100_000);
    let tokens = edited(|_| {}).unwrap().encode_with_offsets(&text, &[], 70_000).unwrap();
    assert!((70_001..140_000).contains(&tokens.len()), "{}", tokens.len());
    assert!(tokens.iter().enumerate().all(|(at, (_, range))| *range == (at..at + 1)));
}
