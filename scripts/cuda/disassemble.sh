#!/usr/bin/env bash
# Prints the machine code in a fatbin, for the emulator and for `cargo xtask check-kernels`.
#
#   scripts/cuda/disassemble.sh FATBIN sm_80|sm_90a
#
# After a line `kernel NAME`, each line has the two words of an instruction's encoding, its address and its text.
# NVIDIA's disassembler takes seconds, so listings are cached.
set -euo pipefail
[ $# = 2 ] || { echo "usage: $0 FATBIN sm_80|sm_90a" >&2; exit 2; }
target=$(dirname "$0")/../../target
tools=$target/cuda/nvidia/cu13/bin
key=$(cat "$0" "$1" | md5sum)
listing=$target/emulator/listings/${key%% *}.$2

disassemble() {
  # cuobjdump looks for nvdisasm in PATH.
  PATH=$tools "$tools/cuobjdump" --dump-sass --gpu-architecture "$2" "$1" | awk '
    $1 == "Function" { print "kernel", $3 }
    /;/ { low = $(NF - 1); $1 = substr($1, 3, length($1) - 4); sub(/ *;.*/, ""); text = $0 }
    $1 == "/*" { print low, $2, text }'
}

if [ ! -f "$listing" ]; then
  [ -x "$tools/cuobjdump" ] || { echo "the disassembler is missing: run scripts/setup-cuda.sh" >&2; exit 1; }
  mkdir -p "${listing%/*}"
  # The ranks of a job ask for the same listing at once.
  exec {lock}>>"$listing.log"
  flock "$lock"
  if [ ! -f "$listing" ]; then
    disassemble "$1" "$2" >"$listing.new" 2>"$listing.log" || { cat "$listing.log" >&2; exit 1; }
    mv "$listing.new" "$listing"
  fi
fi
exec cat "$listing"
