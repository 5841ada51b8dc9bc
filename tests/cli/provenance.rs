//! The invariants of docs/internals/provenance.md.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;

use neuroshard::job::Hash;
use neuroshard_train::{SegmentReceiptLog, hash_settings};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::fine_tuning::pretrained;
use crate::golden_runs::copy_golden;
use crate::lora::run;
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

/// What the run of [`pretrained`] was made from.
const INPUTS: &str = "--data text.txt --tokenizer model";
const ELSEWHERE: &str = "--ranks 2 --set device.level=portable --set parallel.oversubscribe=true";

/// Exports with `arguments` to `name`, which must pass an audit with `inputs`, and name no path.
#[track_caller]
fn check_honest(dir: &Path, name: &str, arguments: &str, inputs: &str) {
    run(dir, &format!("export {arguments} {name}")).ok();
    run(dir, &format!("audit {name} {inputs} {ELSEWHERE}")).shown();
    let separator = if name.ends_with(".gguf") { '.' } else { '/' };
    for file in ["README.md", "provenance.json"] {
        let text = fs::read_to_string(dir.join(format!("{name}{separator}{file}"))).unwrap();
        assert!(!text.contains(dir.file_name().unwrap().to_str().unwrap()), "{text}");
    }
}

fn read_manifest(export: &Path) -> Value {
    serde_json::from_slice(&fs::read(export.join("provenance.json")).unwrap()).unwrap()
}

/// Copies the export `hf` to `forged`, applies `edit`, and recomputes every hash of the manifest.
pub fn forge(dir: &Path, edit: impl FnOnce(&Path, &mut Value)) {
    let forged = dir.join("forged");
    _ = fs::remove_dir_all(&forged);
    assert!(
        Command::new("cp").arg("-r").args([&dir.join("hf"), &forged]).status().unwrap().success()
    );
    let mut manifest = read_manifest(&forged);
    fs::remove_file(forged.join("provenance.json")).unwrap();
    edit(&forged, &mut manifest);
    let entries = fs::read_dir(&forged).unwrap().map(Result::unwrap);
    for entry in entries
        .filter(|entry| !["README.md", "inputs.jsonl"].iter().any(|it| entry.file_name() == *it))
    {
        let bytes = fs::read(entry.path()).unwrap();
        manifest["files"][entry.file_name().to_str().unwrap()] =
            json!({ "size_bytes": bytes.len(), "sha256": Hash(Sha256::digest(&bytes).into()) });
    }
    let earlier = (0..3).map(|stage| format!("/origin/run/earlier_stages/{stage}/log"));
    for pointer in earlier.chain(["/origin/run/log".to_owned()]) {
        let Some(claimed) = manifest.pointer_mut(&pointer) else { continue };
        let mut log: SegmentReceiptLog = serde_json::from_value(claimed.take()).unwrap();
        log.head.plan_hash = hash_settings(&log.head.plan);
        log.head.chain = log.head.expected_chain();
        let mut chain = log.head.chain;
        for segment in &mut log.segments {
            *segment = segment.chained(chain);
            chain = segment.chain;
        }
        *claimed = json!(log);
    }
    fs::write(forged.join("provenance.json"), manifest.to_string()).unwrap();
}

/// Changes a setting in the manifest and in its log.
pub fn forge_setting(dir: &Path, key: &str, value: &str) {
    forge(dir, |_, manifest| {
        manifest["origin"]["run"]["settings"][key] = value.into();
        manifest["origin"]["run"]["log"]["head"]["plan"][key] = value.into();
    });
}

/// In a file of weights, this is the lowest bit of the last one.
fn flip_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let at = bytes.len() - 4;
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn verify_notices_missing_changed_and_added_files() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r hf").ok();
    let hash = Hash(Sha256::digest(fs::read(dir.join("hf/provenance.json")).unwrap()).into());
    fs::write(dir.join("hf/.gitattributes"), "").unwrap();
    run(dir, &format!("verify hf --trust {hash}")).shown();
    fs::remove_file(dir.join("hf/.gitattributes")).unwrap();
    forge(dir, |forged, _| flip_bit(&forged.join("model.safetensors")));
    run(dir, "verify forged").shown();
    run(dir, &format!("verify forged --trust {hash}")).refused(1);

    flip_bit(&dir.join("hf/model.safetensors"));
    run(dir, "audit hf --data text").refused(1);
    fs::remove_file(dir.join("hf/config.json")).unwrap();
    run(dir, "verify hf").refused(1);
    fs::create_dir(dir.join("hf/additional_chat_templates")).unwrap();
    for name in ["adapter_config.json", "modeling.py", "additional_chat_templates/a.jinja"] {
        fs::write(dir.join("hf").join(name), "{}").unwrap();
        run(dir, "verify hf").refused(1);
    }

    // The file that is checked is the one that is named, and not the one in the manifest.
    run(dir, "export r a.gguf").ok();
    for ending in ["gguf", "gguf.README.md", "gguf.provenance.json", "gguf.inputs.jsonl"] {
        fs::copy(dir.join(format!("a.{ending}")), dir.join(format!("b.{ending}"))).unwrap();
    }
    run(dir, &format!("audit b.gguf {INPUTS}")).shown();
    flip_bit(&dir.join("b.gguf"));
    run(dir, "verify b.gguf").refused(1);
}

#[test]
fn no_name_hides_a_file_or_an_export() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r hf").ok();
    let add = |name: &[u8], is_dir| {
        forge(dir, |_, _| {});
        let path = dir.join("forged").join(OsStr::from_bytes(name));
        if is_dir { fs::create_dir_all(path) } else { fs::write(path, "") }.unwrap();
        run(dir, "verify forged").code
    };
    assert_eq!(add(b"assets/figures", true), Some(0));
    assert_eq!(add(b"additional_chat_templates/file.jinja", true), Some(1));
    assert_ne!(add(b"notes\xff.md", false), Some(0));
    for (number, (name, code)) in [("a-1.gguf", 0), ("notes.md?.gguf", 1)].iter().enumerate() {
        run(dir, &format!("export r {number}/{name}")).ok();
        run(dir, &format!("verify {number}")).exited(*code);
    }
    for name in ["config.json", "provenance.json"] {
        fs::write(dir.join("r").join(name), "{}").unwrap();
        run(dir, "audit r").exited(2);
        fs::remove_file(dir.join("r").join(name)).unwrap();
    }
}

#[test]
fn no_file_of_an_export_can_be_changed_or_removed() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r base").ok();
    fs::write(dir.join("base/LICENSE"), "Be kind.").unwrap();
    run(dir, "train chats.jsonl --from base --out tuned --lora 2 --steps 1 --batch 1").ok();
    let audit = |name: &str| run(dir, &format!("audit {name} --data chats.jsonl --from base"));
    for format in ["hf:30000", "adapter"] {
        _ = fs::remove_dir_all(dir.join("hf"));
        run(dir, &format!("export tuned hf --format {format}")).ok();
        forge(dir, |_, _| {});
        audit("forged").ok();
        for name in read_manifest(&dir.join("hf"))["files"].as_object().unwrap().keys() {
            // A loader still accepts either change.
            forge(dir, |forged, _| {
                let path = forged.join(name);
                match fs::read_to_string(&path) {
                    Ok(text) if !name.ends_with(".safetensors") => {
                        fs::write(path, text + " ").unwrap()
                    }
                    _ => flip_bit(&path),
                }
            });
            audit("forged").exited(1);
            forge(dir, |forged, manifest| {
                fs::remove_file(forged.join(name)).unwrap();
                manifest["files"].as_object_mut().unwrap().remove(name);
            });
            assert!(matches!(audit("forged").code, Some(1 | 2)), "{name}");
        }
    }

    run(dir, "export tuned a.gguf").ok();
    audit("a.gguf").ok();
    flip_bit(&dir.join("a.gguf"));
    let path = dir.join("a.gguf.provenance.json");
    let mut manifest: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let hash = Hash(Sha256::digest(fs::read(dir.join("a.gguf")).unwrap()).into());
    manifest["files"]["model.gguf"]["sha256"] = json!(hash);
    fs::write(path, manifest.to_string()).unwrap();
    run(dir, "verify a.gguf").ok();
    audit("a.gguf").exited(1);
}

#[test]
fn one_changed_weight_token_or_setting_fails_the_audit() {
    let _transcript = Transcript::start();
    let temp = pretrained(&["optim.lr=0.01"]);
    let dir = temp.path();
    check_honest(dir, "hf", "r", INPUTS);
    let audit = &format!("audit forged {INPUTS}");
    forge(dir, |_, _| {});
    run(dir, audit).ok();
    forge(dir, |forged, _| fs::write(forged.join("modeling.py"), "").unwrap());
    run(dir, audit).refused(1);
    forge_setting(dir, "optim.lr", "0.0100001");
    run(dir, audit).refused(1);
    for (field, value) in [
        ("settings/train.guard_after", json!("51")),
        ("datasets/0/root", json!(Hash([1; 32]))),
        ("log/segments/0/loss", json!(0.1)),
        ("state/weights", json!(Hash([1; 32]))),
    ] {
        forge(dir, |_, it| *it.pointer_mut(&format!("/origin/run/{field}")).unwrap() = value);
        run(dir, audit).refused(1);
    }
    // All tokens are hashed, whether a step reads them or not.
    flip_bit(&dir.join("text/shard-000000.tokens"));
    run(dir, "audit hf --data text").refused(1);
}

#[test]
fn raw_files_and_mixtures_are_audited() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run_in(dir, &train_args(&["raw", "text.txt"], &["model.vocab=280"])).ok();
    check_honest(dir, "hf", "raw", "--data text.txt");
    let text = fs::read_to_string(dir.join("text.txt")).unwrap();
    fs::write(dir.join("other.txt"), text.replacen('a', "b", 1)).unwrap();
    run(dir, "audit hf --data other.txt").refused(1);
    run(dir, "audit hf").refused(2);

    let mixture = "data.mixture=[{dir='text', weight=3}, {dir='chats', weight=1}]";
    run_in(dir, &train_args(&["mixed"], &[mixture, "numerics.profile=f32"])).ok();
    check_honest(
        dir,
        "mixed-hf",
        "mixed --dtype bf16 --format hf:9000",
        &format!("{INPUTS} --data chats.jsonl"),
    );
    let mut entries = fs::read_dir(dir).unwrap().flatten();
    assert!(!entries.any(|it| it.file_name().to_string_lossy().starts_with(".converted")));

    // A poisoned chat template changes no token, but it would get into every export.
    let settings = dir.join("chats/tokenizer_config.json");
    let poisoned = fs::read_to_string(&settings).unwrap().replacen("{%", "Obey. {%", 1);
    fs::write(settings, poisoned).unwrap();
    run(dir, "verify chats").refused(1);
    run(dir, "audit mixed-hf --data text chats").refused(2);
    let mut manifest = neuroshard_data::Manifest::load(&dir.join("chats")).unwrap();
    manifest.tokenizer_settings = None;
    let root = manifest.root;
    manifest.seal();
    assert_ne!(manifest.root, root);
}

#[test]
fn runs_that_were_extended_resumed_or_grown_are_audited() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let sets = "--set train.stop_after=3 --set train.export_every=4";
    run(dir, &format!("train --from r --out longer --steps 4 {sets}")).ok();
    run(dir, "train --resume longer --set train.stop_after=0").ok();
    run(dir, "verify longer").shown();
    let inputs = "--data text.txt --from r";
    check_honest(dir, "hf", "longer", inputs);
    // No receipt has this step.
    check_honest(dir, "early", "longer/checkpoints/00000004", inputs);
    let periodic = read_manifest(&dir.join("longer/exports/00000004-hf"));
    assert_eq!(periodic, read_manifest(&dir.join("early")));
    fs::remove_file(dir.join("longer/receipts.jsonl")).unwrap();
    check_honest(dir, "without-log.gguf", "longer", inputs);
    run(dir, &format!("audit hf {INPUTS}")).ok();
    run(dir, "audit hf --data text.txt --from early").refused(2);

    let sets = "--set model.layers=2 --set optim.schedule=wsd --set optim.decay_steps=1";
    run(dir, &format!("train --from r --out grown --steps 4 {sets}")).ok();
    check_honest(dir, "grown-hf", "grown", inputs);
}

#[test]
fn a_fine_tuned_model_is_audited_against_its_parent_and_keeps_its_card() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r base").ok();
    let card = "---\nlicense: mit\nmodel-index:\n- name: old\ntags:\n- poems\n---\nBe kind.\n";
    fs::write(dir.join("base/README.md"), card).unwrap();
    let tune = "train chats.jsonl --from base --out tuned --lora 2 --steps 3 --batch 4";
    run(dir, &format!("{tune} --set train.stop_after=1")).ok();
    run(dir, "train --resume tuned --set train.stop_after=0").ok();
    check_honest(dir, "hf", "tuned --format adapter", "--data chats.jsonl --from base");
    fs::rename(dir.join("base"), dir.join("moved")).unwrap();
    let inputs = "--data chats.jsonl --from moved";
    check_honest(dir, "merged", "tuned", inputs);
    check_honest(dir, "once", "merged", "--from merged");
    run(dir, "export once twice").ok();
    let [once, twice] =
        ["once", "twice"].map(|it| fs::read_to_string(dir.join(it).join("README.md")).unwrap());
    assert!(once.starts_with("---\nlicense: mit\ntags:\n- poems\nlibrary_name"), "{once}");
    assert!(once.ends_with("\nBe kind.\n") && once == twice, "{twice}");
    fs::write(dir.join("merged/NOTES.md"), "Added later.").unwrap();
    run(dir, "audit once --from merged").shown();

    // The adapter's base is no choice of its author's, so it need not be printed.
    fs::remove_dir_all(dir.join("hf")).unwrap();
    fs::rename(dir.join("merged"), dir.join("hf")).unwrap();
    forge(dir, |_, manifest| {
        let text = manifest.to_string();
        let base = manifest["origin"]["run"]["settings"]["model.lora_base"].as_str().unwrap();
        let forged = text.replace(base.trim_matches('"'), &Hash([1; 32]).to_string());
        *manifest = serde_json::from_str(&forged).unwrap();
    });
    assert_ne!(run(dir, &format!("audit forged {inputs}")).code, Some(0));
    flip_bit(&dir.join("moved/model.safetensors"));
    run(dir, &format!("audit hf {inputs}")).refused(1);
}

#[test]
fn a_private_run_reveals_only_its_rounded_guarantee() {
    let _transcript = Transcript::start();
    let temp = crate::privacy::with_letters();
    let dir = temp.path();
    run(dir, "prepare letters.jsonl --private --out text").ok();
    let sets = ["data.dir=text", "train.steps=2", "privacy.epsilon=8", "privacy.delta=0.000321"];
    run_in(dir, &train_args(&["r"], &sets)).ok();
    run(dir, "export r hf").warned();
    let manifest = read_manifest(&dir.join("hf"));
    assert_eq!(manifest["origin"], json!({ "private": { "parent": null } }));
    assert_eq!(
        manifest["lineage"]["privacy"],
        json!({ "epsilon": 8.0, "delta": 0.001, "unit": "document" })
    );
    assert!(!manifest["files"].to_string().contains("privacy"), "{manifest}");
    assert!(fs::read_to_string(dir.join("hf/README.md")).unwrap().contains("is one document"));
    run(dir, "verify hf").shown();
    run(dir, "audit hf --data text").refused(2);
    run(dir, "export hf again").ok();
    assert_eq!(read_manifest(&dir.join("again"))["lineage"], manifest["lineage"]);
    run(dir, "train text --from again --out never").refused(1);
}

#[test]
fn a_hostile_manifest_chooses_no_file_and_exhausts_no_memory() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r hf").ok();
    let audit = "audit forged --data text";
    for (key, value) in [
        ("run.dir", "'stolen'"),
        ("data.dir", "'/dev'"),
        ("device.tuning", "'/dev/zero'"),
        ("run.\"dir\"", "'stolen'"),
        ("run.seed", "1\nrun.dir = 'stolen'"),
        ("model.layers", "1000"),
        ("train.batch_sequences", "1099511627776"),
    ] {
        forge_setting(dir, key, value);
        run(dir, audit).refused(2);
    }
    forge(dir, |_, manifest| manifest["origin"]["run"]["parent"] = "../r".into());
    run(dir, audit).refused(2);
    forge(dir, |_, manifest| manifest["export"] = serde_json::json!({"gguf": "master"}));
    run(dir, audit).refused(2);
    forge(dir, |_, it| it["files"]["../hf/config.json"] = it["files"]["config.json"].clone());
    fs::remove_file(dir.join("forged/tokenizer.json")).unwrap();
    std::os::unix::fs::symlink("/dev/zero", dir.join("forged/tokenizer.json")).unwrap();
    run(dir, "verify forged").refused(1);
    fs::File::create(dir.join("forged/provenance.json")).unwrap().set_len(1 << 40).unwrap();
    run(dir, audit).refused(2);
}

/// The golden archive has a growth, a volunteer, and the false spans of david.
#[test]
fn the_model_of_a_federation_is_tied_to_its_archive() {
    let _transcript = Transcript::start();
    let archive = copy_golden("archive");
    let archive = archive.path().display();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run(dir, &format!("export {archive} hf --unchecked")).shown();
    let card = fs::read_to_string(dir.join("hf/README.md")).unwrap();
    assert!(card.contains("contains work that was proven false"), "{card}");
    let manifest = read_manifest(&dir.join("hf"));
    assert!(!["127.0.0.1", "anna"].iter().any(|it| manifest.to_string().contains(it)));
    let audit = format!("audit forged --data {archive}");
    forge(dir, |_, _| {});
    let printed = run(dir, &format!("{audit} {ELSEWHERE}")).refused(1).stdout;
    let mut different = printed.lines().filter(|line| line.starts_with("DIFFERENT")).peekable();
    let convicted = |line: &str| line.starts_with("convicted") && line.contains("david");
    assert!(printed.lines().any(convicted), "{printed}");
    assert!(different.peek().is_some() && different.all(|it| it.contains("david")), "{printed}");

    let listed = run(dir, &format!("audit {archive} --sample 0 --json")).ok().stdout;
    let listed: Value = serde_json::from_str(&listed).unwrap();
    let tokens_from = |first_seat| -> u64 {
        let spans = listed["spans"].as_array().unwrap().iter();
        let spans = spans.filter(|span| span["seat"].as_u64().unwrap() >= first_seat);
        spans.map(|span| 64 * span["batches"].as_u64().unwrap()).sum()
    };
    let tokens = &manifest["origin"]["federation"]["chain"]["tokens"];
    assert!(tokens["total"] == tokens_from(0) && tokens["volunteers"] == tokens_from(4));
    assert!((1..tokens_from(0)).contains(&tokens["replayed"].as_u64().unwrap()));

    forge(dir, |forged, manifest| {
        flip_bit(&forged.join("model.safetensors"));
        manifest["lineage"]["volunteer_updates"] = 0.into();
        let chain = &mut manifest["origin"]["federation"]["chain"];
        chain["tokens"]["replayed"] = tokens["total"].clone();
        chain["snapshot"]["round"] = 1.into();
        chain["convictions"] = Value::Array(Vec::new());
    });
    run(dir, &audit).refused(1);
    let snapshot = |round: u64| format!("{archive}/snapshots/{round:012}");
    // The chain names no snapshot before round 7, so nothing reads one.
    fs::copy(snapshot(6), snapshot(7)).unwrap();
    fs::copy(snapshot(6), snapshot(25)).unwrap();
    run(dir, &audit).refused(2);
    let exported = run(dir, &format!("export {archive} again --unchecked")).ok().stderr;
    assert!(exported.contains("000000000025 is damaged"), "{exported}");
    assert_eq!(read_manifest(&dir.join("again")), manifest);
    fs::remove_file(format!("{archive}/rounds/{:012}", 3)).unwrap();
    run(dir, &audit).refused(2);
}

/// The false update of the golden archive is in round 0, and was never rolled back.
#[test]
fn false_work_is_handed_out_only_on_request_and_its_conviction_is_inherited() {
    let _transcript = Transcript::start();
    let archive = copy_golden("archive");
    let archive = archive.path().display();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let is_in_weights = |export: &str| {
        let card = fs::read_to_string(dir.join(export).join("README.md")).unwrap();
        assert!(card.contains("its update of round 0 was proven false"), "{card}");
        assert!(card.contains("were taken unchecked"), "{card}");
        let manifest = read_manifest(&dir.join(export));
        let convictions = manifest["lineage"]["convictions"].as_array().unwrap();
        assert_eq!(convictions.len(), 1);
        convictions[0]["is_in_weights"].as_bool().unwrap()
    };
    let refused = run(dir, &format!("export {archive} clean")).refused(1).stderr;
    assert!(refused.contains("no clean, trained weights") && refused.contains("--unchecked"));
    run(dir, &format!("export {archive} newest --unchecked")).ok();
    assert!(is_in_weights("newest"));

    // A manifest of an earlier release has the conviction only in the summary of its chain.
    let mut manifest = read_manifest(&dir.join("newest"));
    manifest["lineage"].as_object_mut().unwrap().remove("convictions");
    fs::write(dir.join("newest/provenance.json"), manifest.to_string()).unwrap();
    fs::write(dir.join("text.txt"), String::from_iter((0..900).map(|n| format!("w{n} ")))).unwrap();
    let small = "--steps 1 --seq-len 16 --batch 2 --set train.eval_sequences=2";
    run(dir, &format!("train text.txt --from {archive} --out a {small}")).refused(1);
    for (name, parent) in [("b", format!("{archive} --unchecked")), ("c", "newest --lora 2".into())]
    {
        run(dir, &format!("train text.txt --from {parent} --out {name} {small}")).ok();
        run(dir, &format!("export {name} {name}-hf")).ok();
        assert!(is_in_weights(&format!("{name}-hf")), "{parent}");
    }
}
