#!/usr/bin/env bash
# Builds the program with its kernels, and packs it with all that scripts/bench/gpu_check.py needs on a machine
# without Rust or a network. That machine needs a glibc at least as new as this one's. NEUROSHARD_BIN names a
# program that is already built.
#
#   scripts/gpu_bundle.sh [FILE]      default: target/neuroshard-gpu.tar.xz
set -euo pipefail
bundle=$(realpath -m "${1:-$(dirname "$0")/../target/neuroshard-gpu.tar.xz}")
program=${NEUROSHARD_BIN:+$(realpath -e "$NEUROSHARD_BIN")}
cd "$(dirname "$0")/.."

if [ -z "$program" ]; then
  scripts/setup-cuda.sh
  cargo build --release --locked
  program=${CARGO_TARGET_DIR:-target}/release/neuroshard
fi
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
top=$staging/neuroshard-gpu
mkdir "$top"
git ls-files --cached --others --exclude-standard -- LICENSE kernels docs/scenarios/attack.toml \
  docs/start/test-a-gpu.md 'scripts/bench/*.py' | xargs cp --parents --target-directory "$top"
git describe --always --dirty >"$top/COMMIT"
strip -o "$top/neuroshard" "$program"
cat >"$top/check" <<'END'
#!/bin/sh
here=$(dirname "$(readlink -f "$0")")
NEUROSHARD_BIN=$here/neuroshard exec "${PYTHON:-python3}" "$here/scripts/bench/gpu_check.py" "$@"
END
chmod +x "$top/check"
mkdir -p "$(dirname "$bundle")"
XZ_OPT='-1 -T0' tar -C "$staging" --owner=0 --group=0 --auto-compress -cf "$bundle" neuroshard-gpu
echo "$bundle has $(($(stat -c %s "$bundle") / 1000000)) MB."
echo "On the GPU's machine, run: tar xf $(basename "$bundle") && neuroshard-gpu/check first"
