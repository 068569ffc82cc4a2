#!/usr/bin/env bash
# Tests a matchengine cluster with curl: orders on all nodes, trades, a repeated order, a killed leader, and
# a restart from snapshot and log.
source "$(dirname "$0")/../support/testing.sh"

start() {
  run "$1" examples.matchengine --cluster "$cluster" --raft-addr "${raft[$1]}" \
    --http-addr "${http[$1]}"
}
leader_of() { call GET "$1" /status | field leader_id; }
responds() { call GET "$1" /status; }
# order ID SIDE PRICE QUANTITY: prints a limit order for BTC-USD
order() {
  printf '{"id":"%s","symbol":"BTC-USD","side":"%s","type":"limit","price":"%s","quantity":"%s"}' "$@"
}
# has_orders NODE COUNT: the first request waits until the node is up to date
has_orders() { call GET "$1" /symbols >/dev/null && [ "$(call GET "$1" /status | field orders)" = "$2" ]; }
# same PATH: prints the response, which must be the same on all nodes
same() {
  local response
  response=$(call GET 1 "$1")
  for n in 2 3; do [ "$(call GET "$n" "$1")" = "$response" ] || fail "node $n returns another $1"; done
  printf '%s\n' "$response"
}

# stream NODE NUMBER: appends all trades to a file, starting with this number
stream() {
  curl --silent --no-buffer "http://${http[$1]}/trades/stream?from=$2" >>"$work/trades.txt" &
  streaming=$!
}
# streamed: prints the numbers of the received trades in one line
streamed() { grep -o '{"number":[0-9]*,[^{}]*}' "$work/trades.txt" | grep -o '^{"number":[0-9]*' | cut -d: -f2 | xargs; }
has_streamed() { [ "$(streamed | awk '{print $NF}')" = "$1" ]; }

step "Start three nodes, which create a cluster"
start_all
show GET 3 /status

step "Open a trade stream at the leader"
leader=$(leader_of 3)
stream "$leader" 1

step "Place sell orders at two prices, on three nodes"
show POST 1 /orders "$(order sell-1 sell 400.25 1.5)"
show POST 2 /orders "$(order sell-2 sell 400.25 2)"
show POST 3 /orders "$(order sell-3 sell 400.20 0.5)"
same '/book/BTC-USD'

step "Place a buy order. It matches the best price first, then the oldest order"
show POST 2 /orders "$(order buy-1 buy 400.25 2.75)"
same '/book/BTC-USD?depth=5'
[ "$(call GET 3 /orders/sell-2 | field status remaining)" = 'open 1.25' ] || fail "sell-2 has a wrong remaining quantity"
[ "$(call GET 1 /orders/sell-1 | field status)" = filled ] || fail "sell-1 is not filled"

step "Repeat an order. The result is the same. A different order with the same id is rejected"
result=$(call POST 1 /orders "$(order buy-2 buy 399 1)")
[ "$(call POST 3 /orders "$(order buy-2 buy 399 1)")" = "$result" ] || fail "the result is different"
has_orders 3 5 || fail "the order was placed twice"
expect 409 POST 2 /orders "$(order buy-2 buy 398 1)"

step "Cancel an order twice. The result is the same"
show DELETE 2 /orders/buy-2
show DELETE 3 /orders/buy-2

step "Place a market order. It matches all available orders"
show POST 3 /orders '{"id":"buy-3","symbol":"BTC-USD","side":"buy","type":"market","quantity":"5"}'
same /trades

step "Place invalid orders"
expect 400 POST 1 /orders 'no JSON'
expect 400 POST 1 /orders "$(order x buy 1e3 1)"
expect 400 POST 1 /orders "$(order x buy 0.000000001 1)"
expect 422 POST 1 /orders "$(order x buy 0 1)"
expect 422 POST 1 /orders "$(order x sell 1 2000000000)"
expect 422 POST 1 /orders '{"id":"x","symbol":"no symbol","side":"buy","type":"limit","price":"1","quantity":"1"}'
expect 422 POST 1 /orders "$(order 'a b' buy 1 1)"

step "Create a snapshot, then kill the leader. Another node becomes leader"
show POST 2 /orders "[$(order many-1 buy 10 1),$(order many-2 buy 10.5 1),$(order many-3 sell 10 0.5)]"
show POST 1 /snapshot
kill_leader
wait "$streaming" || true
last=$(streamed | awk '{print $NF}')
echo "Trades received until the leader was killed: $(streamed)"
stream "$survivor" "$((last + 1))"
show POST "$survivor" /orders "$(order late-1 sell 10.5 0.5)"
book=$(call GET "$survivor" /book/BTC-USD)

step "Restart the killed node. It catches up"
start "$leader"
await "node $leader responding" responds "$leader"
await "node $leader having all orders" has_orders "$leader" 10
[ "$(same /book/BTC-USD)" = "$book" ] || fail "the book has changed"

step "Check the stream, which continued at another node. It has each trade once, in order"
last=$(call GET 1 /trades | field last)
await "trade $last in the stream" has_streamed "$last"
streamed
[ "$(streamed)" = "$(seq -s ' ' 1 "$last")" ] || fail "a trade is missing or repeated"

step "Stop and restart all nodes. The book is still there"
stop_all
wait "$streaming" || fail "the stream was interrupted"
tail -n 1 "$work/trades.txt"
[[ "$(tail -n 1 "$work/trades.txt")" = *'"end":"Stopping"'* ]] || fail "the stream has no last line"
start_all
await "a leader" call GET 1 /book/BTC-USD
[ "$(same /book/BTC-USD)" = "$book" ] || fail "the book has changed"
show POST 1 /orders "$(order late-1 sell 10.5 0.5)"
has_orders 1 10 || fail "the repeated order was placed again"
step "All tests passed"
