//! The contract of every [`Link`]. The test of each transport runs these functions on every rank.

use std::time::Duration;

use neuroshard_collective::{Error, Link, Request};

/// A test case. Every rank runs it.
pub type Case = fn(&dyn Link);

/// All cases, by name. All ranks of a job run them in this order.
pub const ALL: &[(&str, Case)] = &[
    ("sizes_from_empty_to_megabytes", sizes_from_empty_to_megabytes),
    ("one_tag_keeps_its_order", one_tag_keeps_its_order),
    ("tags_are_independent", tags_are_independent),
    ("many_messages_in_both_directions_at_once", many_messages_in_both_directions_at_once),
    ("messages_may_precede_their_receives", messages_may_precede_their_receives),
    ("a_dropped_request_still_takes_its_message", a_dropped_request_still_takes_its_message),
    ("length_mismatch_leaves_the_link_usable", another_length_is_an_error),
    ("invalid_ranks_and_tags_are_rejected", ranks_and_tags_are_bounded),
];

const TIMEOUT: Duration = Duration::from_secs(60);
const LARGEST_TAG: u32 = 32_766;

fn wait(request: Request) -> Vec<u8> {
    let peer = request.peer();
    request.wait(TIMEOUT).unwrap_or_else(|e| panic!("with rank {peer}: {e}"))
}

/// Bytes that depend on sender, receiver and message number.
fn paint(len: usize, from: usize, to: usize, number: usize) -> Vec<u8> {
    let start = from * 31 + to * 7 + number * 13;
    (0..len).map(|i| ((start + i) % 251) as u8).collect()
}

/// All ranks, including this one.
fn peers(link: &dyn Link) -> std::ops::Range<usize> {
    0..link.size()
}

fn sizes_from_empty_to_megabytes(link: &dyn Link) {
    let me = link.rank();
    // Lengths: 0; below, at and above the limit for eager sends; a page and one more; several
    // megabytes.
    for (number, len) in
        [0, 1, 7, 4095, 4096, 4097, 65_536, 65_537, 5_000_001].into_iter().enumerate()
    {
        let sends: Vec<_> =
            peers(link).map(|to| link.send(to, 3, paint(len, me, to, number))).collect();
        let receives: Vec<_> = peers(link).map(|from| link.receive(from, 3, len)).collect();
        for (from, receive) in receives.into_iter().enumerate() {
            assert!(wait(receive) == paint(len, from, me, number), "{len} bytes of rank {from}");
        }
        for (to, send) in sends.into_iter().enumerate() {
            assert!(wait(send) == paint(len, me, to, number), "the sender gets its bytes back");
        }
    }
}

fn one_tag_keeps_its_order(link: &dyn Link) {
    let me = link.rank();
    // With a bug, small messages could overtake large ones.
    let lens = [300_000, 1, 70_000, 0, 9];
    let mut sends = Vec::new();
    for to in peers(link) {
        for (number, len) in lens.into_iter().enumerate() {
            sends.push(link.send(to, LARGEST_TAG, paint(len, me, to, number)));
        }
    }
    for from in peers(link) {
        for (number, len) in lens.into_iter().enumerate() {
            let got = wait(link.receive(from, LARGEST_TAG, len));
            assert!(got == paint(len, from, me, number), "message {number} of rank {from}");
        }
    }
    for send in sends {
        _ = wait(send);
    }
}

fn tags_are_independent(link: &dyn Link) {
    let me = link.rank();
    let tags = [5, 900, 0, 30_000];
    let mut sends = Vec::new();
    for to in peers(link) {
        for tag in tags {
            sends.push(link.send(to, tag, paint(1000, me, to, tag as usize)));
        }
    }
    for from in peers(link) {
        for tag in tags.into_iter().rev() {
            let got = wait(link.receive(from, tag, 1000));
            assert!(got == paint(1000, from, me, tag as usize), "tag {tag} of rank {from}");
        }
    }
    for send in sends {
        _ = wait(send);
    }
}

fn many_messages_in_both_directions_at_once(link: &dyn Link) {
    let me = link.rank();
    let count = 200;
    let len = 20_000;
    let mut receives = Vec::new();
    for number in 0..count {
        for from in peers(link) {
            receives.push((from, number, link.receive(from, number as u32 % 3, len)));
        }
    }
    let mut sends = Vec::new();
    for number in 0..count {
        for to in peers(link) {
            sends.push(link.send(to, number as u32 % 3, paint(len, me, to, number)));
        }
    }
    // Waits for the last one first: the order of waiting must not matter.
    for (from, number, receive) in receives.into_iter().rev() {
        assert!(wait(receive) == paint(len, from, me, number), "message {number} of rank {from}");
    }
    for send in sends {
        _ = wait(send);
    }
}

fn messages_may_precede_their_receives(link: &dyn Link) {
    let me = link.rank();
    let sends: Vec<_> =
        peers(link).map(|to| link.send(to, 11, paint(100_000, me, to, 0))).collect();
    std::thread::sleep(Duration::from_millis(50));
    for from in peers(link) {
        let mut receive = link.receive(from, 11, 100_000);
        let got = loop {
            if let Some(result) = receive.poll() {
                break result.unwrap();
            }
            std::thread::yield_now();
        };
        assert!(got == paint(100_000, from, me, 0), "rank {from}");
    }
    for send in sends {
        _ = wait(send);
    }
}

fn a_dropped_request_still_takes_its_message(link: &dyn Link) {
    let me = link.rank();
    for from in peers(link) {
        drop(link.receive(from, 12, 50));
    }
    for to in peers(link) {
        drop(link.send(to, 12, paint(50, me, to, 0)));
        drop(link.send(to, 12, paint(50, me, to, 1)));
    }
    for from in peers(link) {
        assert!(wait(link.receive(from, 12, 50)) == paint(50, from, me, 1), "rank {from}");
    }
}

fn another_length_is_an_error(link: &dyn Link) {
    let me = link.rank();
    for (sent, wanted) in [(10, 11), (11, 10), (0, 1), (100_000, 99_999)] {
        let receives: Vec<_> = peers(link).map(|from| link.receive(from, 13, wanted)).collect();
        // The receives must exist first: some transports notice the error at the sender.
        let sends: Vec<_> =
            peers(link).map(|to| link.send(to, 13, paint(sent, me, to, 0))).collect();
        for (from, receive) in receives.into_iter().enumerate() {
            match receive.wait(TIMEOUT) {
                Err(Error::OutOfStep { rank, .. }) => assert_eq!(rank, from),
                // If a message is too long, MPI's own error does not contain our text.
                Err(Error::Transport { what, .. }) => {
                    assert!(what.contains(&format!("rank {from}")), "{what}");
                }
                other => panic!("{sent} bytes where {wanted} are expected: {other:?}"),
            }
        }
        for send in sends {
            _ = send.wait(TIMEOUT);
        }
    }
    // The link can still carry messages, even with that tag.
    let sends: Vec<_> = peers(link).map(|to| link.send(to, 13, paint(8, me, to, 5))).collect();
    for from in peers(link) {
        assert!(wait(link.receive(from, 13, 8)) == paint(8, from, me, 5), "rank {from}");
    }
    for send in sends {
        _ = wait(send);
    }
}

fn ranks_and_tags_are_bounded(link: &dyn Link) {
    let nobody = link.size();
    let refused = [
        link.send(nobody, 0, vec![1]),
        link.receive(nobody, 0, 1),
        link.send(0, LARGEST_TAG + 1, vec![1]),
        link.receive(0, LARGEST_TAG + 1, 1),
    ];
    for request in refused {
        let result = request.wait(TIMEOUT);
        assert!(matches!(result, Err(Error::Group { .. })), "{result:?}");
    }
}
