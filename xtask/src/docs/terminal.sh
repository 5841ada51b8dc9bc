# shellcheck shell=bash
# Plays the reader's terminals. Every script of `check-docs` and `check-guide` begins with this file.
#
# A command that runs until Ctrl-C gets a terminal of its own, and the script goes on once it is at work. It must stop
# cleanly in the end. Only two commands get further arguments, because they would take minutes: `bench`, and the one
# `demo` that must run to its end.
set -Eeuo pipefail
trap 'echo "this command failed: $BASH_COMMAND" >&2' ERR
# shellcheck source=scripts/requirements.sh
. "$REPOSITORY/scripts/requirements.sh"
mpi_environment

# The hosts that the pages name are all this one, except for the server.
ip link set lo up
echo "127.0.0.1 localhost $(hostname) a bern.example jena.example club.example
192.0.2.2 server.example" >"$SANDBOX/hosts"
mount --bind "$SANDBOX/hosts" /etc/hosts

# The process and the command in each open terminal, by the terminal's number.
declare -A terminals=() commands=()
terminal_count=0
# What the next command is started with, to run it on another host.
on_host=()

neuroshard() {
  local program=("${on_host[@]}" env neuroshard)
  on_host=()
  case "$* " in
    serve\ * | proxy\ * | pool\ start*\ serve\ *) in_terminal '^serves' "${program[@]}" "$@" ;;
    pool\ start\ *) in_terminal 'Z pool: ' "${program[@]}" "$@" ;;
    federation\ start*--only\ node*) in_terminal '^dashboard' "${program[@]}" "$@" ;;
    federation\ create\ * | federation\ start\ * | join\ *) in_terminal "$MEMBER_IS_UP" "${program[@]}" "$@" ;;
    federation\ leave\ * | federation\ *--volunteer\ * | federation\ *--grant\ *) answer_yes "${program[@]}" "$@" ;;
    demo\ *) demo "${program[@]}" "$@" ;;
    # Timing takes minutes, and gives no verdict on a busy machine. So each kernel runs only once.
    bench\ --check\ *) "${program[@]}" "$@" ;;
    bench\ *) "${program[@]}" "$@" --quick ;;
    *)
      # Rank 0 waits for the ranks that a page starts after it.
      if [ "${NEUROSHARD_RANK:-}" = 0 ]; then program=(in_terminal '' "${program[@]}"); fi
      "${program[@]}" "$@"
      ;;
  esac
}
MEMBER_IS_UP='Z (phase: |trainer: |pool: joined|applying for a place|paused)'

# A demo takes minutes, so it gets Ctrl-C once it has trained a little. A page that needs its end calls `whole_demo`,
# and the demo then has a smaller model.
demo_settings=()
whole_demo() {
  demo_settings=(--set=model.{width=32,layers=1,ffn=64} --set=train.{seq_len=16,batch_sequences=2,eval_sequences=2})
}
demo() {
  if [ ${#demo_settings[@]} != 0 ]; then
    "$@" "${demo_settings[@]}"
  else
    in_terminal '' "$@"
    case $* in
      *--pool*) await '"lr"' demo_files metrics.jsonl ;;
      *) await 'round +1 +loss' demo_files node.log ;;
    esac
    ctrl_c
  fi
}

demo_files() { find runs -name "$1" -newer "$SANDBOX/started" -exec cat {} +; }

# Some commands ask first, if they have a terminal.
answer_yes() { script --quiet --return --command "${*@Q} >&3" /dev/null <<<y 3>&1 >&2; }

mpirun() {
  case "$*" in
    *federation\ start*) in_terminal 'Z trainer: ' env mpirun "$@" ;;
    *) command mpirun "$@" ;;
  esac
}

curl() { command curl --silent --show-error --fail-with-body "$@"; }
python() { clients-python "$@"; }

# in_terminal PATTERN COMMAND...: starts the command, and waits until it prints the pattern or ends.
in_terminal() {
  terminal=$SANDBOX/terminals/$((++terminal_count))
  commands[$terminal_count]=${*:2}
  touch "$SANDBOX/started"
  "${@:2}" >"$terminal" 2>&1 &
  terminals[$terminal_count]=$!
  until [ -z "$1" ] || grep -qsE "$1" "$terminal"; do
    kill -0 $! 2>/dev/null || { close_terminal "$terminal_count"; return; }
    sleep 0.1
  done
}

# await PATTERN [COMMAND...]: waits until the command prints the pattern. Default: the newest terminal.
await() {
  local pattern=$1 pid
  shift
  [ $# -gt 0 ] || set -- cat "$terminal"
  until grep -qE "$pattern" <<<"$("$@" 2>&1)"; do
    for pid in "${terminals[@]}"; do
      kill -0 "$pid" 2>/dev/null || { close_terminals; echo "a command ended before $* printed: $pattern"; return 1; }
    done
    sleep 0.2
  done
}

# close_terminal NUMBER: stops its command, and prints its output. Code 85 means that it can resume.
close_terminal() {
  local pid=${terminals[$1]} code=0 signal=TERM signalled=''
  unset "terminals[$1]"
  # mpirun passes this signal on to the ranks, and any other would end it with a code of its own.
  [[ ${commands[$1]} != *mpirun* ]] || signal=USR1
  if kill -s $signal "$pid" 2>/dev/null; then signalled=yes; fi
  wait "$pid" || code=$?
  cat "$SANDBOX/terminals/$1"
  rm "$SANDBOX/terminals/$1"
  if [[ $code != 0 && ! ($signalled && $code = 85) ]]; then
    echo "this command ended with code $code: ${commands[$1]}"
    return 1
  fi
}

# ctrl_c [N]: stops the newest N commands that are still open. Default: 1.
ctrl_c() {
  local number
  for number in $(printf '%s\n' "${!terminals[@]}" | sort -rn | awk "NR <= ${1:-1}"); do close_terminal "$number"; done
}

close_terminals() { ctrl_c "${#terminals[@]}"; }
