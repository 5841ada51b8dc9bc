#!/usr/bin/env bash
# Runs every fuzz target for some seconds: scripts/fuzz.sh [SECONDS]. See fuzz/README.md.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:-60} out=target/fuzz
command -v c++ >/dev/null || { echo "SKIPPED LOUDLY: libFuzzer needs a C++ compiler (apt install g++)"; exit 0; }

# The same versions of all crates as in the program.
cp Cargo.lock fuzz/
# With --target, macros and build scripts do not get the counters.
host=$(rustc -vV | sed -n 's/^host: //p')
counters=(level=3 inline-8bit-counters pc-table trace-compares)
RUSTC_WORKSPACE_WRAPPER='' RUSTFLAGS="-Cpasses=sancov-module ${counters[*]/#/-Cllvm-args=-sanitizer-coverage-}" \
  cargo build --manifest-path fuzz/Cargo.toml --target "$host" --target-dir $out

mkdir -p $out/corpus/{block,update,message}
while read -r name digits; do
  basenc --base16 --decode <<<"${digits^^}" >"$out/corpus/message/$name-$(md5sum <<<"$digits" | head -c 8)"
done <tests/golden/protocol.txt
for target in block update message; do
  "$out/$host/debug/$target" $out/corpus/$target -artifact_prefix=$out/$target- -max_total_time="$seconds" \
    -max_len=65536 -timeout=10 -rss_limit_mb=2048
done
