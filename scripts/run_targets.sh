#!/usr/bin/env bash
# scripts/run_targets.sh TARGET...: run targets of the Makefile one after another, also after a
# failure. Each gets a log in build/logs. The output ends with their results and times.
set -uo pipefail
cd "$(dirname "$0")/.."
mkdir -p build/logs
trap 'exit 130' INT

TIMEFORMAT='%0R s; processor: %0U s user, %0S s system'
summary=()
status=0
for target in "$@"; do
  log=build/logs/$target.log
  echo "=== make $target"
  if { time make --no-print-directory "$target"; } 2>&1 | tee "$log"; then
    result=passed
  else
    result=FAILED
    status=1
  fi
  summary+=("$(printf '%-24s %s after %s' "$target" $result "$(tail -n 1 "$log")")")
done
printf '%s\n' "" "${summary[@]}" "total: $((SECONDS / 60)) min $((SECONDS % 60)) s"
exit $status
