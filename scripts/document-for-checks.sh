#!/usr/bin/env bash
# Cargo calls this in place of rustdoc when scripts/test.sh runs the examples in docstrings (RUSTDOC). It then also makes
# the pages, with warnings denied, from the crates that are built already. `cargo doc` would read all crates again.
set -euo pipefail

rustdoc "$@"
[[ " $* " == *" --test "* ]] || exit 0
arguments=()
while [ $# -gt 0 ]; do
  case $1 in
    --test) ;;
    --test-run-directory | --test-args) shift ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
exec rustdoc "${arguments[@]}" --cfg internals -D warnings --out-dir "${CARGO_TARGET_DIR:-target}/doc"
