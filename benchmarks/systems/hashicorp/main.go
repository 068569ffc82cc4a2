// A node of hashicorp/raft with raft-wal.
package main

import (
	"errors"
	"io"
	"math"
	"sync/atomic"
	"time"

	"bench/goload"
	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
)

type counter struct{ atomic.Uint64 }

func (c *counter) Apply(*raft.Log) any { c.Add(1); return nil }

// No snapshot becomes due; see SnapshotThreshold.
func (c *counter) Snapshot() (raft.FSMSnapshot, error) { return nil, errors.ErrUnsupported }
func (c *counter) Restore(io.ReadCloser) error         { return errors.ErrUnsupported }

func main() {
	setup := goload.ReadSetup()
	address := setup.Addresses[setup.Index]
	logger := hclog.New(&hclog.LoggerOptions{Level: hclog.Error})
	store, err := wal.Open(setup.Directory, wal.WithLogger(logger))
	goload.Check(err)
	cache, err := raft.NewLogCache(4096, store)
	goload.Check(err)
	transport, err := raft.NewTCPTransportWithLogger(address, nil, 3, 10*time.Second, logger)
	goload.Check(err)
	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(address)
	config.Logger = logger
	config.BatchApplyCh = true
	config.SnapshotThreshold = math.MaxUint64
	if goload.HasOption("large-batches") {
		// ValidateConfig accepts no higher value.
		config.MaxAppendEntries = 1024
	}
	if goload.HasOption("short-timers") {
		config.HeartbeatTimeout /= 10
		config.ElectionTimeout /= 10
		config.LeaderLeaseTimeout /= 10
	}
	snapshots := raft.NewDiscardSnapshotStore()
	isRestart, err := raft.HasExistingState(cache, store, snapshots)
	goload.Check(err)
	writes := &counter{}
	node, err := raft.NewRaft(config, writes, cache, store, snapshots, transport)
	goload.Check(err)
	if setup.Index == 0 && !isRestart {
		var servers []raft.Server
		for _, member := range setup.Addresses {
			servers = append(servers, raft.Server{ID: raft.ServerID(member), Address: raft.ServerAddress(member)})
		}
		goload.Check(node.BootstrapCluster(raft.Configuration{Servers: servers}).Error())
	}
	goload.Serve(func() goload.State {
		return goload.State{Leader: node.State() == raft.Leader, Term: node.CurrentTerm(), Writes: writes.Load()}
	}, func() error {
		return node.Apply(goload.Payload, 10*time.Second).Error()
	})
	// The library leaves the handover to the program. The node also stops if it fails.
	if node.State() == raft.Leader {
		_ = node.LeadershipTransfer().Error()
	}
	goload.Check(node.Shutdown().Error())
}
