#!/bin/sh
# Cargo's RUSTC_WRAPPER: adds coverage counters to each crate that goes into a target.
case "$CARGO_CRATE_NAME $*" in
  # Counters would slow cryptography down several times, and tell the fuzzer nothing about its input.
  blake3\ * | sha2\ * | curve25519_dalek\ * | subtle\ *) exec "$@" ;;
  # Macros and build scripts have no --target.
  *\ --target\ *) flag=-Cllvm-args=-sanitizer-coverage ;;
  *) exec "$@" ;;
esac
exec "$@" -Cpasses=sancov-module $flag-level=3 $flag-inline-8bit-counters $flag-pc-table $flag-trace-compares
