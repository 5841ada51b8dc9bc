#!/usr/bin/env bash
# Cross-builds for 64-bit Arm on an x86-64 machine, and checks under qemu-user that it computes the same bits: the
# operations, training runs, and a federation with both architectures. It also type-checks the workspace for macOS.
#
#   scripts/checks/arm.sh                    # the first build takes 25 minutes of CPU time
#   ONLY=federation scripts/checks/arm.sh    # the checks that match a regular expression
#
# It installs what it needs, or says how. NEUROSHARD_BIN names the x86-64 program; the default is a development build.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/requirements.sh
. tests/lab/checks.sh

LINUX=aarch64-unknown-linux-gnu MACOS=aarch64-apple-darwin
skip_all() { skip no-arm-toolchain "$@"; exit 0; }
[ "$(uname -m)" = x86_64 ] || skip_all "it compares with x86-64; on Arm, the other tests run the NEON kernels"
require_rust
debug_program
wrapper=$(xtask path)
NEUROSHARD=$(realpath "$program")
# Another compiler may build here, so it must not share the directory of the native build.
native=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR=$native/arm

packages=(g++-aarch64-linux-gnu qemu-user)
if ! { command -v aarch64-linux-gnu-g++ && command -v qemu-aarch64; } >/dev/null; then
  install_packages --no-install-recommends "${packages[@]}" >/dev/null || skip_all "apt install ${packages[*]}"
fi

require_rust_targets $LINUX $MACOS || skip_all "rustup target add $LINUX $MACOS"

export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc QEMU_LD_PREFIX=/usr/aarch64-linux-gnu
export RUSTC_WRAPPER=$wrapper
# The numerical crates are compiled as in a release, because their machine code is under test.
AS_RELEASE=(--config=profile.dev.package.neuroshard-{kernels,train,diloco}.{opt-level=3,debug-assertions=false,overflow-checks=false}
  --config=profile.dev.package.neuroshard-{kernels,train,diloco}.{incremental=false,codegen-units=16})
share_fatbins "$native" $LINUX $MACOS

work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
EVIDENCE="$work/*.log"
# `check` fails if no file matches.
touch "$work/empty.log"
cargo build --locked --target $LINUX "${AS_RELEASE[@]}" --bin neuroshard --test ops --test numerics \
  --message-format=json-render-diagnostics >"$work/built.json"
built=$CARGO_TARGET_DIR/$LINUX/debug

# Neoverse N1 is the core of Graviton 2 and Ampere Altra. Up to version 8, qemu can emulate the 64 KiB pages of a GH200.
QEMU=(env QEMU_PAGESIZE=65536 qemu-aarch64 -cpu neoverse-n1)
ARM=("${QEMU[@]}" "$built/neuroshard") X86=("$NEUROSHARD") LEVEL=neon

# with_bf16 COMMAND...: runs a check on a CPU with the BF16 extension, which the Neoverse N1 lacks.
with_bf16() {
  local QEMU=(env QEMU_PAGESIZE=65536 qemu-aarch64 -cpu max) LEVEL=bfmmla
  local ARM=("${QEMU[@]}" "$built/neuroshard")
  "$@"
}

# logged NAME COMMAND...: runs a command, with its output in a file that a failed check prints.
logged() { "${@:2}" >>"$work/$1.log" 2>&1; }

# start NAME COMMAND...: the same in the background, where signals to the job reach the command.
start() { "${@:2}" >>"$work/$1.log" 2>&1 & }

# arm_tests NAME ARGUMENTS...: runs a test executable under qemu. At least one test must pass.
arm_tests() {
  local tests
  tests=$(test_executable "$1" <"$work/built.json")
  "${QEMU[@]}" "$tests" "${@:2}" >"$work/$1.log" 2>&1 && grep '^test result: ok. [1-9]' "$work/$1.log"
}

# The tests of the operations, at the levels neon and portable.
operations() {
  # The packing test normally re-executes itself, which the kernel cannot do for an Arm program.
  arm_tests ops && NEUROSHARD_TEST_ALONE=1 arm_tests numerics packing:: &&
    arm_tests numerics --skip={model_reference::,bench::,packing::}
}

# The machine code of the NEON kernels of matmuls and attention.
disassemble() {
  local start size name
  aarch64-linux-gnu-nm -SC "$built/neuroshard" | grep -E 'cpu::(matmul|attention)::gemm::.*::neon$' |
    while read -r start size name; do
      aarch64-linux-gnu-objdump -dC --no-show-raw-insn --start-address=0x$start --stop-address=$((0x$start + 0x$size)) \
        "$built/neuroshard"
    done
}

# The innermost loop of a full register tile has 48 FMAs. All must be by element, and it must not touch the stack.
matmul_loops() {
  disassemble | awk -F'\t' '
    /^[0-9a-f]+ </ { name = $0 }
    NF < 2 { next }
    { gsub(/[ :]/, "", $1); position[$1] = ++n; line[n] = $2 " " $3 }
    $2 ~ /^(b|b\..*|bl|[ct]bn?z)$/ {
      target = $3; sub(/ <.*/, "", target); sub(/.* /, "", target)
      fmas = by_element = stack = 0
      for (i = position[target]; i && i < n; i++) {
        fmas += line[i] ~ /^fmla/; by_element += line[i] ~ /^fmla.*\[/; stack += line[i] ~ /sp|x29/
      }
      if (fmas == 48) loops++
      if (fmas == 48 && (by_element < fmas || stack)) { bad++; print name, $1 ":", by_element, "by element,", stack, "spills" }
      split("", position)
    }
    END { print loops + 0, "loops"; exit bad || loops < 6 }'
}

# Sizes with whole and partial vectors and tiles.
SETTINGS=(model.width=40 model.layers=2 model.heads=2 model.kv_heads=1 model.head_dim=32 model.ffn=72 model.vocab=262
  train.seq_len=18 train.batch_sequences=8 train.eval_sequences=2)

# training DIR [SETTINGS...]: prints the arguments of a short run.
training() {
  printf '%s ' train --out "$work/$1"
  printf -- '--set %s ' "${SETTINGS[@]}" train.steps=4 device.kind=cpu device.threads=2 parallel.oversubscribe=true "${@:2}"
}

# have_one_state DIR DIR: whether two runs ended with the same weights and moments.
have_one_state() { same_state "$work/$1" 4 "$(state_hash "$work/$2" 4)" && state_hash "$work/$1" 4; }

# same_training NAME [SETTINGS...]
same_training() {
  logged "$1" "${X86[@]}" $(training "$1-x86" "${@:2}") && logged "$1" "${ARM[@]}" $(training "$1-arm" "${@:2}") &&
    grep -q "cpu $LEVEL" "$work/$1.log" && have_one_state "$1-arm" "$1-x86"
}

# A GH200's run: an Arm host, and the stand-in driver with an H100.
standin_gpu() {
  local model=(model.{width,head_dim,ffn}=64 model.{layers,heads}=1 parallel.shards=1) out=$CARGO_TARGET_DIR/emulator
  [ -d target/cuda ] || { skip no-cuda-compiler "the stand-in driver needs scripts/setup-cuda.sh"; return; }
  ln -s "$(command -v aarch64-linux-gnu-g++)" "$work/g++"
  PATH=$work:$PATH logged gpu scripts/cuda/build-standin.sh "$out" &&
    logged gpu env -u CUDA_VISIBLE_DEVICES STANDIN_GPU=h100 "${QEMU[@]}" -E "LD_LIBRARY_PATH=$out/standin" \
      "$built/neuroshard" $(training gpu-arm "${model[@]}" device.kind=cuda device.self_test=false numerics.profile=grid) &&
    logged gpu "${X86[@]}" $(training gpu-x86 "${model[@]}") && have_one_state gpu-arm gpu-x86
}

# same_text NAME. Generation has kernels of its own: packed weights, and attention with a KV cache.
same_text() {
  local generate=(chat "$work/$1" "" --tokens 24 --temperature 1)
  logged "$1" "${X86[@]}" $(training "$1") && "${X86[@]}" "${generate[@]}" >"$work/x86.txt" 2>/dev/null &&
    "${ARM[@]}" "${generate[@]}" 2>/dev/null | cmp - "$work/x86.txt" && [ -s "$work/x86.txt" ]
}

# The ranks are threads: under qemu, a process and its neighbors disagree about its start time, so they
# consider it dead.
two_ranks() {
  logged ranks "${X86[@]}" $(training one-rank) && logged ranks "${ARM[@]}" $(training two-ranks) --ranks 2 &&
    have_one_state two-ranks one-rank
}

# Two members, each with its node and its trainer on one architecture. Each audits all spans of the other.
mixed_federation() {
  local port=$((20000 + RANDOM % 10000)) member trainers=()
  logged genesis "${X86[@]}" federation create --out "$work/genesis.toml" $(printf -- '--set %s ' "${SETTINGS[@]}" train.steps=18 \
    outer.inner_steps=3 federation.{slowest_round_s=60,span_steps=6,snapshot_rounds=2,audit_percent=100}) \
    --member "X86=$("${X86[@]}" key "$work/X86")@127.0.0.1:$port" \
    --member "ARM=$("${ARM[@]}" key "$work/ARM")@127.0.0.1:$((port + 1))" || return
  # The slower member starts first. No round closes until both nodes run.
  for member in ARM X86; do
    local -n command=$member
    logged "$member-join" "${command[@]}" join "$work/genesis.toml" --dir "$work/$member" --no-start || return
    start "$member-node" "${command[@]}" federation start "$work/$member" --only node --dashboard off
    start "$member-trainer" timeout 900 "${command[@]}" federation start "$work/$member" --only trainer --set device.kind=cpu
    trainers+=($!)
    within 60 grep -qs '^numerics' "$work/$member-trainer.log" || return
  done
  wait "${trainers[0]}" && wait "${trainers[1]}" && audits_agree X86 ARM && audits_agree ARM X86 || return
  for member in ARM X86; do
    local -n command=$member
    logged model "${command[@]}" export "$work/$member" "$work/$member-model" --dtype master || return
    sha256sum <"$work/$member-model/model.safetensors" | cut -c 1-64
  done >"$work/hashes"
  grep ' trainer: round' "$work/ARM-trainer.log" && uniq -d "$work/hashes" | grep -E '^[0-9a-f]{64}$'
}

# audits_agree AUDITOR AUTHOR: whether a trainer has replayed spans of the other, and found all of them correct.
audits_agree() {
  grep " trainer: audit of $2" "$work/$1-trainer.log" | tee "$work/audits" && ! grep -qv ': correct' "$work/audits"
}

# Only the Rust code: `true` stands in for the C compiler and archiver of ring and BLAKE3, and nothing is linked.
type_check_macos() {
  CC_aarch64_apple_darwin=true AR_aarch64_apple_darwin=true logged macos cargo check --locked --target $MACOS
}

check "machine code of the matmul loops" matmul_loops
check "operations" operations
check "grid matmuls with bfmmla" with_bf16 arm_tests ops grid_matmul::
check "training in f32 with AdamW" same_training f32 numerics.profile=f32 optim.kind=adamw
check "training in grid with Muon" same_training grid optim.kind=muon
check "training in grid with bfmmla" with_bf16 same_training bfmmla optim.kind=adamw
check "training on the stand-in for a GH200" standin_gpu
check "generated text" same_text text
check "generated text with bfmmla" with_bf16 same_text bfmmla-text
check "training on two ranks" two_ranks
check "a federation with a member of each architecture" mixed_federation
check "the workspace type-checks for macOS" type_check_macos
summary
