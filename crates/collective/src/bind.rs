//! CPU affinity: pins the ranks of a host to disjoint cores, and reports the assignment.
//!
//! If the launcher has already bound its ranks (`mpirun --bind-to core`, `srun --cpu-bind`),
//! nothing changes. It has bound them if their CPU masks differ.

use std::ops::Range;

use super::affinity::{CAN_BIND, MAX_CPUS, allowed_cpus, bind_process};
use super::topology::{CpuTopology, Cpus, format_list};
use super::{ConnectedRanks, Error};

/// What a rank asks for. Only `threads` may differ between ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BindPreference {
    /// Number of compute threads of this rank; 0: as many as it gets cores.
    pub threads: usize,
    pub binding: Binding,
    /// What to do when a host has fewer cores than threads.
    pub oversubscription: Oversubscription,
}

/// Whether ranks that share a host bind to cores of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binding {
    /// Yes, unless the launcher has already bound them.
    Bind,
    /// The process stays as it was started.
    Leave,
}

/// What to do when the ranks of a host have more threads than the host has cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Oversubscription {
    Refuse,
    /// Let the threads share the cores.
    Allow,
}

/// The cores and thread count assigned to a rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuAssignment {
    /// For logs: `rank 1 on host n1: cores 2-3 (NUMA node 0), 2 threads`.
    pub line: String,
    /// Threads that it may use.
    pub threads: usize,
}

/// Binds this process, including its running threads. Collective. Call it before compute threads
/// start. If one host has too many threads, all ranks of the job get an error.
pub fn bind(job: &ConnectedRanks, preference: &BindPreference) -> Result<CpuAssignment, Error> {
    let rank = job.world.rank();
    let cpus = allowed_cpus();
    let mine = CpuRequest { quota: quota(cpus.len()), cpus, threads: preference.threads };
    let mut records = vec![0; REQUEST_BYTES * job.world.size()];
    job.world.all_gather(&mine.record(), &mut records)?;
    let (records, _) = records.as_chunks::<REQUEST_BYTES>();
    let requests: Vec<_> = records.iter().map(|record| CpuRequest::parse(record)).collect();
    for ranks in job.hosts.by_host() {
        let host: Vec<&CpuRequest> = ranks.iter().map(|rank| &requests[*rank]).collect();
        // A job with one process may have as many threads as its user wants.
        if preference.oversubscription == Oversubscription::Refuse && requests.len() > 1 {
            check(job.hosts.name(ranks[0]), &ranks, &host)?;
        }
    }
    let local: Vec<&CpuRequest> =
        job.hosts.local_ranks().iter().map(|rank| &requests[*rank]).collect();
    let topology = CpuTopology::detect(&mine.cpus);
    let binding = if CAN_BIND { preference.binding } else { Binding::Leave };
    let decision = decide(&topology, &local, job.hosts.local_rank(), binding);
    if decision.why == Why::Share {
        let cores = format_list(&decision.cpus);
        bind_process(&decision.cpus).map_err(|error| Error::Transport {
            what: format!("binding to cores {cores} (parallel.bind=false turns it off)"),
            cause: error.to_string(),
        })?;
    }
    let line = decision.line(rank, job.hosts.name(rank), &topology);
    Ok(CpuAssignment { line, threads: decision.threads })
}

/// What a rank sends to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CpuRequest {
    /// Where it may run now; empty if unknown.
    cpus: Cpus,
    threads: usize,
    /// The cgroup CPU quota in cores, shared by all its processes; 0: no limit.
    quota: usize,
}

impl CpuRequest {
    fn record(&self) -> [u8; REQUEST_BYTES] {
        let mut record = [0; REQUEST_BYTES];
        for cpu in &self.cpus {
            record[QUOTA.end + cpu / 8] |= 1 << (cpu % 8);
        }
        record[THREADS].copy_from_slice(&(self.threads as u64).to_le_bytes());
        record[QUOTA].copy_from_slice(&(self.quota as u64).to_le_bytes());
        record
    }

    fn parse(record: &[u8]) -> Self {
        let number =
            |bytes: Range<usize>| record[bytes].try_into().map_or(0, u64::from_le_bytes) as usize;
        let threads = number(THREADS);
        let quota = number(QUOTA);
        let mask = &record[QUOTA.end..];
        let has = |cpu: &usize| mask[cpu / 8] >> (cpu % 8) & 1 == 1;
        Self { cpus: (0..MAX_CPUS).filter(has).collect(), threads, quota }
    }
}

/// All processors of these ranks.
fn union(requests: &[&CpuRequest]) -> Cpus {
    let mut all: Cpus = requests.iter().flat_map(|request| request.cpus.iter().copied()).collect();
    all.sort_unstable();
    all.dedup();
    all
}

/// The smallest quota among these ranks, which share it if they share a container.
fn shared_quota(requests: &[&CpuRequest]) -> usize {
    let quotas = requests.iter().map(|request| request.quota).filter(|quota| *quota > 0);
    quotas.min().unwrap_or(usize::MAX)
}

/// Whether all ranks may run on the same processors: the launcher has not bound them.
fn share_all(requests: &[&CpuRequest]) -> bool {
    requests.windows(2).all(|pair| pair[0].cpus == pair[1].cpus)
}

/// Rejects oversubscription of a host, or of a rank that its launcher has bound.
fn check(host: &str, ranks: &[usize], requests: &[&CpuRequest]) -> Result<(), Error> {
    let cores = union(requests).len().min(shared_quota(requests));
    if cores == 0 {
        return Ok(());
    }
    let remedy = "use fewer ranks per host or fewer threads (device.threads), or set \
                  parallel.oversubscribe=true";
    let refuse =
        |what: String| Err(Error::Group { what: format!("host {host}: {what}; {remedy}") });
    let fair = (cores / requests.len()).max(1);
    let apart = !share_all(requests);
    let mut sum = 0;
    for (rank, request) in ranks.iter().zip(requests) {
        let own = if apart { request.cpus.len() } else { fair };
        let threads = if request.threads == 0 { own } else { request.threads };
        if apart && threads > own {
            let cpus = format_list(&request.cpus);
            return refuse(format!(
                "rank {rank} has {threads} threads, but its launcher bound it to core {cpus}"
            ));
        }
        sum += threads;
    }
    // If the masks differ, the launcher has chosen them, perhaps with shared cores.
    if !apart && sum > cores {
        let names: Vec<_> = ranks.iter().map(usize::to_string).collect();
        return refuse(format!("{sum} threads of ranks {} on {cores} cores", names.join(", ")));
    }
    Ok(())
}

/// A rank's CPU placement, and the reason for it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Decision {
    cpus: Cpus,
    threads: usize,
    why: Why,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Why {
    /// It is the only rank of its host.
    Alone,
    /// The launcher bound the ranks.
    Launcher,
    /// The rank gets its part of the cores, and is bound to it.
    Share,
    /// Not bound: not wanted, not possible, or a rank has more threads than its part has cores.
    Unbound,
}

/// Decides for rank `local` of a host. `requests` are those of all ranks of the host.
fn decide(
    topology: &CpuTopology,
    requests: &[&CpuRequest],
    local: usize,
    binding: Binding,
) -> Decision {
    let parts = requests.len();
    let mine = requests[local];
    let fair = (mine.cpus.len() / parts).max(1);
    let most = (shared_quota(requests) / parts).max(1);
    let with = |cpus: &Cpus, cores: usize, why| {
        let threads = if mine.threads == 0 { cores.clamp(1, most) } else { mine.threads };
        Decision { cpus: cpus.clone(), threads, why }
    };
    if parts == 1 {
        return with(&mine.cpus, mine.cpus.len(), Why::Alone);
    }
    if !share_all(requests) {
        return with(&mine.cpus, mine.cpus.len(), Why::Launcher);
    }
    // If one rank wants more cores than its part, no rank is bound: that rank would become slower.
    let shares: Option<Vec<Cpus>> = (0..parts).map(|part| topology.share(part, parts)).collect();
    let fits = |shares: &Vec<Cpus>| {
        shares.iter().zip(requests).all(|(share, request)| request.threads <= share.len())
    };
    match shares.filter(fits) {
        Some(shares) if binding == Binding::Bind && !mine.cpus.is_empty() => {
            let share = &shares[local];
            with(share, share.len(), Why::Share)
        }
        _ => with(&mine.cpus, fair, Why::Unbound),
    }
}

impl Decision {
    fn line(&self, rank: usize, host: &str, topology: &CpuTopology) -> String {
        let plural = |n: usize| if n == 1 { "" } else { "s" };
        let cpus = &self.cpus;
        let nodes = topology.nodes_of(&self.cpus);
        let place = match nodes.len() {
            0 => "cores unknown".into(),
            count => format!(
                "core{} {} (NUMA node{} {})",
                plural(cpus.len()),
                format_list(cpus),
                plural(count),
                format_list(&nodes)
            ),
        };
        let why = match self.why {
            Why::Alone | Why::Share => "",
            Why::Launcher => ", bound by the launcher",
            Why::Unbound => ", shared with other ranks",
        };
        let threads = self.threads;
        format!("rank {rank} on host {host}: {place}{why}, {threads} thread{}", plural(threads))
    }
}

/// How many of `cpus` the CPU quota (`docker --cpus`, `resources.limits.cpu`) allows; 0: all.
fn quota(cpus: usize) -> usize {
    let usable = std::thread::available_parallelism().map_or(0, usize::from);
    if usable < cpus { usable } else { 0 }
}

const THREADS: Range<usize> = 0..8;
const QUOTA: Range<usize> = 8..16;
/// The number of threads, the quota, and a bit per processor.
const REQUEST_BYTES: usize = 16 + MAX_CPUS / 8;

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::hosts::Hosts;
    use crate::{Link, new_group, thread_links};

    fn request(cpus: impl IntoIterator<Item = usize>, threads: usize) -> CpuRequest {
        CpuRequest { cpus: cpus.into_iter().collect(), threads, quota: 0 }
    }

    fn two_nodes() -> CpuTopology {
        let nodes = [(0, vec![0, 1, 2, 3]), (1, vec![4, 5, 6, 7])];
        CpuTopology::new(&[0, 1, 2, 3, 4, 5, 6, 7], &nodes, |cpu| vec![cpu])
    }

    fn lines(requests: &[CpuRequest], binding: Binding) -> Vec<String> {
        let requests: Vec<_> = requests.iter().collect();
        let topology = two_nodes();
        let line = |rank| decide(&topology, &requests, rank, binding).line(rank, "n1", &topology);
        (0..requests.len()).map(line).collect()
    }

    #[test]
    fn requests_round_trip() {
        let limited = CpuRequest { quota: 3, ..request([1], 2) };
        for request in [request([0, 7, 8, 1023], 5), request([], 0), limited] {
            assert_eq!(CpuRequest::parse(&request.record()), request);
        }
    }

    #[test]
    fn ranks_that_share_all_cores_divide_them() {
        assert_eq!(
            lines(&[request(0..8, 0), request(0..8, 0)], Binding::Bind),
            [
                "rank 0 on host n1: cores 0-3 (NUMA node 0), 4 threads",
                "rank 1 on host n1: cores 4-7 (NUMA node 1), 4 threads"
            ]
        );
        let alone = lines(&[request(0..8, 3)], Binding::Bind);
        assert_eq!(alone, ["rank 0 on host n1: cores 0-7 (NUMA nodes 0-1), 3 threads"]);
        let unbound = lines(&[request(0..8, 0), request(0..8, 0)], Binding::Leave);
        let want =
            "rank 1 on host n1: cores 0-7 (NUMA nodes 0-1), shared with other ranks, 4 threads";
        assert_eq!(unbound[1], want);
    }

    #[test]
    fn ranks_share_the_quota_of_their_container() {
        let limited = |threads, quota| CpuRequest { quota, ..request(0..8, threads) };
        let threads = |requests: &[CpuRequest]| {
            decide(&two_nodes(), &requests.iter().collect::<Vec<_>>(), 0, Binding::Bind).threads
        };
        assert_eq!(threads(&[limited(0, 1)]), 1);
        assert_eq!(threads(&[limited(0, 3)]), 3);
        assert_eq!(threads(&[limited(5, 3)]), 5);
        assert_eq!(threads(&[limited(0, 4), limited(0, 4)]), 2);
        assert_eq!(threads(&[limited(0, 1), limited(0, 1)]), 1);
        let error = check("n1", &[0, 1], &[&limited(0, 1), &limited(0, 1)]).unwrap_err();
        assert!(error.to_string().contains("2 threads of ranks 0, 1 on 1 cores"), "{error}");
    }

    #[test]
    fn launcher_binding_is_preserved() {
        let bound = lines(&[request([0], 0), request([5, 6], 0)], Binding::Bind);
        let want = "rank 1 on host n1: cores 5-6 (NUMA node 1), bound by the launcher, 2 threads";
        assert_eq!(bound[1], want);
        assert_eq!(
            bound[0],
            "rank 0 on host n1: core 0 (NUMA node 0), bound by the launcher, 1 thread"
        );
    }

    #[test]
    fn uneven_threads_and_too_few_cores_leave_ranks_unbound() {
        let uneven = lines(&[request(0..8, 6), request(0..8, 2)], Binding::Bind);
        assert!(uneven.iter().all(|line| line.contains("shared with other ranks")), "{uneven:?}");
        let many: Vec<_> = (0..9).map(|_| request(0..8, 0)).collect();
        let want = "cores 0-7 (NUMA nodes 0-1), shared with other ranks, 1 thread";
        assert!(lines(&many, Binding::Bind).iter().all(|line| line.contains(want)));
        // More processors than fit the kernel's mask.
        let nowhere = CpuTopology::new(&[], &[], |cpu| vec![cpu]);
        let requests = [request([], 0), request([], 2)];
        let unknown = decide(&nowhere, &requests.each_ref(), 1, Binding::Bind);
        let line = unknown.line(1, "n1", &nowhere);
        assert_eq!(line, "rank 1 on host n1: cores unknown, shared with other ranks, 2 threads");
    }

    #[test]
    fn more_threads_than_cores_are_rejected_with_the_remedy() {
        let checked = |requests: &[CpuRequest]| {
            let ranks: Vec<_> = (4..4 + requests.len()).collect();
            let requests: Vec<_> = requests.iter().collect();
            check("n1", &ranks, &requests).map_err(|e| e.to_string())
        };
        assert_eq!(checked(&[request(0..4, 2), request(0..4, 2)]), Ok(()));
        assert_eq!(checked(&[request(0..4, 3), request(0..4, 1)]), Ok(()));
        assert_eq!(checked(&[request(0..4, 0), request(0..4, 0), request(0..4, 0)]), Ok(()));
        assert_eq!(checked(&[request(0..2, 2), request(2..4, 0)]), Ok(()));
        assert_eq!(checked(&[request([], 9)]), Ok(()));
        let error = checked(&[request(0..4, 3), request(0..4, 2)]).unwrap_err();
        assert!(error.starts_with("host n1: 5 threads of ranks 4, 5 on 4 cores"), "{error}");
        assert!(error.contains("parallel.oversubscribe=true"), "{error}");
        let error = checked(&[request(0..1, 0), request(0..1, 0)]).unwrap_err();
        assert!(error.contains("2 threads of ranks 4, 5 on 1 cores"), "{error}");
        let error = checked(&[request(0..2, 2), request(2..4, 3)]).unwrap_err();
        assert!(
            error.contains("rank 5 has 3 threads, but its launcher bound it to core 2-3"),
            "{error}"
        );
    }

    /// Results of all ranks of a two-rank job, running on threads of this process.
    fn bound(
        threads: usize,
        oversubscription: Oversubscription,
    ) -> Vec<Result<CpuAssignment, Error>> {
        let preference = BindPreference { threads, binding: Binding::Leave, oversubscription };
        let links = thread_links(2);
        std::thread::scope(|scope| {
            let rank = |link: Arc<dyn Link>| {
                move || {
                    let hosts = Hosts::gather(link.as_ref(), Duration::from_secs(60))?;
                    let world = new_group(link, hosts.host_ids().to_vec())?;
                    bind(
                        &ConnectedRanks { world, transport: "channels".into(), hosts },
                        &preference,
                    )
                }
            };
            let ranks: Vec<_> = links.into_iter().map(|link| scope.spawn(rank(link))).collect();
            ranks.into_iter().map(|rank| rank.join().unwrap()).collect()
        })
    }

    #[test]
    fn all_ranks_get_the_same_outcome() {
        for (rank, result) in bound(1, Oversubscription::Allow).into_iter().enumerate() {
            let CpuAssignment { line, threads } = result.unwrap();
            assert_eq!(threads, 1);
            assert!(line.starts_with(&format!("rank {rank} on host ")), "{line}");
        }
        for result in bound(1 << 20, Oversubscription::Refuse) {
            let text = result.unwrap_err().to_string();
            assert!(text.contains("2097152 threads of ranks 0, 1 on"), "{text}");
        }
    }
}
