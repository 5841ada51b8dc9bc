# Sourced by the labs with a Slurm, after checks.sh: functions that follow a job, given its number.

state_of() { timeout 5 scontrol -o show job "$1" 2> /dev/null | grep -o 'JobState=[A-Z_]*' | cut -d= -f2; }
is() { [ "$(state_of "$1")" = "$2" ]; }
ended() { case $(state_of "$1") in COMPLETED | FAILED | CANCELLED | TIMEOUT | NODE_FAIL) ;; *) false ;; esac; }
restarts() { timeout 5 scontrol -o show job "$1" | grep -o 'Restarts=[0-9]*' | cut -d= -f2; }
# A requeued job waits two minutes unless its start time is reset. That must happen after its nodes have
# cleaned up, and not so often that the scheduler never gets to it.
runs_again() { [ "$(restarts "$1")" -ge 1 ] && { is "$1" RUNNING || ended "$1"; }; }
restarted() {
  sleep 3
  timeout 5 scontrol update JobId="$1" StartTime=now 2> /dev/null
  within 4 runs_again "$1"
}
resumes_and_completes() { within 30 restarted "$1" && within 60 ended "$1" && is "$1" COMPLETED; }
