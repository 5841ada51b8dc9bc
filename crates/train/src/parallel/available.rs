//! The memory that ranks may use: set in the config file, or free on their host.

use std::fs;
use std::path::Path;

use neuroshard_collective::{Communicator, Error};
use neuroshard_kernels::ops::DeviceMemory;
use rustix::process::{Resource, getrlimit};

use super::budget::MemoryBudget;
use super::config::Config;

/// Each rank's memory budget, by world rank. Collective. Where a rank computes,
/// `parallel.memory_gib` takes precedence. Otherwise the ranks on one `device` or host share what
/// is free now, so call this before large allocations. [`u64::MAX`] if unknown.
pub fn memory_of_ranks(
    world: &dyn Communicator,
    config: &Config,
    device: Option<&DeviceMemory>,
) -> Result<Vec<MemoryBudget>, Error> {
    let hosts = gather_shares(world, 0, available_bytes().unwrap_or(u64::MAX))?;
    let devices = match device {
        Some(device) => gather_shares(world, device.uuid, device.free_bytes)?,
        None => gather_shares(world, 0, u64::MAX)?,
    };
    let limit = address_space_left().filter(|_| device.is_none()).unwrap_or(u64::MAX);
    let mine = [u64::from(device.is_some()), limit];
    let mut all = vec![[0u64; 2]; world.size()];
    world.all_gather(bytemuck::cast_slice(&mine), bytemuck::cast_slice_mut(&mut all))?;
    let declared = config.declared_bytes(world.size()).unwrap_or_default();
    let budget = |(rank, [has_device, limit]): (usize, [u64; 2])| {
        let free = if has_device == 1 { devices[rank] } else { hosts[rank].min(limit) };
        let bytes = declared.get(rank).copied().unwrap_or(free);
        MemoryBudget { bytes, host_bytes: (has_device == 1).then_some(hosts[rank]) }
    };
    Ok(all.into_iter().enumerate().map(budget).collect())
}

/// Each rank's share of the `free` bytes of its host, or of the `device` there with this UUID.
/// Collective.
fn gather_shares(world: &dyn Communicator, device: u128, free: u64) -> Result<Vec<u64>, Error> {
    let mut mine = host_id().to_vec();
    mine.extend(device.to_le_bytes());
    mine.extend(free.to_le_bytes());
    let mut all = vec![0; mine.len() * world.size()];
    world.all_gather(&mine, &mut all)?;
    let ranks: Vec<(&[u8], u64)> = all
        .chunks(mine.len())
        .map(|rank| {
            let (host, left) = rank.split_at(HOST_ID_BYTES + size_of::<u128>());
            (host, left.iter().rev().fold(0, |bytes, &byte| bytes << 8 | u64::from(byte)))
        })
        .collect();
    Ok(shares(&ranks))
}

/// Remaining address space in bytes, if limited (`ulimit -v`), as on many login nodes.
fn address_space_left() -> Option<u64> {
    left_below(getrlimit(Resource::As).current, "VmSize:")
}

/// What this process has left of a `limit` on the size with this `label` in its status.
fn left_below(limit: Option<u64>, label: &str) -> Option<u64> {
    let limit = limit?;
    let used = bytes_in(&fs::read_to_string("/proc/self/status").ok()?, label)?;
    Some(limit.saturating_sub(used))
}

/// Like [`available_bytes`], and also within this process's own limits: `ulimit -v` and `-d`.
pub fn allocatable_bytes() -> Option<u64> {
    let data_left = left_below(getrlimit(Resource::Data).current, "VmData:");
    [available_bytes(), address_space_left(), data_left].into_iter().flatten().min()
}

/// Free host memory within this process's cgroup limits, in bytes. `None` if unknown.
pub fn available_bytes() -> Option<u64> {
    let of_host = available_in(&fs::read_to_string("/proc/meminfo").ok()?)?;
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let of_groups = dirs_in(&groups).into_iter().filter_map(|(dir, names)| {
        let read = |name: &str| fs::read_to_string(Path::new(&dir).join(name)).ok();
        let limit = read(names[0])?;
        let used = read(names[1])?;
        let stat = read("memory.stat")?;
        left_in(&limit, &used, &stat)
    });
    Some(of_groups.fold(of_host, u64::min))
}

/// Physical memory of this host, in bytes.
pub fn total_bytes() -> Option<u64> {
    bytes_in(&fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")
}

/// Divides the free memory of each host equally among its ranks. Each rank is given as its host and
/// the free bytes that it saw; the smallest value of a host counts.
fn shares(ranks: &[(&[u8], u64)]) -> Vec<u64> {
    let share = |host: &[u8]| {
        let here = ranks.iter().filter(|(other, _)| *other == host);
        let least = here.clone().map(|(_, left)| *left).min().unwrap_or(0);
        if least == u64::MAX { least } else { least / here.count().max(1) as u64 }
    };
    ranks.iter().map(|(host, _)| share(host)).collect()
}

/// `MemAvailable` of `/proc/meminfo`, in bytes.
fn available_in(meminfo: &str) -> Option<u64> {
    bytes_in(meminfo, "MemAvailable:")
}

/// The size after `label` in a file of `/proc`, in bytes.
fn bytes_in(text: &str, label: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// The memory cgroup directories in `/proc/self/cgroup` and their ancestors, with the names of
/// their accounting files. Lines are `0::/path` in v2 and `9:memory:/path` in v1.
fn dirs_in(groups: &str) -> Vec<(String, [&'static str; 2])> {
    let mut dirs = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) =
            (fields.next(), fields.next(), fields.next())
        else {
            continue;
        };
        let (root, names) = match controllers {
            "" => ("/sys/fs/cgroup", ["memory.max", "memory.current"]),
            list if list.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", ["memory.limit_in_bytes", "memory.usage_in_bytes"])
            }
            _ => continue,
        };
        // If the group is outside this process's view, the path begins with `..`.
        let path = path.trim_matches('/').split('/').filter(|part| !part.is_empty());
        let mut dir = root.to_owned();
        dirs.push((dir.clone(), names));
        for part in path.take_while(|part| *part != "..") {
            dir = format!("{dir}/{part}");
            dirs.push((dir.clone(), names));
        }
    }
    dirs
}

/// What a control group has left: its limit minus its use, without inactive file pages. `None`
/// without a limit.
fn left_in(limit: &str, used: &str, stat: &str) -> Option<u64> {
    let limit: u64 = limit.trim().parse().ok()?;
    let used: u64 = used.trim().parse().ok()?;
    let reclaimable = stat.lines().find_map(|line| line.strip_prefix("inactive_file "));
    let reclaimable: u64 = reclaimable.and_then(|n| n.trim().parse().ok()).unwrap_or(0);
    Some(limit.saturating_sub(used.saturating_sub(reclaimable)))
}

/// Identifies this host by the boot id of its kernel.
fn host_id() -> [u8; HOST_ID_BYTES] {
    let mut id = [0; HOST_ID_BYTES];
    let boot = fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let len = boot.len().min(HOST_ID_BYTES);
    id[..len].copy_from_slice(&boot[..len]);
    id
}

/// The length of a UUID as text.
const HOST_ID_BYTES: usize = 36;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meminfo_is_read() {
        let text = "MemTotal:       24629620 kB\nMemFree: 5 kB\nMemAvailable:   24017532 kB\n";
        assert_eq!(available_in(text), Some(24_017_532 << 10));
        for text in ["", "MemTotal: 5 kB\n", "MemAvailable: many kB\n", "MemAvailable: 5 MB\n"] {
            assert_eq!(available_in(text), None, "{text}");
        }
    }

    #[test]
    fn cgroups_v1_and_v2_are_found_with_their_ancestors() {
        let two = dirs_in("0::/system.slice/slurm/job_7\n");
        let paths: Vec<_> = two.iter().map(|(path, _)| path.as_str()).collect();
        let root = "/sys/fs/cgroup";
        let want = ["", "/system.slice", "/system.slice/slurm", "/system.slice/slurm/job_7"];
        assert_eq!(paths, want.map(|rest| format!("{root}{rest}")));
        assert!(two.iter().all(|(_, names)| names[0] == "memory.max"));
        let one = dirs_in("11:cpu,cpuacct:/a\n9:memory:/docker/x\nnonsense\n");
        assert_eq!(one.len(), 3);
        assert_eq!(one[2].0, "/sys/fs/cgroup/memory/docker/x");
        assert_eq!(one[2].1[0], "memory.limit_in_bytes");
        assert_eq!(dirs_in("0::/../other\n").len(), 1);
    }

    #[test]
    fn cgroup_page_cache_counts_as_available() {
        let stat = "anon 500\ninactive_file 200\nactive_file 100\n";
        assert_eq!(left_in("1000\n", "700\n", stat), Some(500));
        assert_eq!(left_in("1000\n", "1400\n", ""), Some(0));
        assert_eq!(left_in("max\n", "700\n", stat), None);
    }

    #[test]
    fn ranks_on_one_host_share_its_memory() {
        let a = &b"a"[..];
        let b = &b"b"[..];
        let ranks = [(a, 900), (a, 1000), (b, 400), (a, 950)];
        assert_eq!(shares(&ranks), [300, 300, 400, 300]);
        assert_eq!(shares(&[(a, u64::MAX), (a, u64::MAX)]), [u64::MAX; 2]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_limit_on_data_counts_what_is_in_use() {
        assert_eq!(left_below(None, "VmData:"), None);
        assert_eq!(left_below(Some(1), "VmData:"), Some(0));
    }

    #[test]
    fn this_host_has_memory_left() {
        assert!(available_bytes().is_none_or(|bytes| bytes > 1 << 20));
    }
}
