// A server of etcd, or its Go client. The server is started with the same function as in the etcd program.
package main

import (
	"context"
	"fmt"
	"net/url"
	"strings"
	"sync/atomic"

	"bench/goload"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
)

const keys = 10_000

func urls(address string) []url.URL { return []url.URL{{Scheme: "http", Host: address}} }

// runServer uses the first half of the addresses for clients and the second half for peers.
func runServer(setup goload.Setup) {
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
	etcd, err := embed.StartEtcd(config)
	goload.Check(err)
	server := etcd.Server
	goload.Serve(func() goload.State {
		// The first revision is 1, and each put creates one.
		writes := uint64(server.KV().Rev() - 1)
		// Term is that of the last applied entry. It is 1 until the first leader has committed one.
		term := server.Term()
		return goload.State{Leader: term > 1 && server.Leader() == server.MemberID(), Term: term, Writes: writes}
	}, nil)
}

func runClient(leader string) {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{leader}})
	goload.Check(err)
	addCoordinationCommands(client)
	value := string(goload.Payload)
	var puts atomic.Uint64
	goload.Serve(nil, func() error {
		_, err := client.Put(context.Background(), fmt.Sprintf("k%07d", puts.Add(1)%keys), value)
		return err
	})
}

func main() {
	if setup := goload.ReadSetup(); setup.Directory == "" {
		runClient(setup.Addresses[setup.Index])
	} else {
		runServer(setup)
	}
}
