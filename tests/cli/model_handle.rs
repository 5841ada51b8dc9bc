//! The library's `Model`, compared with the commands and with its own logits.

use neuroshard::job::{EvalOptions, GenerateOptions, Model, ModelError, ModelOptions};
use serde_json::Value;

use crate::process::{neuroshard, train};

#[test]
fn generate_and_evaluate_equal_the_commands() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    train(&dir, &["train.steps=6", "train.checkpoint_every=3"]).ok();
    let run = dir.to_str().unwrap();
    let mut model = Model::open(&dir).unwrap();
    let json = |args: &[&str]| -> Value {
        serde_json::from_str(
            &neuroshard(&[&[args[0], run, "--json"], &args[1..]].concat()).ok().stdout,
        )
        .unwrap()
    };
    // The default sampling agrees too. The last case outgrows the cached weights' positions.
    let defaults = GenerateOptions::default();
    for (prompt, options, flags) in [
        ("", defaults, &["--tokens=100"][..]),
        ("He", GenerateOptions { max_tokens: 0, ..defaults }, &["--tokens=0"]),
        ("He", GenerateOptions { seed: 7, ..defaults }, &["--seed=7", "--tokens=100"]),
        ("Tom", GenerateOptions { max_tokens: 1100, ..defaults }, &["--tokens=1100"]),
    ] {
        let completion = model.generate(prompt, options).unwrap();
        let printed = json(&[&["chat", prompt], flags].concat());
        assert_eq!(printed["continuation"], completion.text, "{flags:?}");
        assert_eq!(printed["tokens"], completion.tokens.len(), "{flags:?}");
    }
    let too_long = model.generate("", GenerateOptions { max_tokens: usize::MAX, ..defaults });
    assert!(matches!(too_long, Err(ModelError::InvalidOptions)));

    let options = EvalOptions { sequences: Some(3), ..EvalOptions::default() };
    let loss = model.evaluate(&options).unwrap().evaluation.loss;
    assert!((json(&["eval", "--sequences=3"])["loss"].as_f64().unwrap() - loss).abs() < 1e-12);

    let at =
        |step| Model::open_with(&dir, &ModelOptions { step: Some(step), ..Default::default() });
    assert_eq!((model.step(), at(3).unwrap().step()), (6, 3));
    assert!(matches!(at(4), Err(ModelError::NoSuchStep(_, 4))));
}

#[test]
fn scores_agree_with_the_logits_in_f64() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    train(&dir, &["train.steps=20", "numerics.profile=f32"]).ok();
    let mut model = Model::open(&dir).unwrap();
    let context = model.context_length().unwrap();
    let vocab = model.dims().vocab;
    assert_eq!(context, 16);
    // Within the context, filling it, one beyond it, and several windows.
    for len in [2, 10, 17, 18, 44] {
        let text: String = (0..len).map(|i| ['H', 'T', 'S'][i * i % 7 % 3]).collect();
        let score = model.score(&text).unwrap();
        let tokens = &score.tokens;
        let count = len - 1;
        assert_eq!((tokens.len(), score.log_probs.len()), (len, count));
        let mut sum = 0.0;
        for (i, &got) in score.log_probs.iter().enumerate() {
            let start = if i < context { 0 } else { (i / 8 * 8 - 8).min(count - context) };
            let logits = model.logits(&tokens[start..=i]).unwrap();
            let row = &logits[logits.len() - vocab..];
            let total: f64 = row.iter().map(|&x| f64::from(x).exp()).sum();
            let want = f64::from(row[tokens[i + 1] as usize]) - total.ln();
            assert!((f64::from(got) - want).abs() < 1e-4, "{i} of {len}: {got}, {want}");
            sum -= want;
        }
        assert!((score.loss() - sum / count as f64).abs() < 1e-4);
        assert!((score.perplexity().ln() - score.loss()).abs() < 1e-9);
    }
    assert!(matches!(model.score("H"), Err(ModelError::TextTooShort(1))));
    assert!(matches!(model.logits(&[264]), Err(ModelError::UnknownToken(264, 264))));
}
