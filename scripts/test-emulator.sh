#!/usr/bin/env bash
# Checks the kernels without a GPU:
#  1. It runs tests/cuda on the emulator and records every launch, except those of whole trainings, which use the
#     same kernels.
#     The program itself, a federation member and the NCCL collectives run on the stand-in for NVIDIA's driver.
#  2. It repeats the launches in other orders of threads, under AddressSanitizer and UndefinedBehaviorSanitizer, and
#     (the small ones) under ThreadSanitizer.
#  3. It plants bugs, one at a time, and fails if one is not caught. These are three bugs, drawn with
#     NEUROSHARD_TEST_SEED. --full or NEUROSHARD_TEST_FULL plants all of them, --no-planted none.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/requirements.sh

planted_bugs=3 seed=${NEUROSHARD_TEST_SEED:-$RANDOM}
[ -z "${NEUROSHARD_TEST_FULL:-}" ] || planted_bugs=all
case ${1:-} in
  --full) planted_bugs=all ;;
  --no-planted) planted_bugs=0 ;;
esac

tests=$(test_program cuda)
[ -x "$tests" ] || { cargo test --locked --no-run --test cuda; exit 1; }
missing=
command -v g++ >/dev/null || missing="g++ is missing (apt install g++)"
[ -f target/cuda/nvidia/cu13/include/cuda_bf16.h ] || [ -f "${CUDA_HOME:-}/include/cuda_bf16.h" ] ||
  missing="CUDA's headers are missing (scripts/setup-cuda.sh)"
if [ -n "$missing" ]; then
  echo "SKIPPED LOUDLY: no kernel runs on the emulator: $missing"
  exec "$tests" --show-output
fi

out=target/emulator
trace=$out/trace
export ASAN_OPTIONS=detect_leaks=0 UBSAN_OPTIONS=halt_on_error=1:print_stacktrace=1
export TSAN_OPTIONS=halt_on_error=1:exitcode=66
# A kernel that waits for what never comes, or for another block, would go on for ever.
LIMIT_S=600

# A race shows in a few small launches of a kernel as well as in many.
tsan() { timeout $LIMIT_S "$1"/replay_tsan $trace --max-threads 8192 --per-kernel 3 "${@:2}"; }
asan() { timeout $LIMIT_S "$1"/replay_asan $trace --per-kernel 12 "${@:2}"; }
plain() { timeout $LIMIT_S "$1"/replay $trace "${@:2}"; }

scripts/cuda/build-emulator.sh library replay replay_asan replay_tsan
scripts/cuda/build-standin.sh
rm -f $trace
export NEUROSHARD_EMULATOR=$out/libneuroshard_emulator.so
NEUROSHARD_EMULATOR_TRACE=$PWD/$trace "$tests" --show-output --skip training --skip standin::
[ -s $trace ] || { echo "FAIL: the tests recorded no launch" >&2; exit 1; }
"$tests" --show-output training standin::

# on_standin COMMAND...: runs it on a host with eight A100s.
on_standin() {
  env -u CUDA_VISIBLE_DEVICES LD_LIBRARY_PATH="$PWD/$out/standin" STANDIN_GPU=a100 STANDIN_GPUS=8 \
    NEUROSHARD_NCCL="$PWD/$out/standin" NEUROSHARD_TEST_DEVICE=cuda "$@"
}

echo "-- collectives over NCCL"
on_standin "$(test_program collective)" nccl --ranks "$([ -z "${NEUROSHARD_TEST_FULL:-}" ] && echo 2 || echo 4)"

echo "-- a member of a federation"
# Private steps run only on CPUs. The emulator is slow, so the other tests need a full run.
members=(member_trainer::a_gpu_member)
[ -z "${NEUROSHARD_TEST_FULL:-}" ] || members=(member_trainer:: --skip private::)
on_standin "$(test_program federation)" --include-ignored "${members[@]}"

for order in ascending descending random; do
  echo "-- $order order"
  plain $out --order $order
done
echo "-- AddressSanitizer, UndefinedBehaviorSanitizer"
asan $out
echo "-- ThreadSanitizer"
tsan $out
[ "$planted_bugs" != 0 ] || exit 0

# Planted bugs: file (a header: and the file that is compiled with it) | start of the kernels' names | the line's number among those with the text | the text
# | what stands there instead.
PLANTED='
elementwise.cu|elementwise_first|1|atomicMin(found, (unsigned long long)i)|*found = min(*found, (unsigned long long)i)
cross_entropy.cu|cross_entropy|1|__syncthreads();|
cross_entropy.cu|cross_entropy|2|__syncthreads();|
cross_entropy.cu|cross_entropy|1|larger(a, b)|a
embedding.cu|embedding_backward|1|__syncthreads();|
embedding.cu|embedding_backward|2|__syncthreads();|
embedding.cu|embedding_backward|3|__syncthreads();|
embedding.cu|embedding_backward|1|n < rows && token < vocab|n <= rows \&\& token < vocab
matmul.cu|matmul|1|__syncthreads();|
matmul.cu|matmul|2|__syncthreads();|
embedding.cu|embedding_backward|1|int positions[COLLECTED]|int positions[COLLECTED / 4]
matmul.cu|matmul|2|column(j) < n|column(j) <= n
matmul_tc.cu|matmul|1|__syncthreads();|
matmul_tc.cu|matmul|1|cp_async_wait<STAGES - 2>|cp_async_wait<STAGES - 1>
store_sums.cuh matmul_tc.cu|matmul|1|x / 4 * 8 + x % 2;|x / 4 * 8;
store_sums.cuh matmul_wgmma.cu|matmul_backward_weight_w|1|widen(second)|widen(first)
rmsnorm.cu|rmsnorm_backward|1|__syncthreads();|
attention.cu|attention|1|__syncwarp();|
attention.cu|attention|2|__syncwarp();|
attention_forward_tc.cu|attention|1|__syncthreads();|
attention_forward_tc.cu|attention|1|cp_async_wait<0>();|
attention_tc.cuh attention_forward_tc.cu|attention_forward_tc|1|highest, 2)|highest, 4)
attention_tc.cuh attention_forward_wgmma.cu|attention_forward_w|1|mask(none);|
attention_backward_tc.cu|attention|1|__syncthreads();|
attention_backward_tc.cu|attention|2|__syncthreads();|
attention_backward_tc.cu|attention|1|cp_async_wait<0>();|
attention_backward_wgmma.cu|attention_backward_keys_w|1|1 + ROWS|1
attention_backward_wgmma.cu|attention_backward_keys_w|1|__syncwarp();|
attention_backward_wgmma.cu|attention_backward_keys_w|1|wgmma_wait<0>();|
attention_backward_wgmma.cu|attention_backward_keys_w|1|if (turn > 0) barrier_wait|if (turn > 1) barrier_wait
attention_backward_wgmma.cu|attention_backward_queries_w|1|wgmma_wait<1>();|wgmma_wait<2>();
attention_backward_wgmma.cu|attention_backward_keys_w|1|barrier_wait(&barriers.own, 0);|
attention_backward_wgmma.cu|attention_backward_queries_w|2|barrier_wait(&barriers.own, 0);|
attention_forward_wgmma.cu|attention_forward_w|1|barrier_wait(&barriers.queries, 0);|
'

# Draws the bugs of this run: those whose checksums with the seed are the lowest.
if [ "$planted_bugs" != all ]; then
  PLANTED=$(while read -r bug; do
    [ -z "$bug" ] || echo "$(cksum <<<"$seed $bug" | cut -d' ' -f1) $bug"
  done <<<"$PLANTED" | sort -n | head -n "$planted_bugs" | cut -d' ' -f2-)
  echo "-- planted bugs: $planted_bugs, drawn with seed $seed"
fi

planted=$out/planted
rm -rf "$planted" && mkdir -p "$planted"

# with_bug FOLDER PROGRAM OBJECTS FILE: builds one program with the bug in it; only the file that has it is
# compiled.
with_bug() {
  local objects=$1/$3.objects
  cp -a "$out/$3.objects" "$1/"
  rm -f "$objects/${4%.cu}.kernel.o"
  scripts/cuda/build-emulator.sh --kernels "$1/kernels" --out "$1" "$2" >/dev/null
  rm -rf "$objects"
}

# seek FOLDER FILES NAMES NUMBER TEXT INSTEAD: plants one bug, and says in FOLDER/verdict what caught it.
seek() {
  local folder=$1 file=${2% *} compiled=${2#* } names=$3 number=$4 text=$5 instead=$6 by= order
  mkdir -p "$folder/kernels"
  cp -a kernels/*.cu kernels/*.cuh "$folder/kernels/"
  awk -v wanted="$number" -v text="$text" -v instead="${instead//\\/}" '
    (at = index($0, text)) && ++seen == wanted {
      $0 = substr($0, 1, at - 1) instead substr($0, at + length(text)); done = 1
    }
    { print }
    END { exit !done }' "kernels/$file" >"$folder/kernels/$file" ||
    { echo "FAIL: $file has no line $number with $text" >"$folder/verdict"; return; }
  with_bug "$folder" replay plain "$compiled"
  for order in ascending descending random; do
    [ -n "$by" ] || plain "$folder" --order $order --only "$names" >"$folder/said" 2>&1 || by="$order order"
  done
  if [ -z "$by" ]; then
    with_bug "$folder" replay_tsan tsan "$compiled"
    tsan "$folder" --only "$names" >"$folder/said" 2>&1 || by=ThreadSanitizer
  fi
  if [ -z "$by" ]; then
    with_bug "$folder" replay_asan asan "$compiled"
    asan "$folder" --only "$names" >"$folder/said" 2>&1 || by=AddressSanitizer
  fi
  [ -z "$by" ] && by=MISSED || by="caught by $by"
  echo "$by: $file, $text ($number) -> ${instead:-nothing}" >"$folder/verdict"
}

# As many at a time as there are cores.
count=0
while IFS='|' read -r files names number text instead; do
  [ -n "$files" ] || continue
  count=$((count + 1))
  while [ "$(jobs -rp | wc -l)" -ge "$(nproc)" ]; do wait -n || true; done
  folder=$planted/$count
  mkdir "$folder"
  {
    # What cannot be built ends `seek` without a verdict: it is not caught by failing.
    set +e
    (set -e; seek "$folder" "$files" "$names" "$number" "$text" "$instead")
    [ -s "$folder/verdict" ] || echo "FAIL: $files, $text ($number): could not be tried" >"$folder/verdict"
    cat "$folder/verdict"
    find "$folder" -mindepth 1 ! -name verdict -delete
  } </dev/null &
done <<<"$PLANTED"
wait
caught=$(cat "$planted"/*/verdict | grep -c '^caught') || true
rm -rf "$planted"
echo "$caught of $count planted bugs caught"
[ "$caught" = "$count" ]
