// A server or a client of etcd. The server is started with the same function as in the etcd program.
package main

import (
	"context"
	"fmt"
	"net/url"
	"strings"
	"time"

	"bench/goload"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/embed"
)

// A write that a member has forwarded to a dead leader waits for its timeout. The default of 7 s
// would hide the time of the election.
var writeTimeout = 200 * time.Millisecond

func urls(address string) []url.URL { return []url.URL{{Scheme: "http", Host: address}} }

// main uses the first half of the addresses for clients and the second half for peers.
func main() {
	setup := goload.ReadSetup()
	if setup.Directory == "" {
		runClient(setup)
		return
	}
	peers := setup.Addresses[len(setup.Addresses)/2:]
	var members []string
	for index, address := range peers {
		members = append(members, fmt.Sprintf("%d=http://%s", index, address))
	}
	config := embed.NewConfig()
	config.Name, config.Dir, config.LogLevel = fmt.Sprint(setup.Index), setup.Directory, "error"
	config.InitialCluster = strings.Join(members, ",")
	config.ListenPeerUrls = urls(peers[setup.Index])
	config.ListenClientUrls = urls(setup.Addresses[setup.Index])
	config.AdvertisePeerUrls, config.AdvertiseClientUrls = config.ListenPeerUrls, config.ListenClientUrls
	// The etcd program sets this default. NewConfig does not.
	config.WarningUnaryRequestDuration = embed.DefaultWarningUnaryRequestDuration
	if goload.HasOption("short-timers") {
		// The tuning guide of etcd allows this for a round trip of up to 10 ms.
		config.TickMs /= 10
		config.ElectionMs /= 10
		writeTimeout /= 10
	}
	etcd, err := embed.StartEtcd(config)
	goload.Check(err)
	server := etcd.Server
	goload.Serve(func() goload.State {
		// The first revision is 1, and each put creates one.
		writes := uint64(server.KV().Rev() - 1)
		// Term is that of the last applied entry. It is 1 until the first leader has committed one.
		term := server.Term()
		return goload.State{Leader: term > 1 && server.Leader() == server.MemberID(), Term: term, Writes: writes}
	}, func() error {
		ctx, cancel := context.WithTimeout(context.Background(), writeTimeout)
		defer cancel()
		_, err := server.Put(ctx, &etcdserverpb.PutRequest{Key: []byte("key"), Value: goload.Payload})
		return err
	})
	// A leader first transfers the leadership.
	etcd.Close()
}
