//! Rules for single elements, with sparse updates.

use neuroshard_diloco::aggregate::{Rule, SupportCounts};
use neuroshard_diloco::codec::{CHUNK, Codes, Layout};

use super::updates::{Case, Vector, aggregate, honest};

fn sparse(elements: usize, exponent: i32, entries: &[(u16, i32)]) -> Vector {
    let mut codes = Codes::default();
    codes.push_sparse(elements, exponent, entries.iter().copied());
    Vector::of_blocks(vec![codes])
}

/// n = 7, f = 2. Element 0 has two voters, element 1 four, element 2 five, element 3 all.
#[test]
fn an_element_needs_more_voters_than_attackers_can_sway() {
    let layout = Layout::new([("a", 5)]);
    let vectors: Vec<Vector> = (0..7)
        .map(|i| {
            let mut entries = Vec::new();
            for (place, voters) in [(0, 2), (1, 4), (2, 5), (3, 7)] {
                if i < voters {
                    // The first two peers are attackers.
                    entries.push((place, if i < 2 { 1 << 23 } else { 8 + i }));
                }
            }
            sparse(5, 0, &entries)
        })
        .collect();
    // Votes for element 2: two false ones, 10, 11, 12. For element 3: two false ones, 10 to 14.
    for (rule, two, three) in [(Rule::Median, 12.0, 13.0), (Rule::TrimmedMean, 12.0, 13.0)] {
        let (out, outcome) = aggregate(&Case::bare(rule, 2), &layout, &vectors);
        let expected = [0.0, 0.0, (two * (5.0 / 7.0)) as f32, three as f32, 0.0];
        assert_eq!(out, expected, "{rule:?}");
        assert_eq!(outcome.support, Some(SupportCounts { supported: 4, counted: 2 }));
        assert!(outcome.peers.iter().all(|share| share.weight.is_none()));
    }
}

/// Only attackers vote for an element. Whatever they send, it stays zero.
#[test]
fn attackers_alone_never_set_an_element() {
    let layout = Layout::new([("a", CHUNK)]);
    for (n, f) in [(3, 1), (5, 2), (16, 5), (16, 7)] {
        for rule in [Rule::Median, Rule::TrimmedMean] {
            let vectors: Vec<Vector> = (0..n)
                .map(|i| match i < f {
                    true => sparse(CHUNK, 60, &[(4000, 1 << 23)]),
                    false => sparse(CHUNK, 0, &[(7, 5), (100 + i as u16, 1)]),
                })
                .collect();
            let (out, outcome) = aggregate(&Case::bare(rule, f), &layout, &vectors);
            let honest = n - f;
            let seven = if honest > 2 * f { 5.0 * honest as f64 / n as f64 } else { 0.0 };
            for (place, x) in out.iter().enumerate() {
                let expected = if place == 7 { seven as f32 } else { 0.0 };
                assert_eq!(*x, expected, "{rule:?} {n} {f} {place}");
            }
            let support = outcome.support.expect("support");
            assert_eq!(support.supported, 2 + honest);
        }
    }
}

/// Dense rows use a sorting network, single elements another sort. Both must give the same result,
/// so an update with all elements may be encoded as dense or as sparse.
#[test]
fn dense_and_sparse_forms_agree() {
    let layout = Layout::new([("a", 333)]);
    for n in [3, 4, 7, 16, 33] {
        let values = honest(&layout, n, 500);
        let dense: Vec<Vector> = values.iter().map(|v| Vector::dense(&layout, v, 0)).collect();
        // The first update, as a sparse one with all elements.
        let mut mixed = dense.clone();
        let mut codes = Codes::default();
        neuroshard_diloco::aggregate::Contribution::block(&dense[0], 0, &mut codes).expect("codes");
        let chunk = codes.chunks().next().expect("a chunk");
        let entries: Vec<_> =
            chunk.values.iter().enumerate().map(|(p, &v)| (p as u16, v)).collect();
        mixed[0] = sparse(333, chunk.exponent, &entries);
        for rule in [Rule::Median, Rule::TrimmedMean] {
            let case = Case::bare(rule, (n as u64 - 1) / 2);
            let (a, _) = aggregate(&case, &layout, &dense);
            let (b, _) = aggregate(&case, &layout, &mixed);
            assert_eq!(a, b, "{rule:?} {n}");
        }
    }
}
