#!/usr/bin/env bash
# Compiles one .cu file for one architecture with the flags of build.rs, and prints the compiler's report.
#
#   scripts/cuda/compile-kernel.sh kernels/rope.cu sm_80|sm_90a OUT.fatbin
#
# With NEUROSHARD_EMULATOR_FATBIN=OUT.fatbin, the emulator runs these kernels instead of the embedded ones.
set -euo pipefail
[ $# = 3 ] || { echo "usage: $0 FILE.cu sm_80|sm_90a OUT.fatbin" >&2; exit 2; }
root=$(dirname "$0")/../..
mapfile -t flags < <(sed -n '/^const FLAGS/,/^];/s/^ *"\(.*\)",$/\1/p' "$root/build.rs")
[ ${#flags[@]} -gt 0 ] || { echo "$0 cannot find FLAGS in build.rs" >&2; exit 1; }
"${NVCC:-$root/target/cuda/nvrtc-compiler}" "${flags[@]}" -fatbin -o "$3" "-gencode=arch=compute_${2#sm_},code=$2" "$1"
