//! A member that trains on chats.

use crate::chat_data::prepare_chats;
use crate::member_trainer::{Member, THREE_BATCHES};

#[test]
fn a_span_on_masked_data_is_the_same_on_any_ranks_and_passes_its_audit() {
    let temp = tempfile::tempdir().unwrap();
    prepare_chats(temp.path());
    let data = format!("data.dir={}", temp.path().join("chats").display());
    let small =
        ["model.vocab=292", "train.seq_len=64", "train.batch_sequences=2", THREE_BATCHES, &data];
    let mut one = Member::new(&small);
    let mut many = one.twin();
    for (member, ranks) in [(&mut one, 1), (&mut many, 2)] {
        let _trainer = member.start_ranks(ranks, &["parallel.zero=3"]);
        // The second round accumulates two batches in each step.
        member.round(2);
    }
    assert_eq!(one.receipts, many.receipts);
    many.assert_correct(&[]);
}
