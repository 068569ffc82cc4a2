#!/usr/bin/env bash
# scripts/soak.sh PYTHON MINUTES FIRST_SEED: the program of `make soak`. It repeats the list below
# with new seeds, until the time is over or a run fails. It prints each command before it runs it.
set -eu
cd "$(dirname "$0")/.."
python=$1
minutes=$2
if ! [[ $minutes =~ ^[1-9][0-9]*$ ]]; then
  echo "soak: MINUTES must be a whole number above 0, not '$minutes'" >&2
  exit 2
fi
# With the clock, a second soak of the same commit gets other seeds, too.
seed=$(($3 + 1000 * $(date +%s)))

# run MINUTES COMMAND...: run a command of about this duration, unless less time is left.
run() {
  if ((SECONDS + 60 * $1 < 60 * minutes)); then
    shift
    echo "=== $*"
    "$@"
  else
    echo "=== no time is left for: ${*:2}"
  fi
}

for ((round = 0; SECONDS < 60 * minutes; round++)); do
  for kind in core focused start full; do
    run 0 "$python" -m tests.robustness.simulation $kind --first $seed --seeds 20 --quiet
  done
  # Every tenth round adds the runs with real processes, which take much longer.
  if ((round % 10 == 0)); then
    run 10 "$python" -m tests.robustness.chaos --seed $seed --cycles 50 --power-rounds 0
    run 4 env ATTACK_ROUNDS=200 "$python" -m pytest tests/robustness/attacks -m "" -k constant_memory
    run 11 "$python" -m tests.robustness.load.absent_members --minutes 10
    run 41 "$python" -m tests.robustness.load --minutes 40
  fi
  seed=$((seed + 20))
done
echo "soak: no run has failed"
