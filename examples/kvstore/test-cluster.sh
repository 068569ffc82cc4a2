#!/usr/bin/env bash
# Tests a kvstore cluster with curl: writes and reads, kills the leader and restarts it.
source "$(dirname "$0")/../support/testing.sh"

start() {
  run "$1" examples.kvstore --cluster "${http[1]},${http[2]},${http[3]}" --http-addr "${http[$1]}"
}
leader_of() { call GET "$1" /metrics | field current_leader; }
responds() { call GET "$1" /metrics; }
# reads NODE KEY VALUE: succeeds if the node has this value
reads() { [ "$(call POST "$1" /read "\"$2\"")" = "\"$3\"" ]; }
# has_foo NODE VALUE: the same for the key foo, with a linearizable read
has_foo() { [ "$(call POST "$1" '/linearizable-read?timeout=30' '"foo"')" = "\"$2\"" ]; }

step "Start three nodes, which create a cluster"
start_all
await "node 1 knowing a leader" has_leader_other_than 1 0
show GET 1 /metrics
show GET 1 /list-nodes

step "Write on the leader and on a follower"
show POST 1 '/write?timeout=30' '{"Set":{"key":"foo","value":"bar"}}'
show POST 2 '/write?timeout=30' '{"Append":{"key":"foo","value":"!"}}'
for n in 1 2 3; do await "node $n having both writes" reads "$n" foo 'bar!'; done
has_foo 3 'bar!' || fail "node 3 returned another value"

step "Send the same write twice. It is applied once"
session=$(call POST 2 '/session?timeout=30' '' | field session)
for _ in 1 2; do
  show POST 3 '/write?timeout=30' "{\"Append\":{\"key\":\"foo\",\"value\":\"?\"},\"session\":$session,\"seq\":1}"
done
has_foo 2 'bar!?' || fail "the write was applied twice"

step "Send invalid requests"
for body in 'no JSON' '{}' '{"Set":{"key":"foo"}}' '{"Set":{"key":1,"value":"x"}}'; do
  expect 400 POST 1 /write "$body"
done

step "Create a snapshot, and transfer leadership to node 2"
show POST 1 '/snapshot?timeout=30' ''
show POST 1 '/transfer-leader?timeout=30' 2

step "Kill the leader. Another node becomes leader"
kill_leader
has_foo "$survivor" 'bar!?' || fail "a write was lost"
show POST "$survivor" '/write?timeout=30' '{"Set":{"key":"foo","value":"baz"}}'

step "Restart the killed node. It catches up"
start "$leader"
await "node $leader responding" responds "$leader"
await "node $leader having the last write" reads "$leader" foo baz
show POST "$leader" '/linearizable-read?timeout=30' '"foo"'

step "Stop and restart all nodes. The data is still there"
stop_all
start_all
has_foo 1 baz || fail "a write was lost"
step "All tests passed"
