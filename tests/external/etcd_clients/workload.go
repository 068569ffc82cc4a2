// A load of puts, watches, leases, mutexes, elections and STM transactions with etcd's Go client.
// The process exits when a guarantee is violated. It is built in the module benchmarks/systems/etcd.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"bench/goload"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

// The client needs 11 s to detect a frozen member, and renews a lease after a third of its TTL.
const ttl = 24

// activity has the number of successful steps, and the longest time between two in seconds.
type activity struct {
	Count int
	Pause float64
	last  time.Time
}

var (
	activities     = map[string]activity{}
	activitiesLock sync.Mutex
	values         sync.Map // by revision
	commits        sync.Map // the counter values that transactions have written
)

func count(name string) {
	activitiesLock.Lock()
	defer activitiesLock.Unlock()
	a := activities[name]
	if a.Count > 0 {
		a.Pause = max(a.Pause, time.Since(a.last).Seconds())
	}
	activities[name] = activity{a.Count + 1, a.Pause, time.Now()}
}

func expect(holds bool, message ...any) {
	if !holds {
		log.Fatalln(message...)
	}
}

func attempt(timeout time.Duration, call func(context.Context) error) error {
	time.Sleep(10 * time.Millisecond)
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return call(ctx)
}

func repeat(name string, timeout time.Duration, call func(context.Context) error) {
	for {
		if attempt(timeout, call) == nil {
			count(name)
		}
	}
}

// observe checks that the writer and all watches see the same value at a revision.
func observe(revision int64, value string) {
	other, _ := values.LoadOrStore(revision, value)
	expect(other == value, "revision", revision, "has two values:", other, value)
}

func put(client *etcd.Client) {
	repeat("put", 250*time.Millisecond, func(ctx context.Context) error {
		value := time.Now().String()
		response, err := client.Put(ctx, "key", value)
		if err == nil {
			observe(response.Header.Revision, value)
		}
		return err
	})
}

// watch checks that each revision arrives once, in order, and in one response.
func watch(name string, responses etcd.WatchChan) {
	last := int64(1)
	for response := range responses {
		goload.Check(response.Err())
		for index, event := range response.Events {
			if revision := event.Kv.ModRevision; index == 0 || revision != last {
				expect(revision == last+1, name, "received revision", revision, "after", last)
				observe(revision, string(event.Kv.Value))
				last = revision
				count(name)
			}
		}
	}
	log.Fatalln(name, "has ended")
}

func renew(name string, responses <-chan *etcd.LeaseKeepAliveResponse) {
	for range responses {
		count(name)
	}
	log.Fatalln(name, "was lost")
}

func increment(client *etcd.Client) {
	repeat("STM", time.Second, func(ctx context.Context) error {
		var number int
		_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
			expect(stm.Get("a") == stm.Get("b"), "a transaction has read a partial update")
			number, _ = strconv.Atoi(stm.Get("a"))
			stm.Put("a", strconv.Itoa(number+1))
			stm.Put("b", strconv.Itoa(number+1))
			return nil
		}, concurrency.WithAbortContext(ctx))
		if err == nil {
			_, repeated := commits.LoadOrStore(number, true)
			expect(!repeated, "two transactions have incremented", number)
		}
		return err
	})
}

// resource is the fencing token of the last holder.
type resource struct{ atomic.Int64 }

func (r *resource) use(token int64) {
	expect(r.Swap(token) < token, "the fencing token has not increased:", token)
	time.Sleep(20 * time.Millisecond)
	expect(r.Load() == token, "two holders:", token, r.Load())
}

func (r *resource) lock(ctx context.Context, session *concurrency.Session) error {
	mutex := concurrency.NewMutex(session, "mutex")
	if err := mutex.Lock(ctx); err != nil {
		return err
	}
	r.use(mutex.Header().Revision)
	return mutex.Unlock(ctx)
}

func (r *resource) campaign(ctx context.Context, session *concurrency.Session) error {
	election := concurrency.NewElection(session, "election")
	if err := election.Campaign(ctx, "candidate"); err != nil {
		return err
	}
	r.use(election.Rev())
	return errors.Join(election.Proclaim(ctx, "leader"), election.Resign(ctx))
}

// compete uses a new lease after an error, because a delayed unlock could release a later lock.
func compete(name string, client *etcd.Client, hold func(context.Context, *concurrency.Session) error) {
	for {
		session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
		if err != nil {
			continue
		}
		for attempt(time.Second, func(ctx context.Context) error { return hold(ctx, session) }) == nil {
			count(name)
		}
		session.Orphan()
		for !errors.Is(err, rpctypes.ErrLeaseNotFound) {
			err = attempt(time.Second, func(ctx context.Context) error {
				_, err := client.Revoke(ctx, session.Lease())
				return err
			})
		}
	}
}

func connect(endpoint string) *etcd.Client {
	client, err := etcd.New(etcd.Config{
		Endpoints: []string{endpoint}, Logger: zap.NewNop(),
		DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: time.Second,
	})
	goload.Check(err)
	return client
}

func main() {
	endpoints := goload.ReadSetup().Addresses[:3]
	var mutex, election resource
	for index, endpoint := range endpoints {
		// The streams are opened with one endpoint, so that one client has them at the leader.
		client := connect(endpoint)
		go watch(fmt.Sprint("watch ", index), client.Watch(client.Ctx(), "", etcd.WithPrefix(), etcd.WithRev(2)))
		lease, err := client.Grant(client.Ctx(), ttl)
		goload.Check(err)
		renewals, err := client.KeepAlive(client.Ctx(), lease.ID)
		goload.Check(err)
		<-renewals
		name := fmt.Sprint("lease ", index)
		count(name)
		go renew(name, renewals)
		client.SetEndpoints(endpoints...)
		go put(connect(endpoint))
		go increment(client)
		go compete("mutex", client, mutex.lock)
		go compete("election", client, election.campaign)
	}
	goload.Commands["activities"] = func([]any) any {
		activitiesLock.Lock()
		defer activitiesLock.Unlock()
		return maps.Clone(activities)
	}
	goload.Serve(nil, nil)
}
