#!/bin/sh
# Regenerate the *_pb2* modules from protos/. The compiler version is old on purpose: code from a newer
# one does not run with older protobuf runtimes, and warns about newer ones (decision 5).
set -eu
cd "$(dirname "$0")/.."
venv=.venv-protos
if [ ! -x "$venv/bin/python" ]; then
  "${PYTHON:-python3}" -m venv "$venv"
  "$venv/bin/pip" install --quiet 'grpcio-tools==1.62.3' 'setuptools<80'
fi
protoc="$venv/bin/python -m grpc_tools.protoc -I protos"
$protoc --python_out=. --pyi_out=. protos/raftify/*/*/*.proto
$protoc --grpc_python_out=. protos/raftify/raft/wire/raft_service.proto
