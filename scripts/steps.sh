# Sourced by test.sh. Runs steps in parallel, as many as there are cores. At the end it prints how long each step
# took, what failed, and what was skipped.

STEPS=${CARGO_TARGET_DIR:-target}/steps
CORES=$(nproc)
count=0
rm -rf "$STEPS" && mkdir -p "$STEPS"
# Each step has its own process group, so the trap can end all its processes.
set -m
trap stop_all EXIT
trap 'exit 130' INT TERM HUP

# Tests write thousands of checkpoints. In memory they do not wait for a disk.
IN_MEMORY=
if [ "$(df --output=avail /dev/shm 2>/dev/null | tail -n 1)" -gt 4000000 ] 2>/dev/null; then
  IN_MEMORY=$(mktemp -d /dev/shm/neuroshard-steps.XXXXXX)
fi

stop_all() {
  local pid
  for pid in $(jobs -rp); do kill -TERM -- "-$pid" 2>/dev/null; done
  [ -z "$IN_MEMORY" ] || rm -rf "$IN_MEMORY"
}

# begin CORES NAME COMMAND...: starts a step when that many cores are free, and prints its whole log when it ends.
begin() {
  local cores=$1 name=$2
  shift 2
  until has_room "$cores"; do sleep 0.2; done
  count=$((count + 1))
  local step
  step=$STEPS/$(printf %03d $count)
  echo "$name" >"$step.name"
  echo "$cores" >"$step.cores"
  printf '== %s begins (after %d s)\n' "$name" $SECONDS
  one "$step" "$cores" "$name" "$@" </dev/null &
}

# begin_in LANE NAME COMMAND...: starts a step that mostly waits, for Slurm or a network, and so takes no core. The steps of
# one lane run one after another. They have a higher priority than the others, so a busy machine does not break their
# time limits.
begin_in() {
  local lane=$1
  begin 0 "${@:2}"
}

# Whether a step can have this many cores. It is polled, so it starts no process.
has_room() {
  local busy=0 file cores
  for file in "$STEPS"/*.cores; do
    if read -r cores 2>/dev/null <"$file"; then busy=$((busy + cores)); fi
  done
  [ $busy = 0 ] || [ $((busy + $1)) -le "$CORES" ]
}

one() {
  local step=$1 cores=$2 name=$3 code=0 wall user system
  shift 3
  if [ "$cores" = 0 ]; then
    exec 8>"$STEPS/$lane.lane" && flock 8
  else
    renice -n 10 -p $BASHPID >/dev/null
    # The steps with 0 cores mount their own /dev/shm.
    [ -z "$IN_MEMORY" ] || export TMPDIR=$IN_MEMORY
  fi
  TIMEFORMAT='%R %U %S'
  { time "$@" >"$step.log" 2>&1 8>&- || code=$?; } 2>"$step.time"
  read -r wall user system <"$step.time"
  awk -v name="$name" -v code=$code -v wall="$wall" -v cpu="$user $system" 'BEGIN {
    split(cpu, c, " ")
    printf "%-52s %7.1f %7.1f  %s\n", name, wall / 60, (c[1] + c[2]) / 60, code ? "FAILED, code " code : "ok"
  }' >"$step.row"
  {
    flock 9
    printf '\n== %s (%.0f s)%s\n' "$name" "$wall" "$([ $code = 0 ] || echo " FAILED, code $code")"
    # Of the output of passed tests, this prints only what they skipped.
    awk '/^successes:$/ { quiet = 1 } /^(failures:|test result.*)$/ { quiet = 0 } !quiet || /SKIPPED/' "$step.log"
  } 9>"$STEPS/lock"
  rm "$step.cores"
}

# Waits for all running steps. Fails if any step has failed so far.
all_ended() {
  wait
  ! grep -qs 'FAILED, code' "$STEPS"/*.row
}

# Prints the table of all steps, what was skipped and what failed. Fails if any step failed.
summary() {
  local skipped
  wait
  printf '\n%-52s %7s %7s\n' "step" "minutes" "of CPU"
  cat "$STEPS"/*.row
  skipped=$(grep -h 'SKIPPED' "$STEPS"/*.log | sort | uniq -c) || true
  [ -z "$skipped" ] || printf '\n%d things were skipped (how often, what):\n%s\n' "$(wc -l <<<"$skipped")" "$skipped"
  printf '\n%d minutes in all\n' $(((SECONDS + 30) / 60))
  if grep -qs 'FAILED, code' "$STEPS"/*.row; then
    printf '\nFAILED:\n%s\n' "$(grep -h 'FAILED, code' "$STEPS"/*.row)"
    return 1
  fi
  echo "all checks passed"
}
