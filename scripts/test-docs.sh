#!/usr/bin/env bash
# Runs every command of README.md, of the pages under docs/ and of every `--help`, in a folder of its own
# that has the files which they name. docs/tutorial/getting-started.md has test-guide.sh. Some minutes.
# The commands stand as they are. Stand-ins in the PATH make them small: `neuroshard` trains a tiny model for
# some steps, and `mpirun` and `sbatch` start the ranks as threads. NEUROSHARD_BIN names the program.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/requirements.sh
. scripts/documents.sh
debug_program
root=$PWD
enter_work_dir

# What is not run, and why. If no page has such a command any more, this test fails.
declare -A NOT_RUN=(
  [scripts/quickstart.sh]="builds, and trains for three minutes"
  [scripts/test.sh]="runs this test"
  [scripts/setup-cuda.sh]="installs a compiler; test.sh runs it"
  [cargo]="builds; test.sh does that"
  [target/debug/deps/collective-]="needs GPUs; it is one of the tests"
)

rm bin/neuroshard
CURL=$(command -v curl) || { echo "curl is missing: apt install curl" >&2; exit 1; }
export CURL
trap '[ ! -e "$work/server.pid" ] || xargs kill <"$work/server.pid" || true; rm -rf "$work"' EXIT
mkdir -p scripts target/release target/debug/deps .config/fish/completions .local/share/bash-completion/completions
for command in "${!NOT_RUN[@]}"; do
  case $command in */*) stand_in=$command ;; *) stand_in=bin/$command ;; esac
  printf '#!/bin/sh\ntouch "%s"\n' "$work/seen-${command//\//-}" >"$stand_in"
done
cp -r "$root/slurm" "$root/docs" .

cat >bin/neuroshard <<'SCRIPT'
#!/usr/bin/env bash
# The program, with less to do.
set -euo pipefail
small=() args=() out= dir= run= new=1 before= limit=
for word in "$@"; do
  case $before/$word in
    */train.tokens=*) word=train.tokens=2000 ;;
    # Audits name steps of a training with receipts.
    */train.steps=* | */train.stop_after=[1-9]*)
      [[ " $* " == *" --receipts "* ]] || word=${word%%=*}=$((${word#*=} / 250 + 1)) ;;
    */device.kind=cuda) word=device.kind=cpu ;;
    --vocab-size/*) word=600 ;;
    --minutes/*) word=0.1 ;;
    # The keys of the members that the pages have.
    --member/*=KEY*) word=${word%%=*}=$("$PROGRAM" node key --dir "${member:-member}")@${word#*@} member=other ;;
    --outputs/*) word=1000 ;;
    --encrypted/*) word=127.0.0.1:0 ;;
    */--resume* | */--from) new= ;;
    --out/* | --hf/* | --gguf/*) out=$word ;;
    --dir/*) dir=$word ;;
    */run.dir=*) run=${word#*=} ;;
  esac
  args+=("$word") before=$word
done
case "$1 ${2:-}" in
  # These run until somebody stops them.
  "node --dir") limit="timeout --preserve-status 2" ;;
  "pool join") limit="timeout --preserve-status 2" ;;
  "train --node") limit="timeout --preserve-status 2" small=(device.threads=1 parallel.oversubscribe=true) ;;
  localnet* | "genesis new")
    [ "$1" = localnet ] || rm -f "$3"
    small=(model.width=24 model.layers=1 model.heads=3 model.kv_heads=1 model.ffn=32 train.seq_len=16
      train.batch_sequences=2 train.eval_sequences=2)
    [[ "$*" == *--mbit* ]] || small+=(outer.inner_steps=2)
    [ "$1" = localnet ] || small+=(model.head_dim=8 optim.schedule=constant)
    [ "$1" = localnet ] || rm -rf "$dir"
    [ -n "$new" ] || small=() ;;
  train*)
    case ${2:-} in [a-zA-Z]*) run=$2 ;; esac
    # A command that begins a run finds no older one.
    [[ ! $new || ${NEUROSHARD_RANK:-0} != 0 ]] || rm -rf "${run:-runs/default}" runs/file
    small=(device.threads=1 parallel.oversubscribe=true)
    if [ -n "$new" ]; then
      small+=(model.width=24 model.layers=4 model.heads=3 model.kv_heads=1 model.head_dim=8 model.ffn=32
        train.seq_len=32 train.eval_sequences=2)
      [[ " $* " != *" --receipts "* ]] || small+=(train.seq_len=4)
      [[ "${args[*]}" == *train.steps=* || "${args[*]}" == *train.tokens=* ]] || small+=(train.steps=4)
    fi ;;
  "data prepare" | import* | export*) rm -rf "$out" ;;
  # It answers while the page goes on. `--help` also names a saved answer.
  "serve runs"*)
    [ ! -e "$HOME/server.pid" ] || xargs kill <"$HOME/server.pid"
    rm -f "$HOME/server.log"
    [[ "$*" == *" --encrypted "* ]] || args+=(--encrypted 127.0.0.1:0)
    "$PROGRAM" "${args[@]}" --address 127.0.0.1:0 --context 256 >"$HOME/server.log" &
    echo $! >"$HOME/server.pid"
    until grep -qs ^serves "$HOME/server.log"; do
      kill -0 $!
      sleep 0.1
    done
    curl http://127.0.0.1:8000/v1/completions -d '{}' >"$HOME/answer.json"
    exit ;;
  # From now on, clients ask through it.
  "proxy KEY@"*)
    server=$(sed -n 's/^others .* //p' "$HOME/server.log")
    "$PROGRAM" proxy "$server" --address 127.0.0.1:0 >"$HOME/proxy.log" &
    echo $! >>"$HOME/server.pid"
    until grep -s ^serves "$HOME/proxy.log" >>"$HOME/server.log"; do
      kill -0 $!
      sleep 0.1
    done
    exit ;;
  "bench kernels") args+=(--quick) ;;
esac
for set in ${small[@]+"${small[@]}"}; do args+=(--set "$set"); done
# Beside other work, no round may end in so short a time. Then new members get a minute.
if [ "$1" = localnet ]; then
  "$PROGRAM" "${args[@]}" && exit
  [ -z "$dir" ] || rm -rf "$dir"
  args=("${args[@]/#0.1/1}")
fi
# Ranks that are started one by one are all here. Rank 0 waits for the others while the page goes on.
[ -z "${NEUROSHARD_RANK:-}" ] || export NEUROSHARD_RENDEZVOUS=file://$HOME/meet
if [ "${NEUROSHARD_RANK:-}" = 0 ]; then
  "$PROGRAM" "${args[@]}" >"$HOME/rank-0.log" 2>&1 &
  exit
fi
# No node is running by now.
[ "$1 ${2:-}" != "node status" ] || { "$PROGRAM" "${args[@]}" || [ $? = 3 ] || exit 1; exit 0; }
[ -n "$limit" ] || exec "$PROGRAM" "${args[@]}"
code=0
$limit "$PROGRAM" "${args[@]}" || code=$?
# A trainer that was stopped may go on later.
[ $code = 85 ] || exit $code
SCRIPT

cat >bin/curl <<'SCRIPT'
#!/usr/bin/env bash
# The server of the pages has another port here, because this one may be taken.
port=$(sed -n 's/^serves .*:\([0-9]*\).v1$/\1/p' "$HOME/server.log" | tail -1)
exec "$CURL" --silent --show-error --fail-with-body "${@/127.0.0.1:8000/127.0.0.1:$port}"
SCRIPT

cat >bin/mpirun <<'SCRIPT'
#!/usr/bin/env bash
# mpirun -np N COMMAND...
[ "$1" = -np ] && exec "${@:3}" --ranks "$2"
SCRIPT

cat >bin/sbatch <<'SCRIPT'
#!/usr/bin/env bash
# sbatch [--OPTION=VALUE...] SCRIPT ARGUMENTS...: the ranks that the job would have.
nodes=
while [[ $1 == --* ]]; do
  case $1 in --nodes=*) nodes=${1#*=} ;; esac
  shift
done
of_script() { sed -n "s/^#SBATCH --$1=//p" "$2"; }
ranks=$((${nodes:-$(of_script nodes "$1")} * $(of_script ntasks-per-node "$1")))
case $1 in */trainer.sbatch) set -- "$1" --node "${@:2}" ;; esac
exec neuroshard train "${@:2}" --ranks $ranks
SCRIPT
chmod +x bin/* scripts/* target/debug/deps/*
ln -s "$work/bin/neuroshard" target/release/neuroshard
export PROGRAM=$program HOME=$work

# The files that the commands name.
cat >run.toml <<'TOML'
[run]
dir = "runs/file"
[data]
dir = "data/books"
TOML
cp -r books public
cp -r books records
prepare() {
  neuroshard genesis new federation.toml --member bern=KEY@127.0.0.1:4919 --member jena=KEY@127.0.0.1:4929
  neuroshard data prepare books --out data/books --vocab-size 600
  neuroshard train --set data.dir=data/books --set run.dir=runs/books
  neuroshard export runs/books --hf smol
  cp -r runs/books runs/a
  cp -r runs/books runs/b
  ln -s books runs/NAME
  ln -s runs/books RUN
  ln -s runs/books DIR
}
prepare >prepare.log 2>&1 || { cat prepare.log; exit 1; } >&2

# Only for hangs: beside the labs of test.sh, this step may get a twentieth of a core.
HANG_S=600
failures=0
# run_block NAME FILE: runs the commands of a file in one shell. The first that fails is named.
run_block() {
  echo "-- $1: $(grep -vm1 -e '^$' -e '^#' "$2")"
  { echo "trap 'echo \"this command failed: \$BASH_COMMAND\"' ERR"; cat "$2"; } >block
  if ! timeout $HANG_S bash -euo pipefail block >block.out 2>&1 </dev/null; then
    { echo "$1:"; cat "$2"; echo "--"; tail -25 block.out; } >&2
    failures=$((failures + 1))
  fi
}

for page in "$root"/README.md "$root"/docs/*.md; do
  name=$(basename "$page" .md)
  [ "$name" != GUIDE ] || continue
  extract_blocks "$page" "block-$name-"
  for block in "block-$name-"*.sh; do
    [ ! -e "$block" ] || run_block "${page#"$root/"}" "$block"
  done
done

# examples COMMAND...: the examples in its --help and those of its subcommands. They are indented by two.
examples() {
  local text subcommand
  text=$("$program" "$@" --help)
  awk '/^  (neuroshard|mpirun) / || more {print substr($0, 3); more = /\\$/}' <<<"$text" >examples.sh
  if [ -s examples.sh ]; then
    run_block "neuroshard $* --help" examples.sh
    with_examples=$((with_examples + 1))
  fi
  for subcommand in $(awk '/^Usage:/ {on = 1} /^(Arguments|Options):/ {on = 0} on && /^  [a-z]/ {print $1}' <<<"$text"); do
    [ "$subcommand" = help ] || examples "$@" "$subcommand"
  done
}
# The pages have left a member of another federation.
rm -r member
neuroshard genesis new federation.toml --member bern=KEY@127.0.0.1:4919 >/dev/null
with_examples=0
examples
[ $with_examples -ge 10 ] || { echo "only $with_examples commands have examples: has the layout of --help changed?" >&2; exit 1; }

# Commands within a sentence: those with arguments must be understood, the others must exist.
grep -ohE '`neuroshard [a-z][^`…]*`' "$root"/README.md "$root"/docs/*.md | tr -d '`' | sort -u >sentences
while read -r line; do
  [[ $line =~ ^[a-z\ -]+$ ]] && line+=" --help"
  code=0
  timeout $HANG_S bash -c "$line" >block.out 2>&1 </dev/null || code=$?
  if [ $code = 2 ] || [ $code -ge 124 ]; then
    { echo "in a sentence: $line"; tail -25 block.out; } >&2
    failures=$((failures + 1))
  fi
done <sentences

for command in "${!NOT_RUN[@]}"; do
  if [ -e "seen-${command//\//-}" ]; then
    echo "not run: $command (${NOT_RUN[$command]})"
  else
    echo "no page has the command $command any more: remove it from $0" >&2
    failures=$((failures + 1))
  fi
done
[ $failures = 0 ] || { echo "$failures documented commands fail" >&2; exit 1; }
echo "documentation: every command runs"
