#!/bin/sh
# Regenerate raftify/raft/wire/*_pb2* from protos/. The compiler version is old on purpose: code from a newer
# one does not run with older protobuf runtimes, and warns about newer ones (decision 5).
set -eu
cd "$(dirname "$0")/.."
venv=.venv-protos
if [ ! -x "$venv/bin/python" ]; then
  "${PYTHON:-python3}" -m venv "$venv"
  "$venv/bin/pip" install --quiet 'grpcio-tools==1.62.3' 'setuptools<80'
fi
out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
"$venv/bin/python" -m grpc_tools.protoc -I protos \
  --python_out="$out" --pyi_out="$out" --grpc_python_out="$out" \
  protos/eraftpb.proto protos/etcd.proto protos/raft_service.proto
rm -f "$out/eraftpb_pb2_grpc.py" "$out/etcd_pb2_grpc.py"
# protoc writes absolute imports; the stubs live inside a package.
for file in "$out"/*; do
  sed -i.bak \
    -e 's/^import eraftpb_pb2 as/from raftify.raft.wire import eraftpb_pb2 as/' \
    -e 's/^import raft_service_pb2 as/from raftify.raft.wire import raft_service_pb2 as/' "$file"
  rm -f "$file.bak"
done
mv "$out"/etcd_pb2* raftify/coordination/etcd/
cp "$out"/*_pb2* raftify/raft/wire/
