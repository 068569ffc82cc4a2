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
	goload.Commands["add_streams"] = func(arguments []any) any {
		var connection *clientv3.Client
		for number := range int(arguments[0].(float64)) {
			if number%100 == 0 {
				var err error
				connection, err = clientv3.New(clientv3.Config{Endpoints: client.Endpoints()})
				goload.Check(err)
			}
			// Each watcher has its own stream.
			responses := clientv3.NewWatcher(connection).Watch(
				clientv3.WithRequireLeader(client.Ctx()), fmt.Sprintf("k%07d/", number), clientv3.WithCreatedNotify())
			if response := <-responses; !response.Created || response.Canceled {
				goload.Check(fmt.Errorf("the watch was not created: %v", response))
			}
			go func() { goload.Check(fmt.Errorf("an idle watch has a response: %v", <-responses)) }()
		}
		return nil
	}
	goload.Commands["add_watches"] = func(arguments []any) any {
		for number := range int(arguments[0].(float64)) {
			// In key order, the watched keys are close to the written keys of both clients.
			stem := []string{"k", "maps/values/k"}[number%2]
			key := fmt.Sprintf("%s%07d/", stem, number)
			options := []clientv3.OpOption{clientv3.WithCreatedNotify()}
			if arguments[1] == "mixed ranges" {
				switch number % 5 {
				case 0:
					key = stem // an exact key with which the written keys begin
				case 1:
					options = append(options, clientv3.WithPrefix())
				case 2:
					options = append(options, clientv3.WithRange(key+"z"))
				case 3:
					key, options = "a"+key, append(options, clientv3.WithRange("k"))
				case 4:
					key, options = "z"+key, append(options, clientv3.WithFromKey())
				}
			}
			response := <-client.Watch(client.Ctx(), key, options...)
			if !response.Created || response.Canceled {
				goload.Check(fmt.Errorf("the watch was not created: %v", response))
			}
		}
		return nil
	}
}
