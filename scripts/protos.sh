#!/bin/sh
# Write the *_pb2* modules from protos/. The compiler version is old on purpose: code from a newer
# one does not run with older protobuf runtimes, and warns about newer ones (decision
# "The protobuf compiler").
set -eu
cd "$(dirname "$0")/.."
venv=.venv-protos
if [ ! -x "$venv/bin/python" ]; then
  "${PYTHON:-python3}" -m venv "$venv"
  "$venv/bin/pip" install --quiet 'grpcio-tools==1.62.3' 'setuptools<80'
fi
protoc="$venv/bin/python -m grpc_tools.protoc"

# The compiler gets each file under the path of its Python module. So it writes correct imports,
# and a program can load its own eraftpb.proto: a process cannot load two files with one name.
mkdir -p build/protos/raftify/wire
for file in eraftpb.proto raft_service.proto; do
  sed 's|^import "|import "raftify/wire/|' "protos/$file" > "build/protos/raftify/wire/$file"
done
$protoc -I build/protos --python_out=. --pyi_out=. build/protos/raftify/wire/*.proto
$protoc -I build/protos --grpc_python_out=. build/protos/raftify/wire/raft_service.proto
