// Package apiserver runs Kubernetes API servers on three members, and checks their lists during
// writes, compactions and kills. Start reading at TestListsMatchWritesDuringFaults.
package apiserver

import (
	"context"
	"encoding/json"
	"net/http"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"k8s.io/apiserver/pkg/storage"
	etcdfeature "k8s.io/apiserver/pkg/storage/feature"

	"mainstay.test/member/kubernetes/cluster"
)

// A list has 8 MiB, which is more than a member sends ahead on a paused connection.
const (
	writerCount      = 4
	objectsPerWriter = 128
	payloadBytes     = 16 << 10
	// pauseAfterBytes is in the second chunk of a stream, because the first has ten keys.
	pauseAfterBytes = 16 * payloadBytes
)

// fault is something that happens while a member is in the middle of a stream.
type fault struct {
	name   string
	inject func(bed *testbed, streamingMember *cluster.Member)
	// expectedStatus is the result of the list. An error proves that the stream was incomplete.
	expectedStatus int
}

var faults = []fault{
	{"only writes", func(*testbed, *cluster.Member) {}, http.StatusOK},
	{"a compaction", (*testbed).compact, http.StatusGone},
	{"SIGKILL", (*testbed).kill, http.StatusInternalServerError},
	{"SIGTERM", (*testbed).terminate, http.StatusInternalServerError},
	{"SIGKILL of all members", (*testbed).killAll, http.StatusInternalServerError},
}

func TestListsMatchWritesDuringFaults(t *testing.T) {
	bed := newTestbed(t)
	writers := bed.createObjects()
	bed.requireEveryMemberStreams()

	defer bed.stopClients()
	for _, writer := range writers {
		bed.startWriter(writer)
	}
	// The watch cache is filled from a stream during writes, and then follows a watch.
	cachingServer := startAPIServer(t, "caching", bed.memberURLs())
	bed.requireStream(bed.members, func() { cachingServer.waitUntilServing(t) })
	bed.startLister(cachingServer)
	bed.startLister(bed.directServer)

	for _, fault := range faults {
		for _, isLeader := range []bool{true, false} {
			bed.waitForProgress()
			bed.injectDuringStream(fault, bed.findMember(isLeader))
			cluster.StartStopped(t, bed.members)
		}
	}
	bed.waitForProgress()
	bed.stopClients()

	// These lists show that no member has lost a write.
	bed.requireEveryMemberStreams()
	require.NoError(t, bed.history.check())
	isSupported := etcdfeature.DefaultFeatureSupportChecker.Supports(storage.RangeStream)
	require.True(t, isSupported, "Kubernetes fell back from RangeStream to Range")

	t.Logf("SUMMARY: %d lists matched the writes of %d revisions", len(bed.history.lists), bed.history.revision())
	streamCount := bed.streamsBeforeRestarts + bed.countStreams(bed.members)
	t.Logf("SUMMARY: the members' metrics show %d successful RangeStream calls", streamCount)
}

// testbed is a cluster with its API servers and their clients.
type testbed struct {
	t       *testing.T
	members []*cluster.Member
	history *history
	// streamsBeforeRestarts preserves the metrics of members that were stopped.
	streamsBeforeRestarts int

	// directServer uses all members. It has no watch cache, so each of its lists is a stream.
	directServer *apiServer
	// relayedServer has no watch cache either, and uses one member through the relay.
	relayedServer *apiServer
	relay         *relay

	clients sync.WaitGroup
	// successCounts has the number of successful operations of each client.
	successCounts []*atomic.Int64
	isStopping    atomic.Bool
}

func newTestbed(t *testing.T) *testbed {
	bed := &testbed{t: t, members: cluster.Start(t, 3), history: newHistory()}

	bed.directServer = startAPIServer(t, "direct", bed.memberURLs(), "--watch-cache=false")
	err := bed.directServer.call(http.MethodPost, definitionsPath, json.RawMessage(blobDefinition), new(any))
	require.NoError(t, err)
	bed.directServer.waitUntilServing(t)

	bed.relay = startRelay(t, bed.members[0])
	bed.relayedServer = startAPIServer(t, "relayed", []string{bed.relay.url}, "--watch-cache=false")
	return bed
}

func (b *testbed) memberURLs() []string {
	var urls []string
	for _, member := range b.members {
		urls = append(urls, member.URL())
	}
	return urls
}

func (b *testbed) findMember(isLeader bool) *cluster.Member {
	var index int
	cluster.Until(b.t, "a member has the required role", func() bool {
		index = slices.IndexFunc(b.members, func(member *cluster.Member) bool {
			return member.IsLeader(b.t) == isLeader
		})
		return index >= 0
	})
	return b.members[index]
}

// createObjects creates the initial objects, and returns the writers that own them.
func (b *testbed) createObjects() []*writer {
	var writers []*writer
	for range writerCount {
		writer := &writer{server: b.directServer, history: b.history}
		for range objectsPerWriter {
			require.NoError(b.t, writer.create())
		}
		writers = append(writers, writer)
	}
	return writers
}

// startClient repeats an operation, which reports its success, until stopClients or a failure of
// the test. The pause leaves processor time for the members.
func (b *testbed) startClient(pause time.Duration, operation func() bool) {
	successCount := new(atomic.Int64)
	b.successCounts = append(b.successCounts, successCount)
	b.clients.Go(func() {
		for !b.isStopping.Load() && !b.t.Failed() {
			if operation() {
				successCount.Add(1)
			}
			time.Sleep(pause)
		}
	})
}

func (b *testbed) startWriter(writer *writer) {
	b.startClient(100*time.Millisecond, func() bool {
		return assert.NoError(b.t, writer.changeRandomObject())
	})
}

// startLister lists with each kind of request in turn. Faults make lists fail, so it repeats a
// failed request, and waitForProgress detects one that never succeeds.
func (b *testbed) startLister(server *apiServer) {
	variants := []listOptions{{}, {pageSize: 150}, {isExact: true}, {pageSize: 150, isExact: true}}
	index := 0
	b.startClient(500*time.Millisecond, func() bool {
		if err := server.list(b.history, variants[index]); err != nil {
			b.t.Logf("a list from the %s API server failed: %v", server.name, err)
			return false
		}
		index = (index + 1) % len(variants)
		return true
	})
}

func (b *testbed) stopClients() {
	b.isStopping.Store(true)
	b.clients.Wait()
}

// waitForProgress waits until each client has begun and completed another operation.
func (b *testbed) waitForProgress() {
	var targets []int64
	for _, count := range b.successCounts {
		targets = append(targets, count.Load()+2)
	}
	for index, count := range b.successCounts {
		b.waitForClients("all clients make progress", func() bool { return count.Load() >= targets[index] })
	}
}

// waitForClients is like cluster.Until, but ends the test as soon as a client has failed it.
func (b *testbed) waitForClients(description string, condition func() bool) {
	cluster.Until(b.t, description, func() bool {
		if b.t.Failed() {
			b.t.FailNow()
		}
		return condition()
	})
}

func (b *testbed) countStreams(members []*cluster.Member) int {
	count := 0
	for _, member := range members {
		count += member.CompletedRangeStreams(b.t)
	}
	return count
}

// requireStream checks that the action causes a successful RangeStream call on one of the members.
// No lister may be running.
func (b *testbed) requireStream(members []*cluster.Member, action func()) {
	previousCount := b.countStreams(members)
	action()
	cluster.Until(b.t, "the metrics show a RangeStream call", func() bool {
		return b.countStreams(members) > previousCount
	})
}

// requireEveryMemberStreams lists once from each member.
func (b *testbed) requireEveryMemberStreams() {
	for _, member := range b.members {
		b.relay.connectTo(member).resume()
		b.relayedServer.waitUntilServing(b.t)
		b.requireStream([]*cluster.Member{member}, func() {
			require.NoError(b.t, b.relayedServer.list(b.history, listOptions{}))
		})
	}
}

// injectDuringStream pauses a list from the member, waits for writes, injects the fault, and lets
// the list continue.
func (b *testbed) injectDuringStream(fault fault, member *cluster.Member) {
	route := b.relay.connectTo(member)
	b.relayedServer.waitUntilServing(b.t)

	result := make(chan error, 1)
	go func() { result <- b.relayedServer.list(b.history, listOptions{}) }()
	cluster.Until(b.t, "the stream is paused", func() bool {
		if len(result) > 0 {
			b.t.Fatalf("the list finished before the fault: %v", <-result)
		}
		return route.hasPaused.Load()
	})

	targetRevision := b.history.revision() + 5*writerCount
	b.waitForClients("objects change", func() bool { return b.history.revision() >= targetRevision })
	fault.inject(b, member)
	route.resume()

	err := <-result
	b.t.Logf("result of the list from %s after %s: %v", member.Name, fault.name, err)
	if fault.expectedStatus == http.StatusOK {
		require.NoError(b.t, err)
	} else {
		require.True(b.t, hasStatus(err, fault.expectedStatus), "expected status %d", fault.expectedStatus)
	}
	b.t.Logf("SUMMARY: %s in the middle of a stream: status %d", fault.name, fault.expectedStatus)
}

// compact compacts at the newest revision, and waits until the member has removed the history.
func (b *testbed) compact(member *cluster.Member) {
	client, err := clientv3.New(member.ClientConfig())
	require.NoError(b.t, err)
	defer client.Close()

	ctx, cancel := context.WithTimeout(b.t.Context(), cluster.Timeout)
	defer cancel()
	_, err = client.Compact(ctx, b.history.revision(), clientv3.WithCompactPhysical())
	require.NoError(b.t, err)
}

func (b *testbed) kill(member *cluster.Member) {
	b.stop(syscall.SIGKILL, member)
}

func (b *testbed) terminate(member *cluster.Member) {
	b.stop(syscall.SIGTERM, member)
}

func (b *testbed) killAll(*cluster.Member) {
	b.stop(syscall.SIGKILL, b.members...)
}

func (b *testbed) stop(signal os.Signal, members ...*cluster.Member) {
	b.streamsBeforeRestarts += b.countStreams(members)
	for _, member := range members {
		member.Stop(b.t, signal)
	}
}
