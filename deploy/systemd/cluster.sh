# The settings of the runbooks. Copy this file and `step` to the folder that has the file `secret`.

# The host names of all machines. `ssh NAME` must log in as root.
NODES="node1 node2 node3"
# The seconds for which a step waits for the cluster. Increase it for a large state.
WAIT=600

# The remaining lines need no change.
addresses() { printf '%s:7171\n' "$@" | paste -sd, -; }
CLUSTER=$(addresses $NODES)
COUNT=$(wc -w <<< $NODES)
read -r FIRST _ <<< $NODES
DATA=/var/lib/raftify/data
# Root does not write to the data, because the node can replace its files by links.
AS_NODE='runuser -u raftify -- env -C /'
CLI="$AS_NODE /opt/raftify/bin/raftify-cli"
PIP='umask 022 && /opt/raftify/bin/python -m pip install -q'
EXTRAS='\[fast,http,prometheus\]'
# The steps name their addresses. Only the commands that you type yourself use RAFTIFY_ADDRESS.
export RAFTIFY_ADDRESS=$CLUSTER RAFTIFY_SECRET_FILE=$PWD/secret
