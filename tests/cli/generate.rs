//! Batched `chat`: each completion equals the unbatched one.

use std::fs;

use crate::process::{neuroshard, train};
use crate::transcript::Transcript;

#[test]
fn batched_generation_matches_single_prompts() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    let prompts = temp.path().join("prompts.txt");
    train(&run, &["train.steps=5"]).ok();
    let run = run.to_str().unwrap();
    let prompts = prompts.to_str().unwrap();
    let generate = |args: &[&str]| {
        neuroshard(&[&["chat", run, "--tokens", "12", "--temperature", "1"], args].concat())
    };
    let alone = |prompt: &str, seed: &str| {
        let text = generate(&[prompt, "--seed", seed]).ok().stdout;
        text.strip_suffix('\n').unwrap().to_owned()
    };
    let word = "Hi";
    let lines = [word, "", "Hi Hi"];

    let samples: String =
        ["7", "8", "9"].map(|seed| format!("[seed {seed}] {}\n", alone(word, seed))).concat();
    let got = generate(&[word, "--seed", "7", "--samples", "3", "--verbose"]).ok();
    assert_eq!(got.stdout, samples);
    assert!(got.stderr.contains("tokens/s after the first"), "{}", got.stderr);

    fs::write(prompts, lines.join("\n")).unwrap();
    let want =
        lines.iter().zip(1..).map(|(prompt, i)| format!("[line {i}] {}\n", alone(prompt, "1")));
    assert_eq!(generate(&["--prompts", prompts]).ok().stdout, want.collect::<String>());

    let json = generate(&["--prompts", prompts, "--samples", "2", "--json"]).ok().stdout;
    let texts = json.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let texts = texts.collect::<Vec<_>>();
    assert_eq!(texts.len(), 6);
    for (i, text) in texts.iter().enumerate() {
        let prompt = lines[i / 2];
        let seed = (i % 2 + 1).to_string();
        let whole = format!("{prompt}{}", text["continuation"].as_str().unwrap());
        assert_eq!((text["prompt"].as_str(), whole), (Some(prompt), alone(prompt, &seed)));
        assert_eq!(text["seed"].to_string(), seed);
        assert!(text["tokens"].as_u64().unwrap() <= 12);
    }

    // More prompts than are decoded concurrently.
    let many = generate(&["", "--samples", "70"]).ok().stdout;
    let seeds: Vec<_> = many.lines().filter(|line| line.starts_with("[seed ")).collect();
    assert_eq!(seeds.len(), 70);
    assert!(many.contains(&format!("[seed 67] {}\n", alone("", "67"))));

    fs::write(prompts, "").unwrap();
    generate(&["--prompts", prompts]).refused(1);
    fs::write(prompts, [0xff, 0xfe]).unwrap();
    generate(&["--prompts", prompts]).refused(1);
    generate(&["--prompts", "nowhere"]).refused(1);
    generate(&["--prompts", prompts, "It"]).refused(2);
    generate(&["", "--samples", "0"]).refused(1);
}
