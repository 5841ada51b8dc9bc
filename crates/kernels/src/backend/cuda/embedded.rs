//! The compiled kernels in this program. There are none if it was built without a CUDA compiler.

include!(concat!(env!("OUT_DIR"), "/kernels/embedded.rs"));

#[cfg(test)]
mod tests {
    #[test]
    fn fatbins_are_aligned_as_in_programs_of_nvcc() {
        if super::FATBINS.is_empty() {
            println!("SKIPPED LOUDLY: built without kernels (scripts/setup-cuda.sh)");
        }
        for (file, fatbin) in super::FATBINS {
            assert!(fatbin.as_ptr().cast::<u64>().is_aligned(), "{file}");
        }
    }
}
