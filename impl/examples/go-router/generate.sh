#!/bin/sh
# Generates gen/ from the protocol's .proto files, with the plugin versions in go.mod.
set -eu
module=callboard.example/go-router
options="module=$module,Mhost.proto=$module/gen/hostpb,Mactors.proto=$module/gen/actorspb"
GOBIN="$PWD/gen/bin" go install tool
PATH="$PWD/gen/bin:$PATH" python -m grpc_tools.protoc -I ../../../spec/protos \
	--go_out="$options:." --go-grpc_out="$options:." host.proto actors.proto
