//! The settings of a run that starts from a trained model.

use std::fs;
use std::path::Path;

use neuroshard::config::RunConfig;
use neuroshard::job::Model;
use neuroshard_formats::checkpoint::Manifest;
use neuroshard_model::optim::InnerOptimizer;
use neuroshard_model::{RopeScaling, Yarn};

use crate::chat_data::prepare_chats;
use crate::lora::run;
use crate::process::{losses, metrics};
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

/// Runs the command `words` with `sets`, and returns the settings of the run `name`.
fn settings(dir: &Path, name: &str, words: &str, sets: &[&str]) -> RunConfig {
    let sets = sets.iter().flat_map(|&set| ["--set", set]);
    run_in(dir, &words.split(' ').chain(sets).collect::<Vec<_>>()).ok();
    let text = fs::read_to_string(dir.join(name).join("config.toml")).unwrap();
    RunConfig::from_text(name, &text, &[]).unwrap()
}

/// A directory with chats, the dataset `text` and the run `r`, trained on it for two steps.
pub fn pretrained(sets: &[&str]) -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    prepare_chats(temp.path());
    let prepare = ["prepare", "text.txt", "--out=text", "--tokenizer=model/tokenizer.json"];
    run_in(temp.path(), &prepare).ok();
    let sets = [&["data.dir=text", "train.steps=2", "train.batch_sequences=16"], sets].concat();
    run_in(temp.path(), &train_args(&["r"], &sets)).ok();
    temp
}

#[test]
fn a_run_from_a_hugging_face_model_derives_its_own_schedule() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run_in(dir, &["export", "r", "hf"]).ok();
    let job = ["data.dir=text", "train.steps=40", "train.batch_sequences=1", "train.stop_after=1"];
    let adapter = settings(dir, "direct", "train --out direct --from hf --lora 2", &job).optim;
    let full = settings(dir, "full", "train --out full --from hf", &job).optim;
    // The settings of the converted model itself are those of a longer job with a larger batch.
    let base = Manifest::read(&dir.join("direct/lora-base")).unwrap().config;
    let base = RunConfig::from_text("base", &base, &[]).unwrap().optim;
    assert!(full.lr < base.lr && (full.kind, full.warmup_steps) == (InnerOptimizer::AdamW, 4));
    assert_eq!((adapter.finetune_from, full.finetune_from), (Some(0), Some(0)));
    // The rate of a run is that of its own job, even at its step 0.
    settings(dir, "set", "train --out set --from hf --lr 0.0123", &job);
    let other = settings(dir, "other", "train --out other --from set/checkpoints/00000000", &job);
    assert_eq!(other.optim, full);

    // A model that grows is not fine-tuned.
    let deeper = [&job[..], &["model.layers=2"]].concat();
    let direct = settings(dir, "deep", "train --out deep --from hf", &deeper).optim;
    assert_eq!(direct.finetune_from, None);
}

#[test]
fn fine_tuning_uses_its_own_schedule() {
    let temp = pretrained(&["optim.lr=0.05"]);
    let dir = temp.path();
    let sets = ["data.dir=chats", "train.batch_sequences=2", "train.stop_after=4"];
    let RunConfig { train, optim, .. } = settings(dir, "chat", "train --out chat --from r", &sets);
    let blocks =
        neuroshard_data::Manifest::load(&dir.join("chats")).unwrap().training_tokens() / 65;
    assert_eq!((train.seq_len, train.steps, optim.warmup_steps), (64, 2 + blocks, blocks / 10));
    assert!(optim.lr < 0.005 && optim.kind == InnerOptimizer::AdamW, "{optim:?}");
    let first = metrics(&dir.join("chat")).into_iter().find(|line| line["kind"] == "step").unwrap();
    let warm = first["lr"].as_f64().unwrap() * optim.warmup_steps as f64;
    assert!((warm / optim.lr - 1.0).abs() < 1e-9, "{first}");

    // On the same data the schedule continues, and the rate follows the batch size.
    let larger = ["train.batch_sequences=4", "train.stop_after=5"];
    let more = settings(dir, "more", "train --out more --from chat", &larger).optim;
    assert!(
        more.finetune_from == Some(2) && (1.1..1.4).contains(&(more.lr / optim.lr)),
        "{more:?}"
    );
    // A finished schedule is followed by another, with the same optimizer.
    let more = settings(dir, "longer", "train --out longer --from r", &larger).optim;
    assert_eq!((more.finetune_from, more.schedule_from), (None, Some(2)));
}

#[test]
fn fine_tuning_inherits_neither_moments_nor_loss_spike_statistics() {
    let guard = ["train.guard_deviations=0.001", "train.guard_after=2", "optim.kind=adamw"];
    let temp = pretrained(&guard);
    let dir = temp.path();
    // The same weights, without the state of an optimizer.
    run_in(dir, &["export", "r", "base", "--dtype=master"]).ok();
    let job =
        ["data.dir=chats", "train.batch_sequences=1", "optim.lr=0.01", "optim.embedding_scale=2"];
    let losses_of = |name: &str, from: &str, steps: &str| {
        let sets = [&job[..], &[steps]].concat();
        settings(dir, name, &format!("train --out {name} --from {from}"), &sets);
        losses(&dir.join(name)).into_iter().map(|(_, loss)| loss).collect::<Vec<_>>()
    };
    assert_eq!(losses_of("own", "r", "train.steps=5"), losses_of("new", "base", "train.steps=3"));
    run_in(dir, &["audit", "own"]).ok();
}

#[test]
fn a_federation_fine_tunes_with_the_same_defaults() {
    let temp = pretrained(&["optim.lr=0.05"]);
    let dir = temp.path();
    run_in(dir, &["export", "r", "hf"]).ok();
    let sets = ["data.dir=chats", "train.batch_sequences=2", "train.stop_after=1"];
    let want = settings(dir, "alone", "train --out alone --from hf", &sets).optim.lr;
    for from in ["hf", "r"] {
        let file = format!("{from}.toml");
        let node = format!("--dir=node-{from}");
        let args = [
            "federation",
            "create",
            "--out",
            &file,
            &node,
            "--from",
            from,
            "chats",
            "--set",
            sets[1],
        ];
        run_in(dir, &args).ok();
        let genesis = fs::read_to_string(dir.join(file)).unwrap();
        assert!(genesis.contains(&format!("\nlr = {want}\n")), "{want}: {genesis}");
        assert!(genesis.contains("seq_len = 64\n") && !genesis.contains("muon"), "{genesis}");
    }
}

#[test]
fn a_federation_takes_its_lengths_from_the_chats() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let new = |name: &str, args: &str| {
        let line = format!(
            "federation create --out {name}.toml --dir={name} --set=outer.inner_steps=4 {args}"
        );
        run_in(dir, &line.split(' ').collect::<Vec<_>>())
    };
    for (name, args) in
        [("a", "chats"), ("b", "--set=data.dir=chats --from=r"), ("c", "chats.jsonl --from=tuned")]
    {
        if name == "c" {
            settings(
                dir,
                "tuned",
                "train --out tuned --from r",
                &["data.dir=chats", "train.steps=3"],
            );
        }
        new(name, args).ok();
        let genesis = fs::read_to_string(dir.join(format!("{name}.toml"))).unwrap();
        // Two epochs are less than one round.
        assert!(
            genesis.contains("\nseq_len = 64\n") && genesis.contains("\nsteps = 4\n"),
            "{genesis}"
        );
    }
    new("d", "chats --set=train.steps=8").ok();
    new("e", "chats --set=train.seq_len=32").refused(1);
}

#[test]
fn fine_tuning_on_short_chats_keeps_the_context_length() {
    let temp = pretrained(&["train.seq_len=96", "train.batch_sequences=1"]);
    let dir = temp.path();
    let ok = |line: &str| run_in(dir, &line.split(' ').collect::<Vec<_>>()).ok();
    ok("train --out chat --from=r --set=data.dir=chats --set=train.steps=4 \
         --set=train.stop_after=3");
    ok("train --resume chat --set=train.stop_after=4");
    ok("train --out later --from=chat --set=train.steps=5");
    ok("train --out grown --from=r --set=model.layers=2 --set=train.seq_len=32 \
        --set=train.steps=9");
    ok("federation create --out g.toml --dir=node --from=r chats");
    for run in ["later", "grown", "node"] {
        assert_eq!(Model::open(dir.join(run)).unwrap().context_length().unwrap(), 96, "{run}");
        ok(&format!("export {run} {run}-hf"));
        let config = fs::read_to_string(dir.join(format!("{run}-hf/config.json"))).unwrap();
        assert!(config.contains("\"max_position_embeddings\": 96,"), "{config}");
    }
}

#[test]
fn longer_sequences_extend_the_context_with_yarn() {
    let _transcript = Transcript::start();
    let temp = pretrained(&["train.seq_len=16", "train.batch_sequences=1"]);
    let dir = temp.path();
    run(dir, "export r hf").ok();
    let yarn = |factor| Some(RopeScaling::Yarn(Yarn::new(factor, 16)));
    for (name, flags, scaling, context) in [
        ("long", "hf --seq-len=40", yarn(2.5), 40),
        ("short", "long --seq-len=8", yarn(2.5), 40),
        ("within", "short --seq-len=32", yarn(2.5), 40),
        ("longer", "short --seq-len=64", yarn(4.0), 64),
        ("adapter", "r --seq-len=64 --lora=2", None, 64),
    ] {
        let ran = run(dir, &format!("train text --steps=1 --batch=1 --out={name} --from={flags}"))
            .warned();
        assert_eq!(ran.stdout.contains("extends the context"), name.starts_with("long"));
        run(dir, &format!("export {name} {name}-hf")).ok();
        let model = Model::open(dir.join(format!("{name}-hf"))).unwrap();
        assert_eq!(
            (model.dims().rope_scaling, model.context_length().unwrap()),
            (scaling, context)
        );
        let settings = fs::read_to_string(model.path().join("tokenizer_config.json")).unwrap();
        assert!(settings.contains(&format!("\"model_max_length\": {context}")), "{settings}");
    }
    run(dir, "train --from=r --out=scaled --steps=1 --lora=2 --set=model.rope_factor=2").ok();
    run(dir, "export scaled scaled-peft --format=adapter").refused(1);
    run(dir, "export adapter adapter-peft --format=adapter").warned();
    // A federation's members do not know the original settings, so its founder is warned.
    let create = "federation create text --from=r --out=g.toml --dir=node \
                  --set=model.lora_rank=2 --set=train.seq_len=32";
    run(dir, create).warned();
}

#[test]
fn packing_short_chats_does_not_scale_rope() {
    let temp = pretrained(&["train.seq_len=64", "train.batch_sequences=1"]);
    let command = "train chats.jsonl --from=r --out=packed --steps=1 --batch=1";
    let packed = settings(temp.path(), "packed", command, &[]);
    assert_eq!(packed.train.seq_len, 256);
    assert_eq!(packed.model.dims().unwrap().rope_scaling, None);
}

#[test]
fn a_run_on_chats_says_whether_answers_end() {
    let temp = pretrained(&["model.layers=2"]);
    let dir = temp.path();
    let answers = |command: &str| {
        let ran = run(dir, command).ok();
        let line = ran.stdout.lines().find_map(|line| line.strip_prefix("answers "));
        (line.unwrap().trim().to_owned(), ran.stderr.contains("may not stop"))
    };
    let tune = |flags| answers(&format!("train chats --from=r --batch=2 --lr=0.02 {flags}"));
    let (line, warns) = tune("--out=brief --steps=1 --lora=2");
    assert!(warns && line.starts_with("0 of "), "{line}");
    let good = tune(
        "--out=good --steps=150 --ranks=4 \
        --set=parallel.oversubscribe=true --set=parallel.stages=2",
    );
    assert!(!good.1 && good.0.contains("end where"), "{good:?}");
    assert_eq!(answers("eval good"), good);
    assert!(tune("--out=blind --steps=1 --set=train.eval_sequences=0").0.contains("not checked"));
    // Only the terminal learns about the held-out answers of a private run.
    crate::privacy::prepare_private_chats(dir);
    let flags = "--batch=2 --steps=1 --seq-len=64 --set=privacy.noise=1";
    assert!(answers(&format!("train secret --from=r --out=private {flags}")).1);
    let private = dir.join("private").display().to_string();
    let search = format!("! grep -rE 'held-out answers|end where|answers_ended' {private}");
    crate::process::shell(&search, &[]).ok();
}
