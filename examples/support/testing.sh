# Functions for the test-cluster.sh scripts of the examples, which source this file. Each script defines
# `start NODE` and `leader_of NODE`. The three nodes use free ports and a temporary directory. They are
# killed when the script exits. PYTHON selects the interpreter (default: .venv/bin/python, or python3).
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

PYTHON=${PYTHON:-}
if [ -z "$PYTHON" ]; then
  if [ -x .venv/bin/python ]; then PYTHON=.venv/bin/python; else PYTHON=python3; fi
fi
if ! "$PYTHON" -c 'import raftify, aiohttp, uvicorn' 2>/dev/null; then
  echo "$PYTHON lacks the dependencies of the examples: run 'make setup'" >&2
  exit 1
fi
work=$(mktemp -d)
declare -a pid=() raft=() http=()

clean_up() {
  status=$?
  for n in "${!pid[@]}"; do kill -KILL "${pid[$n]}" 2>/dev/null || true; done
  wait 2>/dev/null || true
  if [ "$status" -ne 0 ]; then
    for file in "$work"/*.txt; do printf -- '--- %s\n' "$file"; cat "$file"; done >&2
  fi
  rm -rf "$work"
  exit "$status"
}
trap clean_up EXIT
trap 'exit 130' INT TERM

step() { printf '\n== %s\n' "$*"; }
fail() { printf 'FAILED: %s\n' "$*" >&2; exit 1; }

read -r -a ports < <("$PYTHON" -c 'from examples.support.children import free_ports; print(*sorted(free_ports(6), key=str))')
for n in 1 2 3; do
  raft[$n]=127.0.0.1:${ports[$((n - 1))]}
  http[$n]=127.0.0.1:${ports[$((n + 2))]}
done
cluster=${raft[1]},${raft[2]},${raft[3]}

# run NODE MODULE [OPTION...]: starts a Python module as this node
run() {
  local n=$1
  shift
  "$PYTHON" -m "$@" --log-dir "$work/node-$n" >>"$work/node-$n.txt" 2>&1 &
  pid[$n]=$!
}

# call METHOD NODE PATH [BODY]: prints the response; fails if the status is 400 or higher
call() {
  curl --silent --show-error --fail-with-body --max-time 40 --request "$1" ${4+--data-binary "$4"} \
    "http://${http[$2]}$3"
}
# show METHOD NODE PATH [BODY]: prints the request and the response; stops the script on an error
show() { printf '%s\n  ' "node $2: $1 $3 ${4-}"; call "$@" || fail "node $2 failed $1 $3"; echo; }
# expect STATUS METHOD NODE PATH [BODY]: the same for a response with this status
expect() {
  local expected=$1 response
  shift
  response=$(curl --silent --max-time 40 --request "$1" ${4+--data-binary "$4"} \
    --write-out ' %{http_code}' "http://${http[$2]}$3")
  printf '%s\n  %s\n' "node $2: $1 $3 ${4-}" "$response"
  [[ "$response" = *" $expected" ]] || fail "$1 $3 ${4-} did not return status $expected"
}

# field NAME...: prints these fields of the JSON object on standard input
field() {
  "$PYTHON" -c 'import json, sys; o = json.load(sys.stdin); print(*(o[k] for k in sys.argv[1:]))' "$@"
}

# await DESCRIPTION COMMAND...: repeats the command until it succeeds, for at most 60 seconds
await() {
  local description=$1 deadline=$((SECONDS + 60))
  shift
  until "$@" >/dev/null 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || fail "timed out while waiting for $description"
    sleep 0.1
  done
}

# start_all: starts all nodes, and waits until they respond. Needs `responds NODE`
start_all() {
  local n
  for n in 1 2 3; do start "$n"; done
  for n in 1 2 3; do await "node $n responding" responds "$n"; done
}

# has_leader_other_than NODE ID: succeeds if the node knows a leader with another id
has_leader_other_than() {
  local id
  id=$(leader_of "$1") && [ "$id" != 0 ] && [ "$id" != "$2" ]
}

# kill_leader: kills the leader with SIGKILL and waits for the next one. Sets `leader` to the id of the
# killed node, and `survivor` to the id of a running node
kill_leader() {
  leader=$(leader_of 3)
  { kill -KILL "${pid[$leader]}" && wait "${pid[$leader]}" || true; } 2>/dev/null
  survivor=3
  [ "$leader" != 3 ] || survivor=1
  await "a new leader" has_leader_other_than "$survivor" "$leader"
}

# stop_all: stops all nodes with SIGTERM. Their exit codes must be 0
stop_all() {
  for n in "${!pid[@]}"; do
    kill -TERM "${pid[$n]}"
    wait "${pid[$n]}" || fail "node $n exited with code $?"
    unset "pid[$n]"
  done
}
