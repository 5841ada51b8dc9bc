#!/usr/bin/env bash
# Builds libneuroshard_emulator.so, the interpreter of the kernels' machine code (tests/emulator/sass/sass.h), unless it is
# up to date. It needs g++, and at run time the disassembler of scripts/setup-cuda.sh.
#
# An argument replaces the directory target/emulator.
set -euo pipefail
cd "$(dirname "$0")/../.."
out=${1:-target/emulator}
library=$out/libneuroshard_emulator.so
command -v g++ >/dev/null || { echo "g++ is missing: apt install g++" >&2; exit 1; }

# No contraction: a product and a sum are two roundings. Kernels read memory as any type.
flags=(-std=c++17 -O2 -ftree-vectorize -g1 -fPIC -fno-semantic-interposition -shared -ffp-contract=off -fno-math-errno
  -fno-trapping-math -fno-strict-aliasing -Wall -Wextra -Wno-missing-field-initializers
  "-DDISASSEMBLE_SCRIPT=\"$PWD/scripts/cuda/disassemble.sh\"")
if [[ $(g++ -dumpmachine) = x86_64* ]] && grep -qw avx2 /proc/cpuinfo; then
  # With this tuning, registers are copied in the same 32-byte pieces in which they are computed.
  flags+=(-march=haswell -mtune=skylake-avx512)
fi

wanted="${flags[*]} $(cat tests/emulator/library.cc tests/emulator/sass/* | cksum)"
if [ ! -f "$library" ] || [ "$(cat "$out/built" 2>/dev/null)" != "$wanted" ]; then
  mkdir -p "$out"
  # As one translation unit it compiles faster, and register accesses are inlined.
  printf '#include "%s"\n' tests/emulator/sass/*.cc tests/emulator/library.cc | g++ "${flags[@]}" -x c++ - -o "$library.new"
  mv "$library.new" "$library"
  echo "$wanted" >"$out/built"
fi
echo "built $library"
