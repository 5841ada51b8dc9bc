#!/usr/bin/env bash
# Builds the stand-in for NVIDIA's driver and NCCL (tests/emulator/standin/standin.h), and the emulator behind it. Use it as
#
#   LD_LIBRARY_PATH=target/emulator/standin STANDIN_GPU=a100 neuroshard train ...
#
# An argument replaces the directory target/emulator.
set -euo pipefail
cd "$(dirname "$0")/../.."
emulator=${1:-target/emulator}
scripts/cuda/build-emulator.sh "$emulator"

include=${CUDA_HOME:-}/include
[ -f "$include/cuda.h" ] || include=target/cuda/nvidia/cu13/include
out=$emulator/standin
library=$out/libcuda.so.1
mkdir -p $out
if [ ! -f $library ] || [ -n "$(find tests/emulator/standin tests/emulator/sass/sass.h "$0" -newer $library)" ]; then
  g++ -std=c++17 -O1 -g1 -fPIC -shared -Wall -Wextra -Wno-missing-field-initializers -Wno-unknown-pragmas \
    -Wno-unused-parameter -isystem "$include" -isystem "$include/cccl" -I tests/emulator tests/emulator/standin/*.cc \
    -L "$emulator" -lneuroshard_emulator -Wl,-rpath,'$ORIGIN/..' -o $library.new
  mv $library.new $library
fi
# One library under both names, so that NCCL sees the driver's streams.
ln -sf libcuda.so.1 $out/libnccl.so.2
echo "built $library"
