//! What is held out, what an epoch reads, and how chats are packed.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use neuroshard_base::rng::{Address, Purpose};
use neuroshard_data::{
    Corpus, Dataset, EvalData, Loader, MASKED, MIN_VOCAB, NamedSplit, Options, PrepareProgress,
    PrepareStage, Subset, check_proof, prepare, token_id,
};
use serde_json::{Value, json};
use tempfile::TempDir;

fn draw(seed: u64, index: u64, below: u64) -> u64 {
    Address { seed, purpose: Purpose::Test, step: 0, index }.below(below)
}

/// Lines that occur in no other document.
fn document(seed: u64, number: u64, lines: u64) -> String {
    let word = |line| draw(seed, number << 20 | line, 1 << 50);
    (0..lines).map(|line| format!("{number} {line} {:x} and so on\n", word(line))).collect()
}

fn lines_of(records: impl IntoIterator<Item = Value>) -> String {
    records.into_iter().map(|record| format!("{record}\n")).collect()
}

fn options() -> Options {
    Options { vocab_size: MIN_VOCAB + 2, ..Options::default() }
}

/// Prepares `files` in a new directory within `dir`.
fn prepare_files(dir: &Path, files: &[(String, String)], options: &Options) -> Dataset {
    let dir = tempfile::tempdir_in(dir).unwrap().keep();
    fs::create_dir(dir.join("in")).unwrap();
    for (name, text) in files {
        fs::write(dir.join("in").join(name), text).unwrap();
    }
    prepare(&[dir.join("in")], &dir.join("out"), options, &|_| {}).unwrap();
    Corpus::open(&dir.join("out")).unwrap().into()
}

fn prepare_file(dir: &Path, name: &str, text: String, options: &Options) -> Dataset {
    prepare_files(dir, &[(name.into(), text)], options)
}

/// The text of a stream, without the ends of its documents.
fn stream(dataset: &Dataset, split: NamedSplit) -> String {
    let mut tokens = Vec::new();
    let add = |sequence: &[u32], _| {
        tokens.extend(sequence[1..].iter().map(|&token| token_id(token)).filter(|&it| it != 0));
        Ok::<_, neuroshard_data::DataError>(())
    };
    EvalData::from_dataset(dataset, Some(split)).read(1 << 20, u64::MAX, add).unwrap();
    dataset.tokenizer().decode(&tokens).unwrap()
}

#[test]
fn no_heldout_text_is_trained_on_here_or_with_fewer_files() {
    let temp = TempDir::new().unwrap();
    for seed in 0..6 {
        // Short and long documents, and copies, under names that change their order.
        let texts = (0..30).map(|i| document(seed, i % 27, 1 + draw(seed, i % 27, 20).pow(2)));
        let texts = Vec::from_iter(texts);
        let mut options = options();
        options.text.keep_duplicates = seed % 2 == 0;
        let mut trained = HashSet::new();
        let mut threshold = u64::MAX;
        for count in [6, 7, 15, 30] {
            let name = |i| format!("{}-{i}.txt", draw(seed + count, i, 1000));
            let files = Vec::from_iter((0..count).map(|i| (name(i), texts[i as usize].clone())));
            let dataset = prepare_files(temp.path(), &files, &Options { seed, ..options.clone() });
            let [training, held_out] =
                [NamedSplit::Train, NamedSplit::Validation].map(|split| stream(&dataset, split));
            trained.extend(training.lines().map(str::to_owned));
            assert!(!held_out.is_empty() && held_out.len() < training.len(), "{seed} {count}");
            assert!(held_out.lines().all(|line| !trained.contains(line)), "{seed} {count}");
            let all = HashSet::<&str>::from_iter(files.iter().flat_map(|(_, text)| text.lines()));
            assert_eq!(all, training.lines().chain(held_out.lines()).collect());
            let below = dataset.corpus().manifest().split.heldout_below;
            assert!(std::mem::replace(&mut threshold, below) >= below, "{seed} {count}");
        }
    }
}

#[test]
fn an_epoch_reads_each_training_token_once_at_any_length() {
    let temp = TempDir::new().unwrap();
    let text = lines_of((0..40).map(|i| json!({ "text": document(1, i, 1 + i * 3) })));
    let dataset = Arc::new(prepare_file(temp.path(), "a.jsonl", text, &options()));
    let tokens = dataset.corpus().manifest().training_tokens() as usize;
    let whole = dataset.train_sequence(0, tokens - 1).unwrap();
    for seed in 0..8 {
        let seq_len = [768, 3072, 5000, 1 + draw(seed, 0, 9000) as usize][seed.min(3) as usize];
        let loader = Loader::new(dataset.clone(), seed, seq_len, 1).unwrap();
        let mut reads = vec![0; tokens];
        for step in 0..loader.num_train() {
            let first = 1 + loader.sequence_at(step, 0).unwrap() as usize * seq_len;
            assert_eq!(loader.batch(step).unwrap().targets, whole[first..first + seq_len]);
            reads[first..first + seq_len].iter_mut().for_each(|count| *count += 1);
        }
        assert!(reads.iter().all(|&count| count <= 1), "{seq_len}");
        assert!(reads[1..].iter().filter(|&&count| count == 0).count() < seq_len, "{seq_len}");
    }
}

#[test]
fn the_first_sequences_sample_every_validation_file() {
    let temp = TempDir::new().unwrap();
    let files = [("train.txt", "t"), ("valid-1.txt", "a"), ("valid-2.txt", "b")];
    let files = files.map(|(name, letter)| (name.to_owned(), letter.repeat(20_000)));
    let options = Options { vocab_size: MIN_VOCAB, ..options() };
    let dataset = prepare_files(temp.path(), &files, &options);
    assert!(dataset.corpus().manifest().split.has_validation_files());
    let token = dataset.tokenizer().token_id("b").unwrap();
    let is_second = |&index: &u64| dataset.heldout_sequence(index, 16).unwrap()[8] == token;
    assert!((15..=17).contains(&(0..32).filter(is_second).count()));
}

#[test]
fn a_tiny_text_trains_and_a_short_heldout_stream_is_scored() {
    let temp = TempDir::new().unwrap();
    let tiny = prepare_file(temp.path(), "a.txt", document(1, 0, 2), &options());
    assert!(tiny.num_train_sequences(16).unwrap() > 0);
    assert!(tiny.why_no_heldout(16).unwrap().contains("too little"));
    let none = Options { heldout_one_in: 0, ..options() };
    let whole = prepare_file(temp.path(), "a.txt", document(1, 0, 500), &none);
    assert_eq!(stream(&whole, NamedSplit::Train), document(1, 0, 500));
    assert!(whole.why_no_heldout(16).unwrap().contains("nothing is held out"));

    let short = prepare_file(temp.path(), "a.txt", document(1, 0, 300), &options());
    let manifest = short.corpus().manifest();
    let tokens = manifest.split.validation_tokens as usize;
    assert_eq!((short.num_heldout(5000).unwrap(), short.why_no_heldout(5000)), (1, None));
    let sequence = short.heldout_sequence(0, 5000).unwrap();
    assert_eq!(sequence.iter().position(|token| token & MASKED != 0), Some(tokens));
    let proven = check_proof(&short.corpus().prove(Subset::HeldOut, 0, 5000).unwrap()).unwrap();
    assert_eq!((proven.root, &proven.tokens[..]), (manifest.root, &sequence[..tokens]));
}

#[test]
fn the_tokenizer_does_not_learn_from_heldout_text() {
    let temp = TempDir::new().unwrap();
    let options = Options { vocab_size: 2000, ..options() };
    // Each document has a word of its own, which is frequent enough to become a token.
    let word = |i: u8| String::from_iter([b'a' + i / 8, b'k' + i % 8].map(char::from));
    let texts = (0..64).map(|i| json!({ "text": format!("{}\n", word(i)).repeat(9) }));
    let dataset = prepare_file(temp.path(), "a.jsonl", lines_of(texts), &options);
    let held_out = stream(&dataset, NamedSplit::Validation);
    assert!(!held_out.is_empty());
    for word in (0..64).map(word) {
        assert_eq!(dataset.tokenizer().token_id(&word).is_none(), held_out.contains(&word));
    }
}

fn chat(texts: &[String]) -> Value {
    let roles = ["user", "assistant"].into_iter().cycle();
    let messages = roles.zip(texts).map(|(role, text)| json!({ "role": role, "content": text }));
    json!({ "messages": Vec::from_iter(messages) })
}

#[test]
fn the_records_of_a_conversation_stay_together_even_after_a_greeting() {
    let temp = TempDir::new().unwrap();
    let mut options = Options { heldout_one_in: 4, ..options() };
    options.text.keep_duplicates = true;
    for greeting in [&[][..], &["Hi".to_owned(), "Hello! How can I help?".to_owned()]] {
        let records = (0..40).flat_map(|i| {
            let turns = Vec::from_iter((0..6).map(|turn| format!("<{i}> turn {turn}")));
            [2, 4, 6, 6].map(|count| chat(&[greeting, &turns[..count]].concat()))
        });
        let dataset = prepare_file(temp.path(), "a.jsonl", lines_of(records), &options);
        let [training, held_out] =
            [NamedSplit::Train, NamedSplit::Validation].map(|split| stream(&dataset, split));
        let is_held_out = |i: &u32| held_out.contains(&format!("<{i}>"));
        assert!((0..40).all(|i| is_held_out(&i) != training.contains(&format!("<{i}>"))));
        assert!((3..20).contains(&(0..40).filter(is_held_out).count()));
    }
}

#[test]
fn chats_of_mixed_lengths_need_little_padding() {
    let temp = TempDir::new().unwrap();
    // From 30 to 190 tokens.
    let text = |i| format!("{i} {}", "x".repeat(draw(i, 0, 80) as usize));
    let records = (0..300).map(|i| chat(&[text(i), text(i)]));
    let options = Options { seq_len: 256, ..options() };
    let dataset = prepare_file(temp.path(), "a.jsonl", lines_of(records), &options);
    let manifest = dataset.corpus().manifest();
    let mut padding = 0;
    let mut chats = 0;
    for index in 0..dataset.num_train_sequences(256).unwrap() {
        let block = dataset.train_sequence(index, 256).unwrap();
        for part in block.split_inclusive(|&token| Some(token) == manifest.separator) {
            *if part.len() == 1 { &mut padding } else { &mut chats } += 1;
        }
    }
    assert_eq!((padding, chats), (manifest.split.padding_tokens, manifest.training_documents));
    assert!(dataset.real_share() > 0.95, "{}", dataset.real_share());
    // Sequences that do not fill a block still read all of it.
    assert_eq!(dataset.num_train_sequences(100).unwrap(), (manifest.training_tokens() - 1) / 100);
}

/// Files of several batches each, so that readers get ahead of the writer.
#[test]
fn large_files_give_one_root_on_any_threads_and_after_an_interruption() {
    let temp = TempDir::new().unwrap();
    let path = |name: &str| temp.path().join(name);
    // Without merges, the visible ASCII characters are the tokens 1 to 94.
    let of_bytes = Options { vocab_size: MIN_VOCAB, ..options() };
    let small = prepare_file(temp.path(), "a.txt", document(1, 0, 50), &of_bytes);
    let files = ["a.bin", "b.bin", "c.bin"].map(path);
    for (seed, file) in (1..).zip(&files) {
        let token = |i: u64| (1 + (i * i + seed) % 1_000_003 % 94) as u16;
        fs::write(file, Vec::from_iter((0..2_200_000).flat_map(|i| token(i).to_le_bytes())))
            .unwrap();
    }
    let tokenizer = Some(small.corpus().dir().join("tokenizer.json"));
    let options = Options { tokenizer, shard_tokens: 900_000, ..options() };
    let partial = path(".out.partial");
    // What a process leaves that is killed within the second file.
    let save = |progress: PrepareProgress| {
        let is_due = progress.stage == PrepareStage::Encode && progress.done_bytes > 7 << 20;
        if is_due && fs::create_dir(path(".resumed.partial")).is_ok() {
            let names = fs::read_dir(&partial).unwrap().map(|entry| entry.unwrap().file_name());
            for name in names.filter(|name| !name.to_string_lossy().contains("lock")) {
                _ = fs::copy(partial.join(&name), path(".resumed.partial").join(name));
            }
        }
    };
    let on_threads = |threads, out, progress: &(dyn Fn(PrepareProgress) + Sync)| {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap();
        pool.install(|| prepare(&files, &path(out), &options, progress)).unwrap()
    };
    let whole = on_threads(1, "out", &save);
    assert!(whole.split.validation_tokens > 50_000);
    assert_eq!(on_threads(3, "other", &|_| {}), whole);
    let kept = std::sync::Mutex::new(0);
    let note = |progress: PrepareProgress| {
        if progress.stage == PrepareStage::Resumed {
            *kept.lock().unwrap() = progress.done_bytes;
        }
    };
    assert_eq!(on_threads(3, "resumed", &note), whole);
    assert!(kept.into_inner().unwrap() >= 3 * 2 * 900_000);
}
