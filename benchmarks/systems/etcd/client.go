package main

import (
	"context"
	"fmt"
	"sync/atomic"

	"bench/goload"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// The same number as in benchmarks/load.py.
const keys = 200

// runClient writes to the leader with the official client.
func runClient(setup goload.Setup) {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{setup.Addresses[setup.Index]}})
	goload.Check(err)
	value := string(goload.Payload)
	var calls atomic.Uint64
	goload.Serve(nil, func() error {
		_, err := client.Put(context.Background(), fmt.Sprintf("k%07d", calls.Add(1)%keys), value)
		return err
	})
}
