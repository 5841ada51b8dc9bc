#!/usr/bin/env bash
# Runs every fuzz target for some seconds: scripts/checks/fuzz.sh [SECONDS [PATTERN]]. See tests/fuzz/README.md.
set -euo pipefail
cd "$(dirname "$0")/../.."
seconds=${1:-60} pattern=${2:-.} out=target/fuzz
. scripts/requirements.sh
# libFuzzer is written in C++.
require_cxx

# The same versions of all crates as in the program.
cp Cargo.lock tests/fuzz/
host=$(rustc -vV | sed -n 's/^host: //p')
CARGO_TARGET_DIR=$out share_fatbins "$PWD/target" "$host"
RUSTC_WRAPPER=$PWD/tests/fuzz/rustc.sh \
  cargo build --manifest-path tests/fuzz/Cargo.toml --target "$host" --target-dir $out

# After a protocol change, saved messages have a quorum's signatures on an invalid block, which rightly stops a replica.
cmp -s tests/golden/protocol.txt $out/protocol.txt || rm -rf $out/corpus/message
cp tests/golden/protocol.txt $out/
mkdir -p $out/corpus/{block,update,message}
while read -r name digits; do
  basenc --base16 --decode <<<"${digits^^}" >"$out/corpus/message/$name-$(md5sum <<<"$digits" | head -c 8)"
done <tests/golden/protocol.txt

failed=0
# fuzz TARGET NAME
fuzz() {
  [[ $2 =~ $pattern ]] || return 0
  if "$out/$host/debug/$1" "$out/corpus/$2" -artifact_prefix="$out/$2-" -max_total_time="$seconds" \
    -max_len=65536 -len_control=100 -timeout=10 -rss_limit_mb=2048 >"$out/$2.log" 2>&1; then
    echo "ok      $2: $(tail -n 1 "$out/$2.log")"
  else
    echo "FAILED  $2: see $out/$2.log"
    failed=1
  fi
}
for target in block update message; do fuzz $target $target; done

# Every input is written to a file.
FUZZ_DIR=$(mktemp -d -p /dev/shm 2>/dev/null || mktemp -d)
export FUZZ_DIR
trap 'rm -rf "$FUZZ_DIR"' EXIT
formats=$("$out/$host/debug/file" 2>$out/examples.log)
for format in $formats; do
  install -D "$FUZZ_DIR/$format" "$out/corpus/${format//\//-}/example"
  FUZZ_FORMAT=$format fuzz file "${format//\//-}"
done
exit $failed
