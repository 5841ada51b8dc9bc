//! Identifies each kernel by a hash of its machine code, so that a record from a GPU can say what
//! it covers.
//!
//! NVIDIA does not document the fatbin. The fields read here are those that `cuobjdump` prints.

use std::collections::BTreeMap;

use object::read::elf::ElfFile64;
use object::{LittleEndian, Object, ObjectSection};

use super::embedded::{ARCHITECTURES, FATBINS};

/// The hash of each kernel, by its name.
pub type KernelHashes = BTreeMap<String, String>;

/// The kernels in this program, by architecture, such as `sm_90a`. An architecture is missing if
/// there is no code for it, or if another compiler has compressed that code.
pub fn hashes() -> BTreeMap<&'static str, KernelHashes> {
    let mut all = BTreeMap::<_, KernelHashes>::new();
    for (number, cubin) in FATBINS.iter().flat_map(|(_, fatbin)| cubins(fatbin)) {
        let name = format!("sm_{number}");
        let architecture = ARCHITECTURES.iter().find(|it| it.trim_end_matches('a') == name);
        if let (Some(architecture), Ok(elf)) = (architecture, ElfFile64::parse(cubin)) {
            all.entry(*architecture).or_default().extend(hash_kernels(&elf));
        }
    }
    all
}

fn hash_kernels(elf: &ElfFile64<'_, LittleEndian>) -> KernelHashes {
    let mut hashes = KernelHashes::new();
    for section in elf.sections() {
        if let (Ok(name), Ok(code)) = (section.name(), section.data())
            && let Some(kernel) = name.strip_prefix(".text.")
        {
            hashes.insert(kernel.to_owned(), blake3::hash(code).to_hex()[..HASH_DIGITS].to_owned());
        }
    }
    hashes
}

/// The cubins of a fatbin, each with the number of its architecture.
fn cubins(fatbin: &[u8]) -> Vec<(usize, &[u8])> {
    let mut found = Vec::new();
    let mut rest = fatbin.get(FATBIN_HEADER_BYTES..).unwrap_or_default();
    while let Some((entry, after)) = split_entry(rest) {
        if entry.kind == CUBIN {
            found.push((entry.architecture, entry.payload));
        }
        rest = after;
    }
    found
}

/// A cubin or a PTX text.
struct Entry<'a> {
    kind: usize,
    architecture: usize,
    payload: &'a [u8],
}

fn split_entry(bytes: &[u8]) -> Option<(Entry<'_>, &[u8])> {
    let field = |at: usize, len: usize| {
        let digits = bytes.get(at..at + len)?.iter().rev();
        Some(digits.fold(0, |value, byte| value << 8 | usize::from(*byte)))
    };
    let header_bytes = field(4, 4).filter(|bytes| *bytes > 0)?;
    let (payload, rest) = bytes.get(header_bytes..)?.split_at_checked(field(8, 8)?)?;
    Some((Entry { kind: field(0, 2)?, architecture: field(28, 4)?, payload }, rest))
}

const FATBIN_HEADER_BYTES: usize = 16;
const CUBIN: usize = 2;
const HASH_DIGITS: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_architectures_have_their_own_code() {
        if FATBINS.is_empty() {
            println!("SKIPPED no-kernels: built without kernels (scripts/setup-cuda.sh)");
            return;
        }
        let all = hashes();
        assert_eq!(Vec::from_iter(all.keys().copied()), ["sm_80", "sm_90a"]);
        let [ampere, hopper] = [&all["sm_80"], &all["sm_90a"]];
        assert!(hopper.contains_key("matmul_forward_grid_wgmma"));
        assert!(ampere.len() >= FATBINS.len());
        assert!(ampere.iter().all(|(kernel, hash)| hopper.get(kernel) != Some(hash)));
    }

    #[test]
    fn a_truncated_fatbin_has_fewer_cubins() {
        for (_, fatbin) in FATBINS {
            assert_eq!(cubins(fatbin).len(), 2);
            assert!(cubins(&fatbin[..100]).is_empty());
        }
        assert!(cubins(&[0; 200]).is_empty());
    }
}
