package main

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"bench/goload"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// addCoordinationCommands adds the commands that benchmarks/coordination.py uses.
func addCoordinationCommands(client *clientv3.Client) {
	goload.Commands["lock"] = func(arguments []any) any {
		session, err := concurrency.NewSession(client)
		goload.Check(err)
		defer session.Close()
		mutex := concurrency.NewMutex(session, "lock")
		return goload.RunRound(1, arguments[1].(float64), func() error {
			return errors.Join(mutex.Lock(client.Ctx()), mutex.Unlock(client.Ctx()))
		})
	}
	goload.Commands["write_watched"] = func(arguments []any) any {
		ctx, cancel := context.WithCancel(client.Ctx())
		defer cancel()
		events := client.Watch(ctx, "watched", clientv3.WithCreatedNotify())
		<-events
		var puts sync.WaitGroup
		defer puts.Wait()
		return goload.RunRound(1, arguments[1].(float64), func() error {
			puts.Go(func() {
				_, err := client.Put(ctx, "watched", string(goload.Payload))
				goload.Check(err)
			})
			if response := <-events; len(response.Events) != 1 {
				return fmt.Errorf("expected one event: %v", response)
			}
			return nil
		})
	}
	// The plain stream is used because it confirms each cancellation.
	var stream pb.Watch_WatchClient
	exchange := func(count int, request func(id int64) *pb.WatchRequest, canceled bool) any {
		var sender sync.WaitGroup
		defer sender.Wait()
		sender.Go(func() {
			for id := range int64(count) {
				goload.Check(stream.Send(request(id + 1)))
			}
		})
		for range count {
			response, err := stream.Recv()
			goload.Check(err)
			if response.Canceled != canceled || response.Created == canceled {
				goload.Check(fmt.Errorf("unexpected response: %v", response))
			}
		}
		return nil
	}
	goload.Commands["add_watches"] = func(arguments []any) any {
		if stream == nil {
			var err error
			stream, err = pb.NewWatchClient(client.ActiveConnection()).Watch(client.Ctx())
			goload.Check(err)
		}
		return exchange(int(arguments[0].(float64)), func(id int64) *pb.WatchRequest {
			// In key order, the watched keys are between the written keys.
			create := &pb.WatchCreateRequest{WatchId: id, Key: fmt.Appendf(nil, "k%07d/", id)}
			if arguments[1] == "prefixes" {
				create.RangeEnd = []byte(clientv3.GetPrefixRangeEnd(string(create.Key)))
			}
			return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
		}, false)
	}
	goload.Commands["cancel_watches"] = func(arguments []any) any {
		return exchange(int(arguments[0].(float64)), func(id int64) *pb.WatchRequest {
			cancel := &pb.WatchCancelRequest{WatchId: id}
			return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: cancel}}
		}, true)
	}
}
