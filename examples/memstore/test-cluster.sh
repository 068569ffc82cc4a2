#!/usr/bin/env bash
# Tests a memstore cluster with curl: the leader is killed, a disk is lost, and a node leaves.
source "$(dirname "$0")/../support/testing.sh"

# start NODE [OPTION...]
start() {
  run "$1" examples.memstore --raft-addr "${raft[$1]}" --web-server "${http[$1]}" "${@:2}"
}
leader_of() { call GET "$1" /leader | field leader_id; }
responds() { call GET "$1" /peers; }
# has NODE KEY VALUE: succeeds if the node has this value
has() { [ "$(call GET "$1" "/store/$2")" = "$3" ]; }
# has_peers NODE COUNT
has_peers() { [ "$(call GET "$1" /peers | "$PYTHON" -c 'import json, sys; print(len(json.load(sys.stdin)))')" = "$2" ]; }

step "Create the cluster, and start its first node. Two further nodes join it"
start 1 --create
wait "${pid[1]}" || fail "--create exited with code $?"
start 1
await "node 1 responding" responds 1
for n in 2 3; do
  start "$n" --peer-addr "${raft[1]}"
  await "node $n responding" responds "$n"
done
for n in 1 2 3; do await "node $n having three peers" has_peers "$n" 3; done
show GET 1 /peers
show GET 2 /leader

step "Write on a follower. Every node receives the value"
show PUT 2 /store/fruit/apple
show PUT 3 /store/text 'any text, /slashes/ too'
for n in 1 2 3; do await "node $n having the value" has "$n" fruit apple; done
[ "$(call GET 1 '/store/text?linearizable')" = 'any text, /slashes/ too' ] || fail "the text is different"
expect 404 GET 1 /store/none

step "Create a snapshot, and transfer leadership to node 2"
show POST 1 /snapshot
show POST 1 /transfer_leader/2
await "node 2 leading" has_leader_other_than 2 1

step "Kill the leader. Another node becomes leader"
kill_leader
show PUT "$survivor" /store/fruit/pear

step "Restart the killed node. It catches up"
start "$leader"
await "node $leader responding" responds "$leader"
await "node $leader having the last write" has "$leader" fruit pear

step "Kill node $leader again and delete its data. It joins again with a new id"
{ kill -KILL "${pid[$leader]}" && wait "${pid[$leader]}" || true; } 2>/dev/null
rm -r "$work/node-$leader"
start "$leader" --peer-addr "${raft[$survivor]}"
await "node $leader responding" responds "$leader"
await "node $leader having the last write" has "$leader" fruit pear
has_peers "$leader" 3 || fail "the lost node is still a member"

step "Remove it from the cluster. Its program exits"
show POST "$leader" /leave
wait "${pid[$leader]}" || fail "the node exited with code $?"
unset "pid[$leader]"
await "the membership having two nodes" has_peers "$survivor" 2
show PUT "$survivor" /store/fruit/plum

step "Stop the other nodes with SIGTERM"
stop_all
step "All tests passed"
