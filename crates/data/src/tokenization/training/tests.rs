//! The learned merges, and the sample of words.

use std::collections::BTreeMap;

use super::word_counts::ChunkCounts;
use super::*;

/// Distinct words of a few letters, with runs such as `aaa`.
fn word(number: u64, letters: u64) -> Vec<u8> {
    let bits = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..letters).map(|at| b"aabc"[(bits >> (62 - 2 * at) & 3) as usize]).collect()
}

#[test]
fn merges_are_those_of_the_plain_algorithm() {
    let mut counts = WordCounts::new(usize::MAX);
    counts.counts.extend((0..300).map(|it| (word(it, 2 + it % 11).into(), 1 + it as u32 % 3)));
    let tokens = |word: &[u8]| Vec::from_iter(word.iter().copied().map(u32::from));
    let mut words = Vec::from_iter(counts.counts.iter().map(|(it, &count)| (tokens(it), count)));
    let mut want = Vec::new();
    loop {
        let mut pairs = BTreeMap::<_, u32>::new();
        for (word, count) in &words {
            for pair in word.windows(2) {
                *pairs.entry([pair[0], pair[1]]).or_default() += count;
            }
        }
        let best = pairs.into_iter().rev().max_by_key(|&(_, count)| count);
        let Some((pair, 2..)) = best else { break };
        for (word, _) in &mut words {
            while let Some(at) = word.windows(2).position(|it| it == pair) {
                word.splice(at..at + 2, [256 + want.len() as u32]);
            }
        }
        want.push(pair);
    }
    assert!(want.len() > 100, "{}", want.len());
    assert_eq!(pairs::learn(counts, usize::MAX), want);
}

#[test]
fn a_sample_fits_its_budget_and_keeps_every_share() {
    let mut counts = WordCounts::new(40_000);
    for chunk in 0..100 {
        let rare = Vec::from_iter((0..400).map(|it| format!("{chunk:08}{it:08}")));
        let mut found = ChunkCounts::from_iter(rare.iter().map(|word| (word.as_bytes(), 1)));
        found.insert(b"frequent", 100);
        counts.add(found);
        assert!(counts.counts.len() <= 40_000 / 20);
    }
    assert_eq!(counts.counts.remove(&b"frequent"[..]), Some(10_000));
    for half in [&b"00000000"[..]..&b"00000050"[..], &b"00000050"[..]..&b"00000100"[..]] {
        let words = counts.counts.iter().filter(|(word, _)| half.contains(&&word[..8]));
        let total: u32 = words.map(|(_, count)| count).sum();
        assert!((17_000..23_000).contains(&total), "{total}");
    }
}

#[test]
fn a_sampled_tokenizer_does_not_depend_on_the_threads() {
    let learn = |threads| {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap();
        pool.install(|| {
            let words = WordCounts::new(20_000);
            let mut trainer = TokenizerTrainer { words, ..TokenizerTrainer::new() };
            for piece in 0..100 {
                let words = Vec::from_iter((0..500).map(|it| word(500 * piece + it, 20)));
                trainer.feed(String::from_utf8(words.join(&b' ')).unwrap());
            }
            assert_eq!(trainer.words.threshold > 1, threads == 1, "the batches differ");
            trainer.finish(Path::new("t"), 600, &[]).unwrap()
        })
    };
    assert_eq!(learn(1).hash(), learn(3).hash());
}

#[test]
fn marks_stay_inside_words() {
    for word in [" \u{915}\u{93f}\u{924}\u{93e}\u{92c}", " \u{e17}\u{e35}\u{e48}", " vie\u{323}t"] {
        assert_eq!(Tokenizer::learn(&word.repeat(3), 300).encode(word).unwrap().len(), 1);
    }
}

#[test]
fn a_tokenizer_of_bytes_does_not_depend_on_the_text() {
    for special in [&[][..], &["<|a|>", "<|b|>"]] {
        let [empty, other] = ["", "secret secret secret"].map(|text| {
            let mut trainer = TokenizerTrainer::new();
            trainer.feed(text.into());
            trainer.finish(Path::new("t"), MIN_VOCAB, special).unwrap()
        });
        assert_eq!(empty.json(), other.json());
        assert_eq!(empty.vocab_size(), MIN_VOCAB + special.len());
        assert!(!empty.has_merges());
    }
}

#[test]
fn a_text_without_merges_leaves_room_for_a_chat_template() {
    let numbers = Tokenizer::learn("1\n2\n33\n33\n", 300);
    assert_eq!(numbers.vocab_size(), MIN_VOCAB + MIN_REPLACEABLE);
    let extended = numbers.with_special_tokens(Path::new("t"), &["<|a|>".into()]).unwrap();
    assert_eq!(extended.encode_special("<|a|>").unwrap(), [MIN_VOCAB as u32]);
}
