//! Checkpoints round-trip, and anything altered is rejected.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_collective::single_rank;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{
    Attachment, Contents, Error, Progress, SavedCheckpoint, TensorGroup, TensorSlice,
    TensorSliceMut, TensorSpec, hash_bytes,
};
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::tensor::{DType, Shape, Tensor, View, ViewMut};

/// Kernels that use host memory.
fn kernels() -> Cpu {
    Cpu::new(SimdLevel::PORTABLE, 1).unwrap()
}

/// Names and shapes of a model of three weights, one with an odd size.
const WEIGHTS: [(&str, &[usize]); 3] =
    [("embed.weight", &[7, 5]), ("block.weight", &[300, 3, 101]), ("norm.weight", &[5])];

fn table() -> Vec<checkpoint::TensorSpec> {
    let shape = |(name, dims): (&str, &[usize])| (name.to_owned(), Shape::new(dims));
    checkpoint::tensor_specs(&WEIGHTS.map(shape))
}

/// A state whose every element is different.
struct State {
    tensors: Vec<(TensorGroup, String, Tensor)>,
    progress: Progress,
}

impl State {
    fn at(step: u64) -> Self {
        let mut next = step as f32;
        let mut tensors = Vec::new();
        for group in TensorGroup::ALL {
            for (name, shape) in WEIGHTS {
                let mut tensor = Tensor::zeros(DType::F32, shape);
                for x in tensor.host_mut::<f32>() {
                    next += 1.0;
                    *x = next;
                }
                tensors.push((group, name.to_owned(), tensor));
            }
        }
        let progress = Progress { step, next_sequence: step * 4, seed: 9, guard: vec![1, 2] };
        Self { tensors, progress }
    }

    fn empty() -> Self {
        let mut state = Self::at(0);
        for (_, _, tensor) in &mut state.tensors {
            tensor.host_mut::<f32>().fill(f32::NAN);
        }
        state
    }

    fn sources(&self) -> Vec<TensorSlice<'_>> {
        self.tensors
            .iter()
            .map(|(group, name, tensor)| TensorSlice::whole(*group, name.clone(), tensor.view()))
            .collect()
    }

    fn targets(&mut self) -> Vec<TensorSliceMut<'_>> {
        self.tensors
            .iter_mut()
            .map(|(group, name, tensor)| {
                TensorSliceMut::whole(*group, name.clone(), tensor.view_mut())
            })
            .collect()
    }

    fn write(&self, checkpoints: &Path) -> (PathBuf, Hash) {
        checkpoint::write(checkpoints, &self.contents(), single_rank().as_ref()).unwrap()
    }

    fn contents(&self) -> Contents<'_> {
        Contents {
            progress: self.progress.clone(),
            table: table(),
            slices: self.sources(),
            plan_hash: Hash::digest(Domain::Plan, b"plan"),
            plan: [("train.steps".to_owned(), "10".to_owned())].into(),
            model: serde_json::json!({"hidden": 5}),
            config: "[train]\nsteps = 10\n".into(),
            attachments: vec![Attachment { name: "tokenizer.json".into(), bytes: b"{}".to_vec() }],
        }
    }
}

#[test]
fn checkpoint_round_trips() {
    let dir = tempfile::tempdir().unwrap();
    let state = State::at(12);
    let (path, hash) = state.write(dir.path());
    assert_eq!(path, dir.path().join("00000012"));
    assert_eq!(
        hash,
        checkpoint::state_hash(
            &kernels(),
            &state.progress,
            &table(),
            &state.sources(),
            single_rank().as_ref()
        )
        .unwrap()
    );
    let saved = SavedCheckpoint::open(&path).unwrap();
    assert_eq!(saved.verify(single_rank().as_ref()).unwrap(), hash);
    assert_eq!(saved.manifest().progress, state.progress);
    assert_eq!(saved.attachment("tokenizer.json").unwrap().unwrap(), b"{}");
    assert!(saved.attachment("other").unwrap().is_none());
    let mut back = State::empty();
    saved.read_into(&kernels(), back.targets(), single_rank().as_ref()).unwrap();
    for (a, b) in state.tensors.iter().zip(&back.tensors) {
        assert_eq!(a.2.host::<f32>(), b.2.host::<f32>(), "{} {:?}", a.1, a.0);
    }
}

#[test]
fn weights_are_a_plain_safetensors_file() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = State::at(1).write(dir.path());
    let bytes = fs::read(path.join("weights.safetensors")).unwrap();
    let file = safetensors::SafeTensors::deserialize(&bytes).unwrap();
    assert_eq!(file.len(), 3);
    assert_eq!(file.tensor("block.weight").unwrap().shape(), [300, 3, 101]);
    let first = &file.tensor("embed.weight").unwrap().data()[..4];
    assert_eq!(first, 2.0f32.to_le_bytes());
}

/// Every way of reading the checkpoint must fail without a panic.
fn refused(path: &Path) -> String {
    let outcome = SavedCheckpoint::open(path).and_then(|saved| {
        saved.verify(single_rank().as_ref())?;
        saved.attachment("tokenizer.json")?;
        saved.read_into(&kernels(), State::empty().targets(), single_rank().as_ref())
    });
    let error = outcome.expect_err("a damaged checkpoint was accepted");
    let text = error.to_string();
    assert!(text.contains(&path.display().to_string()), "does not name the directory: {text}");
    text
}

fn files(path: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(path).unwrap().map(|e| e.unwrap().path()).collect();
    files.sort();
    assert_eq!(files.len(), 4, "{files:?}");
    files
}

#[test]
fn truncated_files_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = State::at(3).write(dir.path());
    for file in files(&path) {
        let whole = fs::read(&file).unwrap();
        let len = whole.len();
        let near_ends = (0..20.min(len)).chain(len.saturating_sub(9)..len);
        for cut in near_ends.chain((0..len).step_by(len / 40 + 1)) {
            fs::write(&file, &whole[..cut]).unwrap();
            let text = refused(&path);
            assert!(text.contains("restore") || text.contains("remove"), "no remedy: {text}");
        }
        let mut longer = whole.clone();
        longer.push(0);
        fs::write(&file, &longer).unwrap();
        // A trailing byte also invalidates the manifest's seal.
        refused(&path);
        fs::remove_file(&file).unwrap();
        refused(&path);
        fs::write(&file, &whole).unwrap();
        SavedCheckpoint::open(&path).unwrap().verify(single_rank().as_ref()).unwrap();
    }
}

#[test]
fn flipped_bits_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = State::at(3).write(dir.path());
    for file in files(&path) {
        let whole = fs::read(&file).unwrap();
        let handle = fs::OpenOptions::new().write(true).open(&file).unwrap();
        let stride = if whole.len() < 20_000 { 13 } else { whole.len() / 60 };
        for at in (0..whole.len().min(600)).step_by(7).chain((0..whole.len()).step_by(stride)) {
            handle.write_all_at(&[whole[at] ^ (1 << (at % 8))], at as u64).unwrap();
            refused(&path);
            handle.write_all_at(&whole[at..=at], at as u64).unwrap();
        }
        SavedCheckpoint::open(&path).unwrap().verify(single_rank().as_ref()).unwrap();
    }
}

/// Replaces `from` by `to` in the manifest and seals it again, as an attacker would.
fn forge(path: &Path, from: &str, to: &str) {
    let file = path.join("manifest.json");
    let text = fs::read_to_string(&file).unwrap();
    let seal = text.lines().find(|l| l.contains("\"seal\"")).unwrap().split('"').nth(3).unwrap();
    let zeros = "0".repeat(64);
    let forged = text.replacen(seal, &zeros, 1).replacen(from, to, 1);
    assert!(forged.contains(to), "nothing to forge: {from}");
    let hash = blake3::hash(forged.as_bytes()).to_hex();
    fs::write(&file, forged.replacen(&zeros, hash.as_str(), 1)).unwrap();
}

#[test]
fn forged_manifests_are_rejected() {
    let huge = "[\n        4611686018427387904,\n        4611686018427387904\n      ]";
    let hash = "1".repeat(64);
    let one_more = format!(
        r#""tensors": [{{"group": "weights", "name": "more", "dtype": "f32", "shape": {huge},
        "offset": 0, "hash": "{hash}"}}, "#
    );
    for (from, to) in [
        ("\"step\": 3", "\"step\": 4"),
        ("\"seed\": 9", "\"seed\": 8"),
        ("\"next_sequence\": 12", "\"next_sequence\": 0"),
        ("embed.weight", "embod.weight"),
        ("\"group\": \"weights\"", "\"group\": \"first_moments\""),
        ("\"dtype\": \"f32\"", "\"dtype\": \"bf16\""),
        ("\"offset\": ", "\"offset\": 9"),
        ("\"offset\": ", "\"offset\": 1844674407370955"),
        ("[\n        7,\n        5\n      ]", huge),
        ("[\n        7,\n        5\n      ]", "[]"),
        ("[\n        7,\n        5\n      ]", "[1, 1, 7, 5, 1]"),
        ("\"name\": \"tokenizer.json\"", "\"name\": \"../../../etc/passwd\""),
        ("\"name\": \"tokenizer.json\"", "\"name\": \"/etc/passwd\""),
        ("\"name\": \"weights.safetensors\"", "\"name\": \"\""),
        ("\"head_bytes\": ", "\"head_bytes\": 99"),
        ("\"size_bytes\": ", "\"size_bytes\": 1"),
        ("\"version\": 3", "\"unknown\": 0, \"version\": 3"),
        ("\"version\": 3", "\"version\": -1"),
        ("neuroshard checkpoint", "another checkpoint"),
        ("\"tensors\": [", &one_more),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (path, _) = State::at(3).write(dir.path());
        forge(&path, from, to);
        refused(&path);
    }
}

#[test]
fn repeated_attachments_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = State::at(3).write(dir.path());
    let saved = SavedCheckpoint::open(&path).unwrap();
    let entry = serde_json::to_string(saved.manifest().file("tokenizer.json").unwrap()).unwrap();
    forge(&path, "\"files\": [", &format!("\"files\": [{entry},"));
    assert!(refused(&path).contains("listed twice"));
}

#[test]
fn unhashed_attachments_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = State::at(3).write(dir.path());
    fs::write(path.join("notes.txt"), "secret").unwrap();
    let hash = hash_bytes(&[]);
    let entry = serde_json::json!({
        "name": "notes.txt", "size_bytes": 6, "head_bytes": 0, "head_hash": hash
    });
    forge(&path, "\"files\": [", &format!("\"files\": [{entry},"));
    assert!(refused(&path).contains("covers only a part"));
}

#[test]
fn omitted_zero_tensors_hash_like_stored_ones() {
    let mut state = State::at(3);
    let row = table().len() - 2;
    state.tensors[row].2.host_mut::<f32>().fill(0.0);
    let len = state.tensors[row].2.shape().len();
    let hash_of_zeros = checkpoint::ZeroHashes::default().get(len);
    let mut contents = state.contents();
    contents.table[row].zeros = Some(hash_of_zeros);
    contents.slices.remove(row);
    let dir = tempfile::tempdir().unwrap();
    let write = || checkpoint::write(dir.path(), &contents, single_rank().as_ref()).unwrap();
    let (path, hash) = write();
    let (stored_path, stored_hash) = state.write(&dir.path().join("stored"));
    let [saved, stored] = [&path, &stored_path].map(|path| SavedCheckpoint::open(path).unwrap());
    assert_eq!([hash, saved.verify(single_rank().as_ref()).unwrap()], [stored_hash; 2]);
    assert_eq!(saved.state_roots(), stored.state_roots());
    let size = |path: &Path| fs::metadata(path.join("optimizer.safetensors")).unwrap().len();
    assert!(size(&path) + 4 * len as u64 <= size(&stored_path));
    let mut values = vec![1.0; len];
    saved.read_tensor(TensorGroup::SecondMoments, "block.weight", &mut values).unwrap();
    assert!(values.iter().all(|value| *value == 0.0));
    // A reader that drops them notices if they are not zeros.
    stored.check_zeros(&contents.table).unwrap();
    let (other, _) = State::at(4).write(dir.path());
    assert!(SavedCheckpoint::open(&other).unwrap().check_zeros(&contents.table).is_err());
    let entry = format!("101\n      ],\n      \"hash\": \"{hash_of_zeros}");
    for (from, to) in
        [(hash_of_zeros.to_string(), "1".repeat(64)), (entry.clone(), format!("1000000{entry}"))]
    {
        forge(&write().0, &from, &to);
        assert!(
            SavedCheckpoint::open(&path)
                .and_then(|saved| saved.verify(single_rank().as_ref()))
                .is_err(),
            "{to}"
        );
    }
}

#[test]
fn compact_weights_read_and_hash_like_f32() {
    let in_bf16: fn(usize) -> f32 = |i| (i % 251) as f32 * -65536.0;
    let in_f16: fn(usize) -> f32 = |i| (i % 2039) as f32;
    let in_f32: fn(usize) -> f32 = |i| if i == 90_000 { 0.1 } else { 1.0 };
    for (value, bytes) in [(in_bf16, 2), (in_f16, 2), (in_f32, 4)] {
        let mut state = State::at(0);
        for (group, _, tensor) in &mut state.tensors {
            for (i, x) in tensor.host_mut::<f32>().iter_mut().enumerate() {
                *x = if *group == TensorGroup::Weights { value(i) } else { 0.0 };
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let (path, expected) = state.write(dir.path());
        let contents = Contents { slices: Vec::new(), ..state.contents() };
        let written = checkpoint::write_weights(dir.path(), contents, |_, values| {
            values.copy_from_slice(&Vec::from_iter((0..values.len()).map(value)));
            Ok::<_, Error>(())
        });
        let saved = SavedCheckpoint::open(&path).unwrap();
        assert_eq!([written.unwrap(), saved.verify(&*single_rank()).unwrap()], [expected; 2]);
        let size: u64 = saved.manifest().files.iter().map(|file| file.size_bytes).sum();
        assert_eq!(size / 90_900, bytes);

        // In slices, as ranks read it.
        let mut read = State::empty();
        let mut targets = Vec::new();
        for (group, name, tensor) in &mut read.tensors {
            let shape = tensor.shape();
            for (index, part) in tensor.host_mut::<f32>().chunks_mut(3 * 4096).enumerate() {
                let len = part.len();
                let slice =
                    TensorSliceMut::whole(*group, name.clone(), ViewMut::from_slice(part, &[len]));
                targets.push(TensorSliceMut { shape, first: index * 3 * 4096, ..slice });
            }
        }
        saved.read_into(&kernels(), targets, &*single_rank()).unwrap();
        assert_eq!(read.write(&dir.path().join("again")).1, expected);

        let file = fs::File::options().write(true).open(path.join("weights.safetensors"));
        file.unwrap().write_all_at(&[0x55], 100_001).unwrap();
        assert!(refused(&path).contains("block.weight"));
    }
}

#[test]
fn unsupported_version_is_reported() {
    for version in [2, 4] {
        let dir = tempfile::tempdir().unwrap();
        let (path, _) = State::at(3).write(dir.path());
        forge(&path, "\"version\": 3", &format!("\"version\": {version}"));
        let text = refused(&path);
        let age = if version < 3 { "an older" } else { "a newer" };
        let reason = format!("but this program reads version 3, so it is from {age} release");
        assert!(text.contains(&format!("version {version}, {reason}")), "{text}");
    }
}

#[test]
fn malicious_headers_do_not_exhaust_memory() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = State::at(3).write(dir.path());
    let file = path.join("weights.safetensors");
    let whole = fs::read(&file).unwrap();
    for length in [u64::MAX, u64::MAX - 7, 1 << 62, whole.len() as u64, 0, 1] {
        let mut forged = whole.clone();
        forged[..8].copy_from_slice(&length.to_le_bytes());
        fs::write(&file, &forged).unwrap();
        refused(&path);
    }
}

#[test]
fn model_mismatch_is_rejected_before_reading() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = State::at(3).write(dir.path());
    let saved = SavedCheckpoint::open(&path).unwrap();
    let shapes: Vec<checkpoint::NamedShape> =
        State::at(0).tensors[..3].iter().map(|(_, n, t)| (n.clone(), t.shape())).collect();
    saved.check_tensors(&TensorGroup::ALL, &shapes).unwrap();
    let mut wider = shapes.clone();
    wider[1].1 = Tensor::zeros(DType::F32, &[300, 3, 102]).shape();
    let text = saved.check_tensors(&TensorGroup::ALL, &wider).unwrap_err().to_string();
    assert!(text.contains("another model") && text.contains("block.weight"), "{text}");
    assert!(saved.check_tensors(&TensorGroup::ALL, &shapes[..2]).is_err());
    let longer = [&shapes[..], &shapes[..1]].concat();
    assert!(saved.check_tensors(&TensorGroup::ALL, &longer).is_err());
}

#[test]
fn latest_complete_checkpoint_is_found() {
    let dir = tempfile::tempdir().unwrap();
    assert!(
        checkpoint::find_latest(&dir.path().join("none"), single_rank().as_ref())
            .unwrap()
            .found
            .is_none()
    );
    for step in [5, 10, 15] {
        State::at(step).write(dir.path());
    }
    fs::create_dir(dir.path().join("notes")).unwrap();
    fs::create_dir(dir.path().join("00000020")).unwrap();
    let weights = dir.path().join("00000015/weights.safetensors");
    let len = fs::metadata(&weights).unwrap().len();
    let handle = fs::OpenOptions::new().write(true).open(&weights).unwrap();
    handle.write_all_at(&[0xff], len - 2).unwrap();
    let latest = checkpoint::find_latest(dir.path(), single_rank().as_ref()).unwrap();
    assert_eq!(latest.found.unwrap().manifest().progress.step, 10);
    assert_eq!(latest.broken.len(), 2, "{:?}", latest.broken);
    // A corrupt one is replaced when its step is saved again.
    State::at(15).write(dir.path());
    fs::remove_dir(dir.path().join("00000020")).unwrap();
    let latest = checkpoint::find_latest(dir.path(), single_rank().as_ref()).unwrap();
    assert_eq!(latest.found.unwrap().manifest().progress.step, 15);
    assert!(latest.broken.is_empty());
}

#[test]
fn the_newest_are_kept_and_leftovers_removed() {
    let dir = tempfile::tempdir().unwrap();
    for step in [1, 2, 3, 100_000_000] {
        State::at(step).write(dir.path());
    }
    fs::create_dir(dir.path().join(".unfinished-00000004")).unwrap();
    fs::write(dir.path().join(".unfinished-00000004/weights.safetensors"), b"half").unwrap();
    assert_eq!(
        checkpoint::find_latest(dir.path(), single_rank().as_ref())
            .unwrap()
            .found
            .unwrap()
            .manifest()
            .progress
            .step,
        100_000_000
    );
    checkpoint::remove_unfinished(dir.path()).unwrap();
    checkpoint::Retention::newest(0).prune(dir.path()).unwrap();
    assert_eq!(checkpoint::list_steps(dir.path()).unwrap(), [1, 2, 3, 100_000_000]);
    checkpoint::Retention::newest(2).prune(dir.path()).unwrap();
    assert_eq!(checkpoint::list_steps(dir.path()).unwrap(), [3, 100_000_000]);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}

/// A small tmpfs simulates a full disk; mounting one requires root.
#[test]
fn a_full_disk_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mounted = std::process::Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=2m", "tmpfs"])
        .arg(dir.path())
        .output();
    if !mounted.is_ok_and(|o| o.status.success()) {
        eprintln!("SKIPPED no-tmpfs: cannot mount a tmpfs, so no disk can be filled");
        return;
    }
    let first = State::at(1);
    first.write(dir.path());
    let error = checkpoint::write(dir.path(), &State::at(2).contents(), single_rank().as_ref());
    let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    let found = checkpoint::find_latest(dir.path(), single_rank().as_ref())
        .unwrap()
        .found
        .map(|s| s.manifest().progress.step);
    std::process::Command::new("umount").arg(dir.path()).status().unwrap();
    let text = match error {
        Err(error @ Error::Io { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    };
    assert!(text.contains("are untouched"), "{text}");
    assert_eq!((names, found), (vec!["00000001".into()], Some(1)));
}

#[test]
fn state_hash_covers_every_part_of_the_state() {
    let progress = Progress { step: 3, next_sequence: 12, seed: 1, guard: vec![7] };
    let data = [1.0f32, 2.0, 3.0, 4.0];
    let hash = |progress: &Progress, tensors: &[(&str, &[usize])]| {
        let rows = tensors.iter().map(|(name, shape)| TensorSpec {
            group: TensorGroup::Weights,
            name: (*name).into(),
            shape: Shape::new(shape),
            zeros: None,
        });
        let table: Vec<_> = rows.collect();
        let view = |row: &TensorSpec| View::from_slice(&data, &row.shape);
        let slices: Vec<_> = table
            .iter()
            .map(|row| TensorSlice::whole(row.group, row.name.clone(), view(row)))
            .collect();
        checkpoint::state_hash(&kernels(), progress, &table, &slices, single_rank().as_ref())
            .unwrap()
    };
    let base = hash(&progress, &[("w", &[2, 2])]);
    assert_eq!(base, hash(&progress.clone(), &[("w", &[2, 2])]));
    let others = [
        hash(&progress, &[("x", &[2, 2])]),
        hash(&progress, &[("w", &[4])]),
        hash(&Progress { step: 4, ..progress.clone() }, &[("w", &[2, 2])]),
        hash(&Progress { seed: 4, ..progress.clone() }, &[("w", &[2, 2])]),
        hash(&Progress { next_sequence: 0, ..progress.clone() }, &[("w", &[2, 2])]),
        hash(&Progress { guard: vec![8], ..progress.clone() }, &[("w", &[2, 2])]),
        hash(&progress, &[]),
    ];
    for other in others {
        assert_ne!(base, other);
    }
}

#[test]
fn the_last_part_verifies_a_tensor() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = State::at(4).write(dir.path());
    let saved = SavedCheckpoint::open(&path).unwrap();
    let row = saved.table().iter().find(|row| row.name == "block.weight").unwrap();
    let mut values = vec![0.0; row.shape.len()];
    let mut read = saved.part_reader(row.group);
    for (first, is_complete) in [(4, false), (3, true)] {
        read(&row.name, 0, &mut values[..3]).unwrap();
        assert_eq!(read(&row.name, first, &mut values[first..]).is_ok(), is_complete);
    }
}
