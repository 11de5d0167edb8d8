// Package clients tests a running member with the Go client. A Rust test starts the member and
// passes its address in TEST_ENDPOINT. tests/end-to-end/tls.rs selects some of these tests by name.
package clients

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/ordering"
)

// timeout is generous, because it only guards against hangs.
const timeout = 240 * time.Second

func endpoint(t *testing.T) string {
	address := os.Getenv("TEST_ENDPOINT")
	if address == "" {
		t.Fatal("TEST_ENDPOINT is not set: a Rust test starts the member and sets it")
	}
	return address
}

func newClient(t *testing.T) *clientv3.Client {
	config := clientv3.Config{Endpoints: []string{endpoint(t)}, DialTimeout: timeout}

	// Use mutual TLS if the Rust test provides certificate files.
	if ca := os.Getenv("TEST_CA"); ca != "" {
		tlsInfo := transport.TLSInfo{TrustedCAFile: ca, CertFile: os.Getenv("TEST_CERT"), KeyFile: os.Getenv("TEST_KEY")}
		tlsConfig, err := tlsInfo.ClientConfig()
		if err != nil {
			t.Fatal(err)
		}
		config.TLS = tlsConfig
	}

	client, err := clientv3.New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	t.Cleanup(cancel)
	return ctx
}

// keyPrefix returns a prefix that no other test uses.
func keyPrefix(t *testing.T) string { return "/" + t.Name() + "/" }

// must returns a function that unwraps a result, and fails the test on an error.
func must[T any](t *testing.T) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func TestPutGetDelete(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	firstPut := must[*clientv3.PutResponse](t)(client.Put(ctx, prefix+"a", "1"))
	secondPut := must[*clientv3.PutResponse](t)(client.Put(ctx, prefix+"a", "2", clientv3.WithPrevKV()))
	if string(secondPut.PrevKv.Value) != "1" || secondPut.Header.Revision != firstPut.Header.Revision+1 {
		t.Fatalf("prev %v at %d after %d", secondPut.PrevKv, secondPut.Header.Revision, firstPut.Header.Revision)
	}

	getResp := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix+"a"))
	kv := getResp.Kvs[0]
	if getResp.Count != 1 || string(kv.Value) != "2" || kv.Version != 2 || kv.CreateRevision != firstPut.Header.Revision {
		t.Fatalf("got %v", getResp)
	}

	historicalResp := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix+"a", clientv3.WithRev(firstPut.Header.Revision)))
	if string(historicalResp.Kvs[0].Value) != "1" {
		t.Fatalf("old %v", historicalResp)
	}

	deleteResp := must[*clientv3.DeleteResponse](t)(client.Delete(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV()))
	if deleteResp.Deleted != 1 || string(deleteResp.PrevKvs[0].Value) != "2" {
		t.Fatalf("del %v", deleteResp)
	}
	if n := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix, clientv3.WithPrefix())).Count; n != 0 {
		t.Fatalf("%d keys left", n)
	}
}

func TestRangeOptions(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	for i := 0; i < 25; i++ {
		must[*clientv3.PutResponse](t)(client.Put(ctx, fmt.Sprintf("%s%02d", prefix, i), fmt.Sprint(25-i)))
	}

	page := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithLimit(10)))
	if !page.More || page.Count != 25 || len(page.Kvs) != 10 {
		t.Fatalf("page more=%v count=%d len=%d", page.More, page.Count, len(page.Kvs))
	}

	last := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix, clientv3.WithPrefix(),
		clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortDescend), clientv3.WithLimit(1)))
	if string(last.Kvs[0].Key) != prefix+"24" {
		t.Fatalf("last %s", last.Kvs[0].Key)
	}

	keys := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly()))
	if len(keys.Kvs) != 25 || len(keys.Kvs[3].Value) != 0 {
		t.Fatalf("keys only %v", keys.Kvs[3])
	}

	count := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly()))
	if count.Count != 25 || len(count.Kvs) != 0 {
		t.Fatalf("count %v", count)
	}

	_, err := client.Get(ctx, prefix, clientv3.WithRev(page.Header.Revision+1000))
	if !errors.Is(err, rpctypes.ErrFutureRev) {
		t.Fatalf("future: %v", err)
	}
}

func TestTxn(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	createIfAbsent := func() *clientv3.TxnResponse {
		return must[*clientv3.TxnResponse](t)(client.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(prefix+"a"), "=", 0)).
			Then(
				clientv3.OpPut(prefix+"a", "x"),
				clientv3.OpGet(prefix+"a"),
				clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut(prefix+"b", "y")}, nil),
			).
			Else(clientv3.OpGet(prefix + "a")).Commit())
	}

	if resp := createIfAbsent(); !resp.Succeeded || len(resp.Responses) != 3 || resp.Responses[1].GetResponseRange().Count != 1 {
		t.Fatalf("first %v", resp)
	}
	if resp := createIfAbsent(); resp.Succeeded || string(resp.Responses[0].GetResponseRange().Kvs[0].Value) != "x" {
		t.Fatalf("second %v", resp)
	}

	_, err := client.Txn(ctx).Then(clientv3.OpPut(prefix+"d", "1"), clientv3.OpPut(prefix+"d", "2")).Commit()
	if !errors.Is(err, rpctypes.ErrDuplicateKey) {
		t.Fatalf("duplicate: %v", err)
	}

	ops := make([]clientv3.Op, 129)
	for i := range ops {
		ops[i] = clientv3.OpPut(fmt.Sprint(prefix, i), "")
	}
	if _, err := client.Txn(ctx).Then(ops...).Commit(); !errors.Is(err, rpctypes.ErrTooManyOps) {
		t.Fatalf("too many: %v", err)
	}
}

func TestWatchDeliversLiveAndHistoricalEvents(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	startRev := must[*clientv3.PutResponse](t)(client.Put(ctx, prefix+"before", "0")).Header.Revision
	liveWatch := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	if resp := <-liveWatch; !resp.Created {
		t.Fatalf("not created: %v", resp)
	}

	for i := 0; i < 100; i++ {
		must[*clientv3.PutResponse](t)(client.Put(ctx, prefix+"k", fmt.Sprint(i)))
	}
	must[*clientv3.DeleteResponse](t)(client.Delete(ctx, prefix+"k"))

	collectEvents := func(watch clientv3.WatchChan, n int) (events []*clientv3.Event) {
		for len(events) < n {
			resp, ok := <-watch
			if !ok || resp.Err() != nil {
				t.Fatalf("watch ended: %v", resp.Err())
			}
			events = append(events, resp.Events...)
		}
		return events
	}

	events := collectEvents(liveWatch, 101)
	for i, event := range events[:100] {
		if string(event.Kv.Value) != fmt.Sprint(i) || (i > 0 && string(event.PrevKv.Value) != fmt.Sprint(i-1)) {
			t.Fatalf("event %d: %v", i, event)
		}
	}
	if events[100].Type != clientv3.EventTypeDelete || string(events[100].PrevKv.Value) != "99" {
		t.Fatalf("delete %v", events[100])
	}

	history := collectEvents(client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(startRev)), 102)
	if string(history[0].Kv.Key) != prefix+"before" {
		t.Fatalf("history starts with %v", history[0])
	}

	deleteEvents := collectEvents(client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(startRev), clientv3.WithFilterPut()), 1)
	if deleteEvents[0].Type != clientv3.EventTypeDelete {
		t.Fatalf("filtered %v", deleteEvents[0])
	}
}

func TestWatchProgressAndCompaction(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	watch := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-watch
	rev := must[*clientv3.PutResponse](t)(client.Put(ctx, prefix+"a", "")).Header.Revision
	<-watch

	if err := client.RequestProgress(ctx); err != nil {
		t.Fatal(err)
	}
	if resp := <-watch; !resp.IsProgressNotify() || resp.Header.Revision < rev {
		t.Fatalf("progress %v", resp)
	}

	for i := 0; i < 5; i++ {
		rev = must[*clientv3.PutResponse](t)(client.Put(ctx, prefix+"a", "")).Header.Revision
	}
	must[*clientv3.CompactResponse](t)(client.Compact(ctx, rev, clientv3.WithCompactPhysical()))

	resp := <-client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(rev-3))
	if resp.CompactRevision != rev || !errors.Is(resp.Err(), rpctypes.ErrCompacted) {
		t.Fatalf("compacted %v %v", resp, resp.Err())
	}
	if _, err := client.Get(ctx, prefix+"a", clientv3.WithRev(rev-1)); !errors.Is(err, rpctypes.ErrCompacted) {
		t.Fatalf("get: %v", err)
	}
	if _, err := client.Compact(ctx, rev); !errors.Is(err, rpctypes.ErrCompacted) {
		t.Fatalf("compact again: %v", err)
	}
}

func TestManyWatchersShareOneStream(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	var watches []clientv3.WatchChan
	for i := 0; i < 200; i++ {
		watch := client.Watch(ctx, fmt.Sprint(prefix, i), clientv3.WithCreatedNotify())
		<-watch
		watches = append(watches, watch)
	}

	for i := range watches {
		must[*clientv3.PutResponse](t)(client.Put(ctx, fmt.Sprint(prefix, i), fmt.Sprint(i)))
	}
	for i, watch := range watches {
		if resp := <-watch; string(resp.Events[0].Kv.Value) != fmt.Sprint(i) {
			t.Fatalf("watch %d: %v", i, resp.Events)
		}
	}
}

func TestLeaseGrantRenewAndRevoke(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	start := time.Now()
	lease := must[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 600))
	must[*clientv3.PutResponse](t)(client.Put(ctx, prefix+"a", "1", clientv3.WithLease(lease.ID)))

	renewal := must[*clientv3.LeaseKeepAliveResponse](t)(client.KeepAliveOnce(ctx, lease.ID))
	if renewal.TTL != 600 {
		t.Fatalf("ttl %d", renewal.TTL)
	}

	ttlResp := must[*clientv3.LeaseTimeToLiveResponse](t)(client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys()))
	minTTL := 598 - int64(time.Since(start).Seconds())
	if ttlResp.GrantedTTL != 600 || ttlResp.TTL > 600 || ttlResp.TTL < minTTL || string(ttlResp.Keys[0]) != prefix+"a" {
		t.Fatalf("time to live: %v", ttlResp)
	}

	isListed := false
	for _, l := range must[*clientv3.LeaseLeasesResponse](t)(client.Leases(ctx)).Leases {
		isListed = isListed || l.ID == lease.ID
	}
	if !isListed {
		t.Fatal("the lease is not listed")
	}

	must[*clientv3.LeaseRevokeResponse](t)(client.Revoke(ctx, lease.ID))
	if n := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix+"a")).Count; n != 0 {
		t.Fatal("the key outlived its lease")
	}
	if _, err := client.Revoke(ctx, lease.ID); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		t.Fatalf("revoke: %v", err)
	}
	if _, err := client.KeepAliveOnce(ctx, lease.ID); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		t.Fatalf("keep alive: %v", err)
	}
	if ttlResp := must[*clientv3.LeaseTimeToLiveResponse](t)(client.TimeToLive(ctx, lease.ID)); ttlResp.TTL != -1 {
		t.Fatalf("time to live after revoke: %v", ttlResp)
	}
	if _, err := client.Put(ctx, prefix+"b", "", clientv3.WithLease(lease.ID)); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
		t.Fatalf("put: %v", err)
	}
}

func TestLeaseExpiryDeletesKeys(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	watch := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify(), clientv3.WithFilterPut())
	<-watch

	var grantTime time.Time
	for {
		grantTime = time.Now()
		withLease := clientv3.WithLease(must[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 2)).ID)
		_, err := client.Txn(ctx).Then(clientv3.OpPut(prefix+"b", "", withLease), clientv3.OpPut(prefix+"a", "", withLease)).Commit()
		if err == nil {
			break
		}
		// On a busy machine, the lease may expire before the keys are attached.
		if !errors.Is(err, rpctypes.ErrLeaseNotFound) || time.Since(grantTime) < 2*time.Second {
			t.Fatal(err)
		}
	}

	resp := <-watch
	if age := time.Since(grantTime); age < 2*time.Second {
		t.Fatalf("expired after %v, granted for 2 s", age)
	}
	if len(resp.Events) != 2 || string(resp.Events[0].Kv.Key) != prefix+"a" || resp.Events[1].Type != clientv3.EventTypeDelete {
		t.Fatalf("events %v", resp.Events)
	}
}

func TestKeepAliveStreamRenewsLeaseBeyondTTL(t *testing.T) {
	client, ctx := newClient(t), testContext(t)
	// The TTL is long enough to survive a machine stall between two renewals.
	lease := must[*clientv3.LeaseGrantResponse](t)(client.Grant(ctx, 8))
	renewals := must[<-chan *clientv3.LeaseKeepAliveResponse](t)(client.KeepAlive(ctx, lease.ID))

	start := time.Now()
	for time.Since(start) < 10*time.Second {
		if resp := <-renewals; resp == nil || resp.TTL != 8 {
			t.Fatalf("keep alive %v", resp)
		}
	}
}

func TestMutexExcludesOtherSessions(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	var holders, acquisitions int
	var wg sync.WaitGroup
	for i := 0; i < 4; i++ {
		wg.Add(1)
		go func() {
			defer wg.Done()
			session, err := concurrency.NewSession(client, concurrency.WithTTL(600))
			if err != nil {
				t.Error(err)
				return
			}
			defer session.Close()

			for j := 0; j < 5; j++ {
				mutex := concurrency.NewMutex(session, prefix+"lock")
				if err := mutex.Lock(ctx); err != nil {
					t.Error(err)
					return
				}
				holders++
				if holders != 1 {
					t.Errorf("%d sessions hold the mutex", holders)
				}
				acquisitions++
				holders--
				if err := mutex.Unlock(ctx); err != nil {
					t.Error(err)
				}
			}
		}()
	}

	wg.Wait()
	if acquisitions != 20 {
		t.Fatalf("total %d", acquisitions)
	}
}

func TestElectionCampaignAndResign(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	session := must[*concurrency.Session](t)(concurrency.NewSession(client, concurrency.WithTTL(600)))
	defer session.Close()
	election := concurrency.NewElection(session, prefix+"election")
	if err := election.Campaign(ctx, "me"); err != nil {
		t.Fatal(err)
	}
	if leader := must[*clientv3.GetResponse](t)(election.Leader(ctx)); string(leader.Kvs[0].Value) != "me" {
		t.Fatalf("leader %v", leader)
	}
	if err := election.Resign(ctx); err != nil {
		t.Fatal(err)
	}
}

func TestSTMLosesNoConcurrentIncrements(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	var wg sync.WaitGroup
	for i := 0; i < 4; i++ {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for j := 0; j < 10; j++ {
				if _, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
					var n int
					fmt.Sscan(stm.Get(prefix+"n"), &n)
					stm.Put(prefix+"n", fmt.Sprint(n+1))
					return nil
				}); err != nil {
					t.Error(err)
				}
			}
		}()
	}

	wg.Wait()
	if resp := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix+"n")); string(resp.Kvs[0].Value) != "40" {
		t.Fatalf("counted %s", resp.Kvs[0].Value)
	}
}

func TestMirrorSyncsBaseAndUpdates(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	for i := 0; i < 1500; i++ {
		must[*clientv3.PutResponse](t)(client.Put(ctx, fmt.Sprintf("%s%04d", prefix, i), ""))
	}

	syncer := mirror.NewSyncer(client, prefix, 0)
	base, errs := syncer.SyncBase(ctx)
	keyCount := 0
	for resp := range base {
		keyCount += len(resp.Kvs)
	}
	if err := <-errs; err != nil || keyCount != 1500 {
		t.Fatalf("%d keys, %v", keyCount, err)
	}

	updates := syncer.SyncUpdates(ctx)
	must[*clientv3.PutResponse](t)(client.Put(ctx, prefix+"new", "1"))
	if resp := <-updates; string(resp.Events[0].Kv.Key) != prefix+"new" {
		t.Fatalf("update %v", resp)
	}
}

func TestNamespaceOrderingAndLeasingWrappers(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	namespacedKV := namespace.NewKV(client.KV, prefix)
	must[*clientv3.PutResponse](t)(namespacedKV.Put(ctx, "a", "1"))
	if resp := must[*clientv3.GetResponse](t)(client.Get(ctx, prefix+"a")); resp.Count != 1 {
		t.Fatal("namespace")
	}

	orderedKV := ordering.NewKV(namespacedKV, func(clientv3.Op, clientv3.OpResponse, int64) error {
		return errors.New("the revision decreased")
	})
	for i := 0; i < 10; i++ {
		must[*clientv3.PutResponse](t)(orderedKV.Put(ctx, "a", fmt.Sprint(i)))
		must[*clientv3.GetResponse](t)(orderedKV.Get(ctx, "a", clientv3.WithSerializable()))
	}

	kv, closeKV, err := leasing.NewKV(client, prefix+"leasing/")
	if err != nil {
		t.Fatal(err)
	}
	defer closeKV()
	for i := 0; i < 10; i++ {
		must[*clientv3.PutResponse](t)(kv.Put(ctx, prefix+"b", fmt.Sprint(i)))
		if resp := must[*clientv3.GetResponse](t)(kv.Get(ctx, prefix+"b")); string(resp.Kvs[0].Value) != fmt.Sprint(i) {
			t.Fatalf("leasing %v", resp)
		}
	}
}

func TestMaintenanceCallsReportConsistentState(t *testing.T) {
	client, ctx := newClient(t), testContext(t)
	status := must[*clientv3.StatusResponse](t)(client.Status(ctx, endpoint(t)))
	if status.Leader == 0 || status.RaftAppliedIndex == 0 || status.DbSize == 0 {
		t.Fatalf("status %v", status)
	}

	latestHash := must[*clientv3.HashKVResponse](t)(client.HashKV(ctx, endpoint(t), 0))
	hashAtRev := must[*clientv3.HashKVResponse](t)(client.HashKV(ctx, endpoint(t), latestHash.Header.Revision))
	if latestHash.Hash != hashAtRev.Hash {
		t.Fatalf("hash %d then %d", latestHash.Hash, hashAtRev.Hash)
	}

	must[*clientv3.DefragmentResponse](t)(client.Defragment(ctx, endpoint(t)))
	if hashAfterDefrag := must[*clientv3.HashKVResponse](t)(client.HashKV(ctx, endpoint(t), latestHash.Header.Revision)); hashAfterDefrag.Hash != latestHash.Hash {
		t.Fatalf("hash %d after defragment %d", latestHash.Hash, hashAfterDefrag.Hash)
	}

	members := must[*clientv3.MemberListResponse](t)(client.MemberList(ctx))
	if len(members.Members) != 1 || members.Members[0].Name == "" {
		t.Fatalf("members %v", members)
	}
	if alarms := must[*clientv3.AlarmResponse](t)(client.AlarmList(ctx)); len(alarms.Alarms) != 0 {
		t.Fatalf("alarms %v", alarms)
	}
}

func TestInvalidRequestsReturnTypedErrors(t *testing.T) {
	client, ctx, prefix := newClient(t), testContext(t), keyPrefix(t)
	if _, err := client.Put(ctx, "", "x"); !errors.Is(err, rpctypes.ErrEmptyKey) {
		t.Fatalf("empty key: %v", err)
	}
	if _, err := client.Put(ctx, prefix+"a", string(make([]byte, 1600*1024))); !errors.Is(err, rpctypes.ErrRequestTooLarge) {
		t.Fatalf("too large: %v", err)
	}
	if _, err := client.Put(ctx, prefix+"missing", "", clientv3.WithIgnoreValue()); !errors.Is(err, rpctypes.ErrKeyNotFound) {
		t.Fatalf("ignore value: %v", err)
	}
	if _, err := client.Grant(ctx, 9000000001); !errors.Is(err, rpctypes.ErrLeaseTTLTooLarge) {
		t.Fatalf("ttl: %v", err)
	}
	if _, err := client.Compact(ctx, 1<<40); !errors.Is(err, rpctypes.ErrFutureRev) {
		t.Fatalf("compact: %v", err)
	}
}
