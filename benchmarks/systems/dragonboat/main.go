// A node of dragonboat with one shard.
package main

import (
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"bench/goload"
	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	sm "github.com/lni/dragonboat/v4/statemachine"
)

const shard = 1

type counter struct{ atomic.Uint64 }

func (c *counter) Update(sm.Entry) (sm.Result, error) { return sm.Result{Value: c.Add(1)}, nil }
func (c *counter) Lookup(any) (any, error)            { return c.Load(), nil }
func (c *counter) Close() error                       { return nil }

// By default, dragonboat takes no snapshots.
func (c *counter) SaveSnapshot(io.Writer, sm.ISnapshotFileCollection, <-chan struct{}) error {
	return errors.ErrUnsupported
}

func (c *counter) RecoverFromSnapshot(io.Reader, []sm.SnapshotFile, <-chan struct{}) error {
	return errors.ErrUnsupported
}

func main() {
	setup := goload.ReadSetup()
	id := uint64(setup.Index + 1)
	members := map[uint64]dragonboat.Target{}
	for index, address := range setup.Addresses {
		members[uint64(index+1)] = address
	}
	host, err := dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir: setup.Directory, RTTMillisecond: 50, RaftAddress: members[id],
	})
	goload.Check(err)
	writes := &counter{}
	goload.Check(host.StartReplica(members, false, func(uint64, uint64) sm.IStateMachine { return writes }, config.Config{
		ReplicaID: id, ShardID: shard, ElectionRTT: 20, HeartbeatRTT: 2, CheckQuorum: true,
	}))
	session := host.GetNoOPSession(shard)
	goload.Serve(func() goload.State {
		leader, term, _, _ := host.GetLeaderID(shard)
		return goload.State{Leader: leader == id, Term: term, Writes: writes.Load()}
	}, func() error {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		_, err := host.SyncPropose(ctx, session, goload.Payload)
		return err
	})
}
