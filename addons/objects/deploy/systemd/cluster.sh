
# The lines of the add-on for replicated objects; see addons/objects/docs/operations.md.
# They belong at the end of the cluster.sh of raftify.

# WHEEL names the wheel of the add-on. It requires the same version of raftify, whose wheel pip
# finds in the same folder. So one step installs, upgrades or returns both.
PIP="$PIP --find-links /opt/raftify"
EXTRAS="\[pydantic\] raftify-py$EXTRAS"

# Copy the wheel of raftify that belongs to WHEEL to the machines in the arguments.
copy_raftify() {
    local machine wheel=${WHEEL/raftify_objects/raftify_py}
    for machine in "$@"; do
        ssh $machine "umask 022; mkdir -p /opt/raftify &&
            cat > /opt/raftify/$wheel" < $wheel || return
    done
}

# The next two functions replace those of `step`.

check_release() {
    raftify-cli check-upgrade $CLASS $CLUSTER
}

# Fail if the machine $1 lacks the code of a waiting job. For `status`, this is only a warning.
check_machine() {
    # A node looks for such jobs in the first seconds after its start.
    sleep 3
    raftify-cli status $CLUSTER --wait $WAIT --json | python3 -c '
import json, sys
status = json.load(sys.stdin)
ids = [member["node_id"] for member in status["members"] if member["name"] == sys.argv[1]]
for problem in status["problems"]:
    if problem["kind"] == "code of jobs" and problem["node_id"] in ids:
        sys.exit(problem["text"])
' "$1"
}
