//! The manifest of a saved cluster: the sealed `outer.json`, which describes the other files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{ContributionStats, Error, StepAssignment};
use crate::crypto::Hash;
use crate::{checkpoint, files};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    /// BLAKE3 of this file with zeros in place of this field's digits.
    pub seal: String,
    pub format: String,
    pub version: u64,
    /// Inner steps done: the name of the checkpoint in `inner/`.
    pub step: u64,
    /// The cluster's state hash, which covers the inner state too.
    pub state_hash: Hash,
    /// The settings that must match in order to resume, by key.
    pub job: BTreeMap<String, String>,
    /// What the cluster reads.
    pub assignment: StepAssignment,
    pub fragments: Vec<FragmentEntry>,
    pub outer: FileEntry,
    pub residuals: FileEntry,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FileEntry {
    /// Its size in bytes.
    pub size_bytes: u64,
    /// BLAKE3 of the header.
    pub head_hash: Hash,
    /// In file order.
    pub tensors: Vec<TensorEntry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FragmentEntry {
    /// Outer steps taken.
    pub round: u64,
    /// Statistics of the update in flight, if any; floats as bit patterns.
    pub in_flight: Option<[u64; 6]>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TensorEntry {
    pub name: String,
    pub dtype: Dtype,
    pub elements: u64,
    /// BLAKE3 of its bytes.
    pub hash: Hash,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Dtype {
    F32,
    U8,
}

impl Dtype {
    fn size_bytes(self) -> usize {
        match self {
            Self::F32 => 4,
            Self::U8 => 1,
        }
    }
}

impl Manifest {
    /// The text of the file, with its seal.
    pub fn sealed_text(&self) -> String {
        let unsealed = Self { seal: checkpoint::UNSEALED.into(), ..self.clone() };
        let mut text = serde_json::to_string_pretty(&unsealed).unwrap_or_default();
        text.push('\n');
        checkpoint::seal(&text)
    }

    /// Reads and checks the file in `dir`.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(MANIFEST);
        let damaged = |what: String| Error::Damaged { path: path.clone(), what };
        let file = File::open(&path).map_err(files::Error::new("open", &path))?;
        let mut text = Vec::new();
        file.take(MAX_BYTES + 1)
            .read_to_end(&mut text)
            .map_err(files::Error::new("read", &path))?;
        if text.len() as u64 > MAX_BYTES {
            return Err(damaged(format!("more than {MAX_BYTES} bytes")));
        }
        let head: Head = serde_json::from_slice(&text)
            .map_err(|e| damaged(format!("not the manifest of a saved cluster: {e}")))?;
        if head.format != FORMAT || head.version != VERSION {
            return Err(damaged(format!(
                "it is {:?} version {}; this program reads {FORMAT:?} version {VERSION}",
                head.format, head.version
            )));
        }
        if !checkpoint::is_seal_valid(&text, &head.seal) {
            return Err(damaged("its seal does not hold: bytes have changed".into()));
        }
        serde_json::from_slice(&text)
            .map_err(|e| damaged(format!("not the manifest of a saved cluster: {e}")))
    }
}

impl FileEntry {
    /// The header of a safetensors file with these `tensors`, or `None` if their sizes overflow.
    pub fn head_of(tensors: &[TensorEntry]) -> Option<Vec<u8>> {
        let (mut entries, mut end) = (Vec::new(), 0usize);
        for tensor in tensors {
            let elements = usize::try_from(tensor.elements).ok()?;
            let start = end;
            end = start.checked_add(elements.checked_mul(tensor.dtype.size_bytes())?)?;
            let dtype = match tensor.dtype {
                Dtype::F32 => safetensors::Dtype::F32,
                Dtype::U8 => safetensors::Dtype::U8,
            };
            let (shape, data_offsets) = (vec![elements], (start, end));
            let info = safetensors::tensor::TensorInfo { dtype, shape, data_offsets };
            entries.push((tensor.name.clone(), info));
        }
        let metadata = safetensors::tensor::Metadata::new(None, entries).ok()?;
        let mut text = serde_json::to_vec(&metadata).ok()?;
        text.resize(text.len().next_multiple_of(8), b' ');
        Some([&(text.len() as u64).to_le_bytes()[..], &text].concat())
    }
}

impl TensorEntry {
    /// Its size in bytes, or `None` on overflow.
    pub fn size_bytes(&self) -> Option<u64> {
        self.elements.checked_mul(self.dtype.size_bytes() as u64)
    }
}

/// Stores floats as bit patterns, because decimal digits would round them.
pub(super) fn stats_to_words(sent: &ContributionStats) -> [u64; 6] {
    let lag = sent.pseudo_gradient_lag1;
    [
        sent.pseudo_gradient_norm.to_bits(),
        u64::from(lag.is_some()),
        lag.unwrap_or_default().to_bits(),
        sent.residual_norm.to_bits(),
        sent.update_bytes,
        sent.bits_per_weight.to_bits(),
    ]
}

pub(super) fn stats_from_words(words: &[u64; 6]) -> ContributionStats {
    let &[norm, has_lag, lag, residual, update_bytes, bits] = words;
    ContributionStats {
        pseudo_gradient_norm: f64::from_bits(norm),
        pseudo_gradient_lag1: (has_lag != 0).then_some(f64::from_bits(lag)),
        residual_norm: f64::from_bits(residual),
        update_bytes,
        bits_per_weight: f64::from_bits(bits),
    }
}

/// The fields that every version has.
#[derive(Deserialize)]
struct Head {
    #[serde(default)]
    seal: String,
    #[serde(default)]
    format: String,
    #[serde(default)]
    version: u64,
}

pub(super) const MANIFEST: &str = "outer.json";

/// The state that other members also have, or that the end of the round replaces.
pub(super) const OUTER: &str = "outer.safetensors";

/// The residuals, which no other member has.
pub(super) const RESIDUALS: &str = "residuals.safetensors";

/// The directory of the inner checkpoint.
pub(super) const INNER: &str = "inner";

pub(super) const FORMAT: &str = "neuroshard cluster";

pub(super) const VERSION: u64 = 2;

/// A manifest needs a few lines per fragment; more is an attack or a mistake.
const MAX_BYTES: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_come_back_from_their_words() {
        for lag in [None, Some(0.0), Some(-1.0 / 3.0)] {
            let sent = ContributionStats {
                pseudo_gradient_norm: 0.1 + 0.2,
                pseudo_gradient_lag1: lag,
                residual_norm: f64::MIN_POSITIVE / 3.0,
                update_bytes: u64::MAX,
                bits_per_weight: 0.1488,
            };
            assert_eq!(stats_from_words(&stats_to_words(&sent)), sent);
        }
    }

    #[test]
    fn the_head_is_one_that_the_library_reads() {
        let entry = |name: &str, dtype, elements| TensorEntry {
            name: name.into(),
            dtype,
            elements,
            hash: Hash([0; 32]),
        };
        let tensors =
            [entry("b", Dtype::F32, 3), entry("a", Dtype::F32, 0), entry("c", Dtype::U8, 5)];
        let head = FileEntry::head_of(&tensors).expect("small");
        let file = [head, vec![1; 17]].concat();
        let read = safetensors::SafeTensors::deserialize(&file).expect("a safetensors file");
        assert_eq!(read.tensor("c").expect("there").data(), [1; 5]);
        assert_eq!(read.tensor("b").expect("there").shape(), [3]);
        assert_eq!(FileEntry::head_of(&[entry("a", Dtype::F32, u64::MAX)]), None);
    }
}
