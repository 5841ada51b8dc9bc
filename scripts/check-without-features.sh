#!/usr/bin/env bash
# Type-checks the library without any cargo feature, with warnings denied, after scripts/test.sh has built it.
#
# `cargo check --no-default-features` would first check all dependencies again, which takes minutes. This repeats the
# compiler's command from the build (scripts/compile-for-checks.sh records it) without the features and without the optional
# dependencies. It cannot notice a missing feature of a dependency; `scripts/test.sh --full` runs cargo too.
set -euo pipefail
cd "$(dirname "$0")/.."

# Sets cargo's variables, `rustc` and `arguments`.
. "${CARGO_TARGET_DIR:-target}/library-command"
optional=" $(sed -n 's/^\([a-z0-9_-]*\) = .*optional = true.*/\1/p' Cargo.toml | tr '\n-' ' _')"
out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT

kept=() features=0
set -- "${arguments[@]}"
while [ $# -gt 0 ]; do
  case "$1 ${2:-}" in
    --emit=* | --json=* | --error-format=*) ;;
    "--out-dir "* | "-C incremental="*) shift ;;
    "--cfg feature="*) features=$((features + 1)); shift ;;
    "--extern "*) [[ $optional = *" ${2%%=*} "* ]] || kept+=("$1" "$2"); shift ;;
    *) kept+=("$1") ;;
  esac
  shift
done
[ $features -gt 0 ] || { echo "the recorded build has no features, so this would check nothing new" >&2; exit 1; }
"$rustc" "${kept[@]}" --emit=metadata --out-dir "$out" -D warnings
