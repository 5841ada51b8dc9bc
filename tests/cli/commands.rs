//! Runs every command on a good run, and checks its output.

use std::fs;

use crate::process::{
    metrics, neuroshard, neuroshard_with_resident_code, shell, state_hash, train,
};
use crate::transcript::Transcript;

#[test]
fn a_run_dir_matches_the_guide() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let sets = ["train.checkpoint_every=5", "train.keep_checkpoints=2", "train.eval_every=10"];
    train(&dir, &sets).shown();
    assert!(fs::read_to_string(dir.join("config.toml")).unwrap().contains("width = 24"));
    let mut kept: Vec<_> =
        fs::read_dir(dir.join("checkpoints")).unwrap().map(|e| e.unwrap().file_name()).collect();
    kept.sort();
    assert_eq!(kept, ["00000035", "00000040"]);
    let lines = metrics(&dir);
    let steps: Vec<_> = lines.iter().filter(|l| l["kind"] == "step").collect();
    assert_eq!(steps.len(), 40);
    for key in ["step", "loss", "lr", "grad_norm", "tokens", "tokens_per_s", "mfu"] {
        assert!(steps.iter().all(|line| line[key].is_number()), "{key}");
    }
    let evals: Vec<_> = lines.iter().filter(|l| l["kind"] == "eval").collect();
    assert_eq!(evals.len(), 4, "{evals:?}");
    assert!(evals.iter().all(|line| line["loss"].is_number()));
}

#[test]
fn machine_settings_do_not_change_the_state_hash() {
    let temp = tempfile::tempdir().unwrap();
    for profile in ["numerics.profile=f32", "numerics.profile=grid"] {
        let mut hashes = Vec::new();
        for (i, sets) in [
            &["device.level=portable"][..],
            &["device.threads=3"],
            &["train.micro_batch_sequences=1", "device.threads=2"],
            &["train.micro_batch_sequences=4", "model.recompute=true"],
        ]
        .into_iter()
        .enumerate()
        {
            let dir = temp.path().join(format!("{}-{i}", &profile[17..]));
            // With the default batch shards of one sequence, micro-batches could not differ.
            train(&dir, &[sets, &[profile, "train.steps=4", "parallel.shards=1"]].concat()).ok();
            hashes.push(state_hash(&dir.join("checkpoints/00000004")));
        }
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{profile}: {hashes:?}");
    }
}

#[test]
fn the_commands_on_a_checkpoint_succeed() {
    let _transcript = Transcript::start();
    for profile in ["f32", "grid"] {
        the_commands_succeed(profile);
    }
}

fn the_commands_succeed(profile: &str) {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    train(&dir, &["train.steps=20", &format!("numerics.profile={profile}")]).shown();
    let run = dir.to_str().unwrap();
    let json = |args: &[&str]| -> serde_json::Value {
        serde_json::from_str(&neuroshard(args).ok().stdout).unwrap()
    };
    let eval = json(&["eval", run, "--json", "--sequences", "3"]);
    let loss = eval["loss"].as_f64().unwrap();
    let perplexity = eval["perplexity"].as_f64().unwrap();
    assert!((perplexity.ln() - loss).abs() < 1e-9 && (1.0..5.0).contains(&loss), "{eval}");
    // Each command prints the arithmetic of its result.
    assert_eq!(eval["profile"], profile);
    neuroshard(&["eval", run, "--sequences", "1"]).shown();
    let spoken = neuroshard(&["chat", run, "", "--tokens", "1", "--verbose"]).ok().stderr;
    assert!(spoken.contains(profile), "{spoken}");
    let device = std::fs::read_to_string(dir.join("device.json")).unwrap();
    let device: serde_json::Value = serde_json::from_str(&device).unwrap();
    assert!(device["device"].as_str().unwrap().starts_with("cpu "), "{device}");
    assert_eq!(device["profile"], profile);
    let logits = json(&["eval", run, "--logits", "1,2,3"]);
    let rows = logits["logits"].as_array().unwrap();
    assert_eq!((rows.len(), rows[0].as_array().unwrap().len()), (3, 264));
    let text = |args: &[&str]| {
        let args = [&["chat", run, "", "--tokens", "8"], args].concat();
        neuroshard(&args).ok().stdout
    };
    assert_eq!(text(&["--seed", "4"]), text(&["--seed", "4"]));
    assert_eq!(
        text(&["--temperature", "0", "--seed", "1"]),
        text(&["--top-k", "1", "--seed", "2"])
    );
    assert_ne!(text(&["--seed", "4", "--top-p", "0.9"]), text(&["--seed", "5", "--top-p", "0.9"]));
    neuroshard(&["status", run]).shown();
    neuroshard(&["verify", run]).shown();
}

#[test]
fn doctor_checks_everything_and_explains_missing_features() {
    let ran = neuroshard(&["doctor"]).ok();
    assert!(ran.stdout.starts_with("ready: trains on "), "{}", ran.stdout);
    assert!(ran.stdout.contains("\nnext:\n"), "{}", ran.stdout);
    for what in ["CPU ", "level ", "memory ", "speed ", "AMX ", "NCCL ", "MPI "] {
        assert!(ran.stdout.lines().any(|line| line.starts_with(what)), "{what}: {}", ran.stdout);
    }
    let missing = ran.stdout.lines().filter(|line| line.contains("missing: ")).count();
    let costs = ran.stdout.lines().filter(|line| line.contains("costs: ")).count();
    assert_eq!(missing, costs, "{}", ran.stdout);
    let json = neuroshard(&["doctor", "--json"]).ok().stdout;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let components = json["components"].as_array().unwrap().iter();
    assert_eq!(components.filter(|it| it["cost_if_missing"].is_string()).count(), missing);
    assert_eq!(json["ready"], true);
    // If the MPI library does not exist, one line has the loader's message and the remedy.
    let ran = shell("NEUROSHARD_MPI_LIB=/nonexistent/libmpi.so $PROGRAM doctor", &[]).ok();
    let line = ran.stdout.lines().find(|line| line.starts_with("MPI ")).unwrap();
    for word in ["missing: ", "/nonexistent/libmpi.so", "NEUROSHARD_MPI_LIB"] {
        assert!(line.contains(word), "{word}: {line}");
    }
}

#[test]
fn a_broken_pipe_is_not_an_error() {
    let ran = shell("\"$PROGRAM\" plan --size 7b --memory 1TB | head -1", &[]);
    assert!(ran.stdout.contains("7b") && ran.stderr.is_empty(), "{ran:?}");
}

#[test]
fn predicted_memory_matches_actual_use() {
    let used_and_predicted = |sets: &[&str]| {
        let temp = tempfile::tempdir().unwrap();
        let dir = format!("run.dir={}", temp.path().join("run").display());
        let fixed = [&dir, "train.steps=2", "train.eval_sequences=1"];
        let sets: Vec<_> = fixed.iter().chain(sets).flat_map(|&set| ["--set", set]).collect();
        let (ran, code) = neuroshard_with_resident_code(&[&["train"][..], &sets].concat());
        let ran = ran.ok();
        let line = ran.stdout.lines().find(|l| l.starts_with("peak memory")).unwrap();
        let numbers = line.split(|c: char| !c.is_ascii_digit()).filter(|w| !w.is_empty());
        let numbers: Vec<f64> = numbers.map(|w| w.parse().unwrap()).collect();
        (numbers[0] - code, numbers[1])
    };
    // The prediction includes the code of a release build. This build has more, and how much of it
    // is resident depends on the page cache, so each run is measured without it.
    let (used, predicted) =
        used_and_predicted(&["model.layers=1", "model.width=12", "model.ffn=8", "model.vocab=264"]);
    let release_code = predicted - used;
    assert!(release_code > 0.0, "tiny model: {used} MiB without code, {predicted} predicted");
    for sets in [
        &[][..],
        &["parallel.shards=1", "model.tied=true"],
        &["parallel.zero=2"],
        &["parallel.zero=3", "model.recompute=true"],
    ] {
        let (used, predicted) = used_and_predicted(sets);
        let error = (used + release_code) / predicted - 1.0;
        assert!(error.abs() < 0.1, "{sets:?}: {used} + {release_code} MiB, {predicted} predicted");
    }
}
