//! Continues a prompt with the latest checkpoint of a run, then scores the result.
//!
//! `cargo run --release --example generate -- runs/example "Tom"`

use neuroshard::job::{GenerateOptions, Model};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let run = args.next().ok_or("usage: generate RUN [PROMPT]")?;
    let prompt = args.next().unwrap_or_default();

    let mut model = Model::open(run)?;
    let options = GenerateOptions { max_tokens: 60, ..GenerateOptions::default() };
    let text = format!("{prompt}{}", model.generate(&prompt, options)?.text);
    println!("{text}");
    println!("perplexity {:.2}", model.score(&text)?.perplexity());
    Ok(())
}
