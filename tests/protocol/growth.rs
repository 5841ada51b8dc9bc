//! The model grows when enough members have shown that they can train a larger one: L38, L39.

use neuroshard::protocol::{GrowthRules, LedgerEvent, ModelSize, Payload, Rules};

use crate::federation::{Federation, paying_rules};

const EVERYBODY: [usize; 4] = [0, 1, 2, 3];

/// Four members and three sizes, with one, two and three times the work.
fn growing_rules() -> Rules {
    let size = |work: u64| ModelSize { flops_per_token: 100 * work, max_update_bytes: 1000 * work };
    let sizes = (1..4).map(size).collect();
    let growth = GrowthRules { sizes, rounds: 2, last_exchange: 100 };
    Rules { growth, away_exchanges: 0, ..paying_rules(4) }
}

/// Not yet.
const NEVER: [u64; 0] = [];

/// The exchanges with whose results the model has grown, after this many exchanges.
fn growths(f: &mut Federation, exchanges: u64) -> Vec<u64> {
    while f.ledger.first_pending() < exchanges {
        f.exchange(&EVERYBODY);
    }
    f.ledger.growths().exchanges.clone()
}

#[test]
fn three_quarters_of_the_stake_must_have_done_as_much_work() {
    let mut f = Federation::new(&growing_rules());
    (f.batches[0], f.batches[1]) = (2, 2);
    assert_eq!(growths(&mut f, 6), NEVER);
    // Two batches of the first size equal one of the second. Two rounds show it, and two are open.
    f.batches[2] = 2;
    assert_eq!(growths(&mut f, 8), [10]);
    let size = |f: &Federation, exchange| f.ledger.growths().size(exchange);
    assert_eq!([10, 11].map(|exchange| size(&f, exchange)), [0, 1]);
    // With the second size, two batches are enough for the third one, too.
    assert_eq!(growths(&mut f, 13), [10, 15]);
    assert_eq!((size(&f, 15), size(&f, 16)), (1, 2));
    // There is no fourth one.
    assert_eq!(growths(&mut f, 30), [10, 15]);
}

#[test]
fn who_has_no_memory_and_who_comes_too_late_keep_the_model_small() {
    let mut rules = growing_rules();
    rules.growth.last_exchange = 9;
    let mut f = Federation::new(&rules);
    f.batches = [16; 12];
    f.largest_size = [0, 0, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2];
    assert_eq!(growths(&mut f, 6), NEVER);
    f.largest_size[1] = 1;
    // It would grow with exchange 10, where the learning rate falls.
    assert_eq!(growths(&mut f, 20), NEVER);
}

#[test]
fn an_exchange_without_a_result_postpones_the_growth() {
    let mut f = Federation::new(&growing_rules());
    f.batches = [2; 12];
    assert_eq!(growths(&mut f, 4), [4]);
    let exchange = f.ledger.first_open();
    f.block(EVERYBODY.map(|m| f.receipt(m, exchange, m as u64)).into());
    f.block(EVERYBODY.map(|m| f.held(m, exchange)).into());
    // Everybody computes something else.
    f.block(EVERYBODY.map(|m| f.state(m, exchange, m as u64)).into());
    assert_eq!((f.ledger.first_pending(), growths(&mut f, 5)), (5, vec![5]));
    let mut grown = Vec::new();
    for exchange in 5..7 {
        f.block(EVERYBODY.map(|m| f.receipt(m, exchange, m as u64)).into());
        f.block(EVERYBODY.map(|m| f.held(m, exchange)).into());
        let events = f.block(EVERYBODY.map(|m| f.state(m, exchange, 7)).into());
        grown.extend(events.into_iter().filter(|e| matches!(e, LedgerEvent::ModelGrown { .. })));
    }
    assert_eq!(grown, [LedgerEvent::ModelGrown { exchange: 5, size: 1 }]);
}

#[test]
fn a_larger_model_has_larger_updates_less_data_and_more_pay() {
    let mut f = Federation::new(&growing_rules());
    (f.batches, f.requested_batches) = ([4; 12], [4; 12]);
    assert_eq!(growths(&mut f, 4), [4]);
    let with_size = |f: &Federation, exchange, bytes| {
        let Payload::Receipt(mut receipt) = f.receipt(0, exchange, 0).payload else { panic!() };
        receipt.update.size_bytes = bytes;
        f.ledger.check(&f.sign(0, Payload::Receipt(receipt))).map_err(|error| error.to_string())
    };
    assert!(with_size(&f, 4, 1001).unwrap_err().contains("1000"));
    f.exchange(&EVERYBODY);
    assert_eq!(with_size(&f, 5, 2000), Ok(()));
    assert!(with_size(&f, 5, 2001).unwrap_err().contains("2000"));
    let batches = |f: &Federation, exchange| {
        f.ledger.data_share(exchange, &f.id(0)).map(|share| share.batches)
    };
    // They have asked for four batches of the small model, which are two of the large one.
    assert_eq!([4, 5, 6].map(|exchange| batches(&f, exchange)), [Some(4), Some(2), Some(2)]);
    let member = &f.ledger.members()[&f.id(0)];
    assert_eq!([4, 5].map(|e| f.ledger.pay_for(member, e, 1000)), [1000, 2000]);
}
