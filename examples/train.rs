//! Trains a small model: `cargo run --release --example train -- runs/example`.

use neuroshard::job::{Error, Job, JobConfig, JobEvent, JobOptions, TrainEvent};

fn main() -> Result<(), Error> {
    // A GPU's self-test runs in a child process, which is this executable again.
    if neuroshard::job::run_worker() {
        return Ok(());
    }
    let dir = std::env::args().nth(1).unwrap_or_else(|| "runs/example".into());
    let config = JobConfig::default()
        .out(dir)
        .size("1m")?
        .steps(40)
        .seq_len(32)
        .set("model.vocab", 512)
        .set("train.checkpoint_every", 20);
    let job = Job::open(&config, JobOptions::default())?;
    println!("{} parameters", job.plan().dims.parameters());
    let outcome = job.train(|event| match event {
        JobEvent::Train(TrainEvent::Step(record)) => {
            println!("step {:>2}  loss {:.4}", record.step, record.loss);
        }
        JobEvent::Weights(weights) if weights.step() == 40 => match weights.read("final_norm") {
            Ok(scales) => println!("the final norm begins with {:?}", &scales[..4]),
            Err(error) => eprintln!("{error}"),
        },
        _ => {}
    })?;
    println!("state hash after step {}: {}", outcome.step, outcome.state_hash);
    Ok(())
}
