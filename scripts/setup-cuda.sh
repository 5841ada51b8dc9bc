#!/usr/bin/env bash
# Installs the tools that compile and inspect CUDA kernels into target/cuda, from PyPI: NVRTC, CUDA's headers and
# the disassemblers (about 100 MB to download, 150 MB on disk). Needs no root, no GPU, no driver.
# Does nothing if they are installed.
#
# build.rs runs it as `setup-cuda.sh --for-build TARGET`. It then installs into TARGET/cuda, only where there is an NVIDIA
# driver, and installs no packages of the system.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/requirements.sh

case "$#:${1:-}" in
  0:) target=target ;;
  2:--for-build)
    has_nvidia_driver || exit 0
    target=$2
    install_packages() { return 1; }
    ;;
  *) echo "usage: $0" >&2; exit 2 ;;
esac

# 12.8 is the newest CUDA whose output runs on every driver that we support: docs/internals/write-a-kernel.md, "Compilers and drivers".
NVRTC=12.8.93
WHEELS=(
  nvidia-cuda-nvrtc-cu12==$NVRTC
  nvidia-nvfatbin-cu12==12.8.90
  nvidia-cuda-runtime-cu12==12.8.90
  # Headers for host code, such as the emulator. PyPI has no complete set for CUDA 12.
  nvidia-cuda-crt==13.0.88
  nvidia-cuda-runtime==13.0.96
  nvidia-cuda-cccl==13.0.85
  # The disassemblers of CUDA 12 are not on PyPI; these read its code.
  nvidia-cuda-cuobjdump==13.2.86
  nvidia-cuda-nvdisasm==13.2.86
)
FOLDER=$target/cuda
COMPILER=$FOLDER/nvrtc-compiler
STAMP=$FOLDER/installed
wanted="${WHEELS[*]} $(cksum <scripts/cuda/nvrtc-compiler.cc)"

# Two builds may start at once.
mkdir -p "$target"
exec 8>"$FOLDER.lock"
if command -v flock >/dev/null; then flock 8 || true; fi

if [ -f "$STAMP" ] && [ "$(cat "$STAMP")" = "$wanted" ] && "$COMPILER" --version >/dev/null 2>&1; then
  echo "CUDA compiler: $COMPILER is already installed"
  exit 0
fi

require_pip
require_cxx
fresh=$FOLDER.new
for attempt in 1 2 3 4; do
  rm -rf "$fresh"
  # The warning about root is turned off by a variable: pip before 22.1 refuses the option.
  if PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --no-deps --only-binary=:all: --no-compile \
    --no-cache-dir --disable-pip-version-check --target "$fresh" "${WHEELS[@]}"; then
    break
  fi
  if [ $attempt = 4 ]; then
    echo "The CUDA compiler could not be installed from PyPI; see pip's output above." >&2
    exit 1
  fi
  sleep $((5 * attempt))
done
# A second copy of NVRTC, which nothing loads.
rm -f "$fresh"/nvidia/cuda_nvrtc/lib/*.alt.so*
# DT_RPATH takes precedence over LD_LIBRARY_PATH, where a cluster's CUDA module has another NVRTC.
g++ -std=c++17 -Wall -Wextra scripts/cuda/nvrtc-compiler.cc -o "$fresh/nvrtc-compiler" -DNVRTC_VERSION="\"$NVRTC\"" \
  -isystem "$fresh/nvidia/cuda_nvrtc/include" "$fresh/nvidia/cuda_nvrtc/lib/libnvrtc.so.12" \
  -isystem "$fresh/nvidia/nvfatbin/include" "$fresh/nvidia/nvfatbin/lib/libnvfatbin.so.12" \
  -Wl,--disable-new-dtags,-rpath,'$ORIGIN/nvidia/cuda_nvrtc/lib:$ORIGIN/nvidia/nvfatbin/lib'
rm -rf "$FOLDER"
mv "$fresh" "$FOLDER"
echo "$wanted" >"$STAMP"
# build.rs looks for a compiler again when its own time stamp changes. One that is running would be run twice.
[ $# != 0 ] || touch build.rs
echo "CUDA compiler: installed $COMPILER"
