#!/usr/bin/env bash
# Rebuilds the checked-out commit from nothing, and compares the result with a release, byte for byte.
#
#   scripts/checks/reproducible.sh [DIST [ARCH]]     # defaults: target/dist and x86_64
#
# The source, the crates and the C and CUDA compilers all get new paths. It takes as long as scripts/release.sh.
set -euo pipefail
project=$(realpath "$(dirname "$0")/../..")
dist=$(realpath "${1:-$project/target/dist}") arch=${2:-x86_64}
compgen -G "$dist/*$arch*.tar.gz" >/dev/null || { echo "$dist has no archive for $arch: run scripts/release.sh" >&2; exit 2; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

git clone --quiet "$project" "$work/source"
ln -s "${CARGO_HOME:-$HOME/.cargo}" "$work/cargo"
CARGO_HOME=$work/cargo CARGO_TARGET_DIR=$work/build "$work/source/scripts/release.sh" "$arch"
for file in "$work"/build/dist/*.{tar.gz,whl}; do
  cmp "$file" "$dist/${file##*/}" || { trap - EXIT; echo "the other build is in $work/build/dist" >&2; exit 1; }
  echo "identical: ${file##*/}"
done
