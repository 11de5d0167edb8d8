// Command faultload runs a light, steady load through etcd's Go client, and reports what the client's
// users notice of a fault. The tests and `bench faults` start it through `GoLoad` in mainstay-testing.
//
//	faultload -deadline 10s ENDPOINT[,ENDPOINT...]...
//
// Each argument is one client, which has kube-apiserver's connection settings. It sends puts,
// conditional creates and linearizable reads, and holds a watch and a lease for each endpoint. The
// program prints "ready", runs until its input is closed, and prints one JSON report per client.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	requestInterval = 50 * time.Millisecond
	leaseSeconds    = 10
	keyPrefix       = "load/"
	// Values are large enough that a member needs new disk blocks every second.
	valueBytes = 4 << 10
)

// report is what one client has noticed. GoClientReport in mainstay-testing describes the fields.
type report struct {
	Requests            int            `json:"requests"`
	Errors              map[string]int `json:"errors"`
	SlowestSuccess      float64        `json:"slowest_success_secs"`
	LongestWatchSilence float64        `json:"longest_watch_silence_secs"`
	ClosedWatches       int            `json:"closed_watches"`
	LostLeases          int            `json:"lost_leases"`
	LateWrites          int            `json:"late_writes"`
	RepeatedWrites      int            `json:"repeated_writes"`
}

// history holds what the watchers of all clients have seen. Its mutex also guards the clients.
type history struct {
	sync.Mutex
	firstSeen    map[string]time.Time
	writtenTwice map[string]bool
}

type loadClient struct {
	etcd     *clientv3.Client
	name     string
	deadline time.Duration
	history  *history
	report   report
	// The keys of all writes, and the time of the error for those that have failed.
	writtenKeys []string
	failedAt    map[string]time.Time
}

func main() {
	deadline := flag.Duration("deadline", 10*time.Second, "the deadline of each request")
	flag.Parse()

	running, stop := context.WithCancel(context.Background())
	shared := &history{firstSeen: map[string]time.Time{}, writtenTwice: map[string]bool{}}
	var clients []*loadClient
	var workers sync.WaitGroup
	for index, endpoints := range flag.Args() {
		client := connect(fmt.Sprint(index), strings.Split(endpoints, ","), *deadline, shared)
		clients = append(clients, client)
		client.openStreams(running, &workers)
	}
	for _, client := range clients {
		workers.Go(func() { client.sendRequests(running) })
	}

	fmt.Println("ready")
	io.Copy(io.Discard, os.Stdin)
	stop()
	workers.Wait()

	var reports []report
	for _, client := range clients {
		reports = append(reports, client.finishReport())
	}
	check(json.NewEncoder(os.Stdout).Encode(reports))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(name string, endpoints []string, deadline time.Duration, shared *history) *loadClient {
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints:            endpoints,
		DialTimeout:          20 * time.Second,
		DialKeepAliveTime:    30 * time.Second,
		DialKeepAliveTimeout: 10 * time.Second,
		Logger:               zap.NewNop(),
	})
	check(err)

	// Round robin uses only the endpoints that are connected already.
	members := map[uint64]bool{}
	for len(members) < len(endpoints) {
		response, err := etcd.Get(context.Background(), keyPrefix, clientv3.WithSerializable())
		check(err)
		members[response.Header.MemberId] = true
	}

	return &loadClient{
		etcd:     etcd,
		name:     name,
		deadline: deadline,
		history:  shared,
		report:   report{Errors: map[string]int{}},
		failedAt: map[string]time.Time{},
	}
}

// openStreams opens streams one after another, so that round robin gives each member one of each kind.
func (c *loadClient) openStreams(running context.Context, workers *sync.WaitGroup) {
	var leases []clientv3.LeaseID
	for range c.etcd.Endpoints() {
		lease, err := c.etcd.Grant(running, leaseSeconds)
		check(err)
		leases = append(leases, lease.ID)
	}

	for _, lease := range leases {
		renewals, err := clientv3.NewLease(c.etcd).KeepAlive(running, lease)
		check(err)
		<-renewals
		workers.Go(func() { c.holdLease(running, renewals) })
	}

	for range c.etcd.Endpoints() {
		watcher := clientv3.NewWatcher(c.etcd)
		responses := openWatch(running, watcher, 0)
		workers.Go(func() { c.watch(running, watcher, responses) })
	}
}

func (c *loadClient) holdLease(running context.Context, renewals <-chan *clientv3.LeaseKeepAliveResponse) {
	for range renewals {
	}

	c.history.Lock()
	defer c.history.Unlock()
	if running.Err() == nil {
		c.report.LostLeases++
	}
}

// openWatch requires a leader and asks for progress, as kube-apiserver's caches do.
func openWatch(running context.Context, watcher clientv3.Watcher, revision int64) clientv3.WatchChan {
	ctx := clientv3.WithRequireLeader(running)
	return watcher.Watch(ctx, keyPrefix, clientv3.WithPrefix(), clientv3.WithRev(revision), clientv3.WithProgressNotify())
}

// watch records events. It opens the watch again if the client library gives it up.
func (c *loadClient) watch(running context.Context, watcher clientv3.Watcher, responses clientv3.WatchChan) {
	var nextRevision int64
	var lastEventAt time.Time
	recordSilence := func() {
		if !lastEventAt.IsZero() {
			silence := time.Since(lastEventAt).Seconds()
			c.report.LongestWatchSilence = max(c.report.LongestWatchSilence, silence)
		}
	}

	for running.Err() == nil {
		hasEvents := false
		for response := range responses {
			c.history.Lock()
			for _, event := range response.Events {
				recordSilence()
				lastEventAt = time.Now()
				nextRevision = event.Kv.ModRevision + 1
				hasEvents = true
				c.history.recordEvent(event)
			}
			c.history.Unlock()
		}

		c.history.Lock()
		recordSilence()
		if hasEvents && running.Err() == nil {
			c.report.ClosedWatches++
		}
		c.history.Unlock()

		time.Sleep(200 * time.Millisecond)
		responses = openWatch(running, watcher, nextRevision)
	}
}

func (h *history) recordEvent(event *clientv3.Event) {
	key := string(event.Kv.Key)
	if _, isKnown := h.firstSeen[key]; !isKnown {
		h.firstSeen[key] = time.Now()
	}
	if event.Kv.Version > 1 {
		h.writtenTwice[key] = true
	}
}

// sendRequests starts requests at a fixed rate, and returns when all have finished.
func (c *loadClient) sendRequests(running context.Context) {
	var requests sync.WaitGroup
	ticks := time.Tick(requestInterval)
	for number := 0; running.Err() == nil; number++ {
		requests.Go(func() { c.sendRequest(number) })
		<-ticks
	}
	requests.Wait()
}

// sendRequest uses a new key, so a second execution shows as a second version or a failed comparison.
func (c *loadClient) sendRequest(number int) {
	ctx, cancel := context.WithTimeout(context.Background(), c.deadline)
	defer cancel()

	key := fmt.Sprintf("%s%s/%d", keyPrefix, c.name, number)
	put := clientv3.OpPut(key, strings.Repeat("v", valueBytes))
	isNew := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
	create := clientv3.OpTxn([]clientv3.Cmp{isNew}, []clientv3.Op{put}, nil)
	// A cycle of four keeps round robin from sending each kind to one of three members.
	operation := []clientv3.Op{put, create, put, clientv3.OpGet(key)}[number%4]

	start := time.Now()
	response, err := c.etcd.Do(ctx, operation)

	c.history.Lock()
	defer c.history.Unlock()
	c.report.Requests++
	if !operation.IsGet() {
		c.writtenKeys = append(c.writtenKeys, key)
	}
	if err != nil {
		c.report.Errors[err.Error()]++
		c.failedAt[key] = time.Now()
		return
	}

	c.report.SlowestSuccess = max(c.report.SlowestSuccess, time.Since(start).Seconds())
	if operation.IsTxn() && !response.Txn().Succeeded {
		c.history.writtenTwice[key] = true
	}
}

func (c *loadClient) finishReport() report {
	for _, key := range c.writtenKeys {
		if failedAt, hasFailed := c.failedAt[key]; hasFailed && c.history.firstSeen[key].After(failedAt) {
			c.report.LateWrites++
		}
		if c.history.writtenTwice[key] {
			c.report.RepeatedWrites++
		}
	}
	return c.report
}
