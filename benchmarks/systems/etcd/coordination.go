package main

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"bench/goload"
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
	goload.Commands["add_watches"] = func(arguments []any) any {
		options := []clientv3.OpOption{clientv3.WithCreatedNotify()}
		if arguments[1] == "prefixes" {
			options = append(options, clientv3.WithPrefix())
		}
		for number := range int(arguments[0].(float64)) {
			// In key order, the watched keys are between the written keys.
			response := <-client.Watch(client.Ctx(), fmt.Sprintf("k%07d/", number), options...)
			if !response.Created || response.Canceled {
				goload.Check(fmt.Errorf("the watch was not created: %v", response))
			}
		}
		return nil
	}
}
