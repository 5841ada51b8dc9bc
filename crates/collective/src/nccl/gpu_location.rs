//! Checks which rank is on which GPU before NCCL is initialized.
//!
//! Before 2.30, NCCL rejects two ranks on one GPU; since then it requires an explicit opt-in
//! (`NCCL_MULTI_RANK_GPU_ENABLE`). The kernels of all ranks must be resident at once, so each is
//! limited to a few blocks.

use super::error::Error;
use super::library::Version;
use super::memory::max_ctas_for;
use crate::Communicator;

/// What a rank sends to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GpuLocation {
    /// The rank's number in errors.
    pub name: usize,
    /// The host's boot id, which all its containers share.
    pub host: String,
    /// The GPU's PCI bus id.
    pub bus_id: String,
    pub version: Version,
}

impl GpuLocation {
    /// Serializes it into [`LOCATION_BYTES`] bytes.
    pub fn record(&self) -> Vec<u8> {
        let Self { name, host, bus_id, version: Version(a, b, c) } = self;
        let mut text = format!("{name}\n{host}\n{bus_id}\n{a}\n{b}\n{c}\n").into_bytes();
        text.resize(LOCATION_BYTES, 0);
        text
    }

    /// Parses the output of [`Self::record`].
    pub fn parse(record: &[u8]) -> Result<Self, Error> {
        let wrong = || {
            Error::Ranks("a rank's location cannot be read; do all run the same program?".into())
        };
        let text = std::str::from_utf8(record).map_err(|_| wrong())?;
        let lines: Vec<&str> = text.split('\n').collect();
        let [name, host, bus_id, a, b, c, _] = lines[..] else { return Err(wrong()) };
        let number = |text: &str| text.parse().map_err(|_| wrong());
        Ok(Self {
            name: name.parse().map_err(|_| wrong())?,
            host: host.to_owned(),
            bus_id: bus_id.to_owned(),
            version: Version(number(a)?, number(b)?, number(c)?),
        })
    }
}

/// The locations of all ranks; collective.
pub(super) fn gather(
    comm: &dyn Communicator,
    mine: &GpuLocation,
) -> Result<Vec<GpuLocation>, Error> {
    let mut all = vec![0; LOCATION_BYTES * comm.size()];
    comm.all_gather(&mine.record(), &mut all).map_err(|error| Error::Ranks(error.to_string()))?;
    all.as_chunks::<LOCATION_BYTES>().0.iter().map(|record| GpuLocation::parse(record)).collect()
}

/// The limit on NCCL's thread blocks; an error if the layout is unsupported. All ranks with the
/// same environment reach the same result. NCCL gives `NCCL_MAX_CTAS` precedence over it.
pub(super) fn max_ctas(
    locations: &[GpuLocation],
    environment: &dyn Fn(&str) -> Option<String>,
) -> Result<u16, Error> {
    let hosts = locations.iter().map(|it| locations.iter().filter(|other| other.host == it.host));
    let usual = max_ctas_for(hosts.map(Iterator::count).max().unwrap_or(1));
    let Some(first) = locations.first() else { return Ok(usual) };
    if let Some(other) = locations.iter().find(|location| location.version != first.version) {
        let rank = other.name;
        let theirs = other.version;
        return Err(Error::Versions { rank, theirs, first: first.version });
    }
    let same = |a: &GpuLocation, b: &GpuLocation| (&a.host, &a.bus_id) == (&b.host, &b.bus_id);
    let together = |location: &GpuLocation| -> Vec<usize> {
        locations.iter().filter(|other| same(location, other)).map(|other| other.name).collect()
    };
    let most = locations
        .iter()
        .map(|location| (location, together(location)))
        .max_by_key(|(_, r)| r.len());
    let Some((GpuLocation { bus_id, version, .. }, ranks)) = most else { return Ok(usual) };
    if ranks.len() == 1 {
        return Ok(usual);
    }
    let bus_id = bus_id.clone();
    if *version < SHARES_GPUS {
        return Err(Error::SharedGpu { ranks, bus_id, have: *version });
    }
    let setting = |name: &str| environment(name).unwrap_or_default();
    if setting("NCCL_MULTI_RANK_GPU_ENABLE") != "1" {
        let setting = "NCCL_MULTI_RANK_GPU_ENABLE=1";
        return Err(Error::SharedGpuSetting { ranks, bus_id, setting });
    }
    if setting("NCCL_NVLS_ENABLE") == "1" {
        return Err(Error::SharedGpuSetting { ranks, bus_id, setting: "NCCL_NVLS_ENABLE=0" });
    }
    Ok(FEW_CTAS.min(usual))
}

/// Size of one rank's record.
const LOCATION_BYTES: usize = 192;
/// The first version that supports several ranks on a GPU.
const SHARES_GPUS: Version = Version(2, 30, 0);
/// Thread blocks per rank on a shared GPU.
const FEW_CTAS: u16 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn location(name: usize, host: &str, bus_id: &str, version: Version) -> GpuLocation {
        GpuLocation { name, host: host.into(), bus_id: bus_id.into(), version }
    }

    const NEW: Version = Version(2, 30, 3);

    #[test]
    fn gpu_locations_round_trip() {
        let mine = location(12, "0d2e8bf0-7a44-4b5e-a9a6-5a1d9f6ec9a4", "0000:1b:00.0", NEW);
        assert_eq!(GpuLocation::parse(&mine.record()), Ok(mine));
        assert!(matches!(GpuLocation::parse(&[0; LOCATION_BYTES]), Err(Error::Ranks(_))));
        assert!(matches!(GpuLocation::parse(b"1\na\nb\nx\n2\n3\n"), Err(Error::Ranks(_))));
    }

    #[test]
    fn one_gpu_per_rank_needs_no_settings() {
        // The same address on another host is another GPU.
        let old = Version(2, 18, 3);
        let apart =
            [location(0, "a", "1", old), location(1, "a", "2", old), location(2, "b", "1", old)];
        assert_eq!(max_ctas(&apart, &|_| None), Ok(16));
        assert_eq!(max_ctas(&[], &|_| None), Ok(16));
        let large = Vec::from_iter((0..16).map(|gpu| location(gpu, "a", &gpu.to_string(), old)));
        assert_eq!(max_ctas(&large, &|_| None), Ok(4));
    }

    #[test]
    fn shared_gpu_requires_recent_nccl_and_settings() {
        let shared = |version| [location(4, "a", "1", version), location(5, "a", "1", version)];
        let with = |set: &'static [(&str, &str)]| {
            move |name: &str| {
                set.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
            }
        };
        let on = with(&[("NCCL_MULTI_RANK_GPU_ENABLE", "1")]);
        let old = max_ctas(&shared(Version(2, 29, 7)), &on).unwrap_err();
        assert!(matches!(&old, Error::SharedGpu { ranks, .. } if ranks == &[4, 5]), "{old}");
        let unset = max_ctas(&shared(NEW), &|_| None).unwrap_err().to_string();
        assert!(
            unset.contains("ranks 4, 5 share GPU 1: start every rank with NCCL_MULTI"),
            "{unset}"
        );
        assert_eq!(max_ctas(&shared(NEW), &on), Ok(FEW_CTAS));
        let nvls = with(&[("NCCL_MULTI_RANK_GPU_ENABLE", "1"), ("NCCL_NVLS_ENABLE", "1")]);
        let nvls = max_ctas(&shared(NEW), &nvls).unwrap_err().to_string();
        assert!(nvls.contains("NCCL_NVLS_ENABLE=0"), "{nvls}");
    }

    #[test]
    fn version_mismatch_is_reported() {
        let mixed = [location(0, "a", "1", NEW), location(1, "a", "2", Version(2, 32, 3))];
        let error = max_ctas(&mixed, &|_| None).unwrap_err();
        assert!(
            error.to_string().contains("rank 1 has NCCL 2.32.3, the first has 2.30.3"),
            "{error}"
        );
    }
}
