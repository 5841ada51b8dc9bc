//! The communicator contract, tested on threads.

use std::sync::Arc;

use neuroshard_collective::{
    Communicator, Error, new_group, single_rank, thread_links, thread_ranks,
};

use crate::cases::{self, Case};

/// Runs `body` on every rank. If one panics, the test fails.
fn run(name: &str, ranks: Vec<Arc<dyn Communicator>>, body: Case) {
    let size = ranks.len();
    std::thread::scope(|scope| {
        let start = |comm: Arc<dyn Communicator>| scope.spawn(move || body(&comm));
        let running: Vec<_> = ranks.into_iter().map(start).collect();
        for (rank, thread) in running.into_iter().enumerate() {
            assert!(thread.join().is_ok(), "{name}: rank {rank} of {size}");
        }
    });
}

/// Ranks in this process that act as if they were on these hosts.
fn on_hosts(hosts: &[u64]) -> Vec<Arc<dyn Communicator>> {
    std::thread::scope(|scope| {
        let form = |link| move || new_group(link, hosts.to_vec()).unwrap();
        let forming: Vec<_> =
            thread_links(hosts.len()).into_iter().map(|link| scope.spawn(form(link))).collect();
        forming.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn apart(ranks: usize) -> Vec<Arc<dyn Communicator>> {
    on_hosts(&(0..ranks as u64).collect::<Vec<_>>())
}

#[test]
fn single_rank_satisfies_the_contract() {
    for (name, case) in cases::ALL {
        run(name, vec![single_rank()], *case);
    }
}

#[test]
fn threads_satisfy_the_contract() {
    for ranks in [1, 2, 3, 4, 8] {
        for (name, case) in cases::ALL {
            run(name, thread_ranks(ranks), *case);
        }
    }
}

#[test]
fn ranks_without_shared_memory_satisfy_the_contract() {
    for ranks in [2, 3, 4, 5, 8] {
        for (name, case) in cases::ALL {
            run(name, apart(ranks), *case);
        }
    }
}

/// Layouts of ranks on hosts: 2 x 2; 2 x 4; 4 x 2; one host separate; round robin; uneven.
const LAYOUTS: &[&[u64]] = &[
    &[7, 7, 3, 3],
    &[1, 1, 1, 1, 2, 2, 2, 2],
    &[1, 1, 2, 2, 3, 3, 4, 4],
    &[1, 1, 1, 2],
    &[1, 2, 1, 2],
    &[1, 1, 2, 2, 3, 3],
    &[1, 1, 1, 1, 2, 2],
];

#[test]
fn ranks_on_several_hosts_satisfy_the_contract() {
    for hosts in LAYOUTS {
        for (name, case) in cases::ALL {
            run(&format!("{name} on {hosts:?}"), on_hosts(hosts), *case);
        }
    }
}

#[test]
fn failures_are_reported() {
    for (name, case) in cases::FAILURES {
        // All at the same time, because ranks mostly wait here.
        std::thread::scope(|scope| {
            for ranks in [2, 3, 4, 8] {
                scope.spawn(move || run(&format!("{name}, threads"), thread_ranks(ranks), *case));
                scope.spawn(move || run(&format!("{name}, apart"), apart(ranks), *case));
            }
            for hosts in LAYOUTS {
                let name = format!("{name} on {hosts:?}");
                scope.spawn(move || run(&name, on_hosts(hosts), *case));
            }
        });
    }
}

/// The last rank exits while the others are in a reduction.
fn a_lost_rank_is_named(ranks: Vec<Arc<dyn Communicator>>) {
    let lost = ranks.len() - 1;
    std::thread::scope(|scope| {
        for (rank, comm) in ranks.into_iter().enumerate() {
            scope.spawn(move || {
                comm.barrier().unwrap();
                if rank == lost {
                    return;
                }
                let result = comm.all_reduce(&mut [1.0; 5]);
                assert!(matches!(result, Err(Error::Lost { rank }) if rank == lost), "{result:?}");
            });
        }
    });
}

#[test]
fn lost_ranks_are_reported() {
    for ranks in [2, 3, 4, 8] {
        a_lost_rank_is_named(thread_ranks(ranks));
        a_lost_rank_is_named(apart(ranks));
    }
    for hosts in LAYOUTS {
        a_lost_rank_is_named(on_hosts(hosts));
    }
}
