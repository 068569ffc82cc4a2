// A node of hashicorp/raft with raft-wal.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
	"sync/atomic"
	"time"

	"bench/goload"
	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
)

// The entry and the store do the same work as those of benchmarks/stores.py.
type command struct {
	SetCommand struct {
		Key   string `json:"key"`
		Value string `json:"value"`
		TTL   int    `json:"ttl"`
	}
}

type store struct {
	writes atomic.Uint64
	values map[string]string
}

func (s *store) Apply(entry *raft.Log) any {
	var c command
	goload.Check(json.Unmarshal(entry.Data, &c))
	s.values[c.SetCommand.Key] = c.SetCommand.Value
	s.writes.Add(1)
	return c.SetCommand.Value
}

// No snapshot becomes due; see SnapshotThreshold.
func (s *store) Snapshot() (raft.FSMSnapshot, error) { return nil, errors.ErrUnsupported }
func (s *store) Restore(io.ReadCloser) error         { return errors.ErrUnsupported }

func main() {
	setup := goload.ReadSetup()
	address := setup.Addresses[setup.Index]
	logger := hclog.New(&hclog.LoggerOptions{Level: hclog.Error})
	log, err := wal.Open(setup.Directory, wal.WithLogger(logger))
	goload.Check(err)
	cache, err := raft.NewLogCache(4096, log)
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
	isRestart, err := raft.HasExistingState(cache, log, snapshots)
	goload.Check(err)
	state := &store{values: map[string]string{}}
	node, err := raft.NewRaft(config, state, cache, log, snapshots, transport)
	goload.Check(err)
	if setup.Index == 0 && !isRestart {
		var servers []raft.Server
		for _, member := range setup.Addresses {
			servers = append(servers, raft.Server{ID: raft.ServerID(member), Address: raft.ServerAddress(member)})
		}
		goload.Check(node.BootstrapCluster(raft.Configuration{Servers: servers}).Error())
	}
	keys := make([]string, 200)
	for number := range keys {
		keys[number] = fmt.Sprintf("k%07d", number)
	}
	value := strings.Repeat("v", len(goload.Payload))
	var next atomic.Uint64
	goload.Serve(func() goload.State {
		return goload.State{Leader: node.State() == raft.Leader, Term: node.CurrentTerm(), Writes: state.writes.Load()}
	}, func() error {
		var c command
		c.SetCommand.Key = keys[next.Add(1)%uint64(len(keys))]
		c.SetCommand.Value = value
		data, err := json.Marshal(c)
		goload.Check(err)
		return node.Apply(data, 10*time.Second).Error()
	})
	// The library leaves the handover to the program. The node also stops if it fails.
	if node.State() == raft.Leader {
		_ = node.LeadershipTransfer().Error()
	}
	goload.Check(node.Shutdown().Error())
}
