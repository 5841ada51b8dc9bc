#!/usr/bin/env bash
# Cargo calls this in place of rustc for the project's own code, when scripts/test.sh builds it
# (RUSTC_WORKSPACE_WRAPPER). It does two things that a profile of cargo cannot:
#  * Tests and benches are not optimized, but the library that they call is.
#  * Clippy compiles them, and so sees the library in its unit tests. `cargo clippy` would read all crates again.
#    So no lint may depend on `cfg(not(test))`.
set -euo pipefail

rustc=$1
shift
case " $* " in
  *" --print"* | *" -vV "*) exec "$rustc" "$@" ;;
  *" --crate-type lib "*)
    # For scripts/check-without-features.sh.
    arguments=("$@")
    declare -p rustc arguments "${!CARGO_PKG_@}" CARGO_MANIFEST_DIR OUT_DIR >"${CARGO_TARGET_DIR:-target}/library-command"
    exec "$rustc" "$@" -D warnings ;;
  # These compute much themselves.
  *" tests/ops/"* | *" tests/collective/"* | *" tests/lab/"*) level=2 ;;
  *) level=0 ;;
esac
linter=()
! clippy-driver --version >/dev/null 2>&1 || linter=(clippy-driver)
exec "${linter[@]}" "$rustc" "$@" -C opt-level=$level -D warnings
