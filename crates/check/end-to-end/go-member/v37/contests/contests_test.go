// Package contests tests the lock and election services of the member at TEST_ENDPOINT, using
// the gRPC stubs from upstream's server module.
package contests

import (
	"context"
	"os"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

func newClient(t *testing.T) (*clientv3.Client, context.Context) {
	endpoint := os.Getenv("TEST_ENDPOINT")
	if endpoint == "" {
		t.Fatal("TEST_ENDPOINT is not set: a Rust test starts the member and sets it")
	}

	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: 5 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })

	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	t.Cleanup(cancel)
	return client, ctx
}

func grantLease(t *testing.T, client *clientv3.Client, ctx context.Context) int64 {
	resp, err := client.Grant(ctx, 60)
	if err != nil {
		t.Fatal(err)
	}
	return int64(resp.ID)
}

// waitForKeyCount polls until prefix has the expected number of keys. The holder of a lock or
// election and each of its waiters own one key.
func waitForKeyCount(t *testing.T, client *clientv3.Client, ctx context.Context, prefix string, expectedCount int64) {
	for {
		resp, err := client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err != nil {
			t.Fatal(err)
		}
		if resp.Count == expectedCount {
			return
		}
	}
}

func TestLockIsExclusiveAndDropsCanceledWaiter(t *testing.T) {
	client, ctx := newClient(t)
	locks := v3lockpb.NewLockClient(client.ActiveConnection())
	firstLease := grantLease(t, client, ctx)
	secondLease := grantLease(t, client, ctx)

	firstLock, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("lock"), Lease: firstLease})
	if err != nil || !strings.HasPrefix(string(firstLock.Key), "lock/") || firstLock.Header.Revision == 0 {
		t.Fatalf("first: %v %v", firstLock, err)
	}
	relockResp, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("lock"), Lease: firstLease})
	if err != nil || string(relockResp.Key) != string(firstLock.Key) {
		t.Fatalf("locking again with the same lease must return the same key: %v %v", relockResp, err)
	}

	// A second lease acquires the lock only after the first releases it.
	lockResult := make(chan *v3lockpb.LockResponse)
	go func() {
		secondLock, err := locks.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("lock"), Lease: secondLease})
		if err != nil {
			t.Error(err)
		}
		lockResult <- secondLock
	}()
	waitForKeyCount(t, client, ctx, "lock/", 2)
	select {
	case <-lockResult:
		t.Fatal("two leases hold the lock")
	default:
	}

	if _, err := locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: firstLock.Key}); err != nil {
		t.Fatal(err)
	}
	if secondLock := <-lockResult; secondLock == nil || string(secondLock.Key) == string(firstLock.Key) {
		t.Fatalf("second: %v", secondLock)
	}

	// A waiter that cancels its request is removed from the queue.
	waiterCtx, cancel := context.WithCancel(ctx)
	waiterErr := make(chan error)
	go func() {
		_, err := locks.Lock(waiterCtx, &v3lockpb.LockRequest{Name: []byte("lock"), Lease: firstLease})
		waiterErr <- err
	}()
	waitForKeyCount(t, client, ctx, "lock/", 2)
	cancel()
	if <-waiterErr == nil {
		t.Fatal("a canceled request acquired the lock")
	}
	waitForKeyCount(t, client, ctx, "lock/", 1)
}

func TestElectionPassesLeadershipOnResign(t *testing.T) {
	client, ctx := newClient(t)
	elections := v3electionpb.NewElectionClient(client.ActiveConnection())
	name := []byte("election")
	if _, err := elections.Leader(ctx, &v3electionpb.LeaderRequest{Name: name}); err == nil || !strings.Contains(err.Error(), "election: no leader") {
		t.Fatalf("expected no leader before the first campaign: %v", err)
	}

	observeStream, err := elections.Observe(ctx, &v3electionpb.LeaderRequest{Name: name})
	if err != nil {
		t.Fatal(err)
	}
	expectLeaderValue := func(value string) {
		t.Helper()
		resp, err := observeStream.Recv()
		if err != nil || string(resp.Kv.Value) != value {
			t.Fatalf("expected leader value %s: %v %v", value, resp, err)
		}
	}
	campaign := func(value string, leaseID int64) *v3electionpb.LeaderKey {
		resp, err := elections.Campaign(ctx, &v3electionpb.CampaignRequest{Name: name, Lease: leaseID, Value: []byte(value)})
		if err != nil {
			t.Error(err)
			return nil
		}
		return resp.Leader
	}

	firstLeader := campaign("one", grantLease(t, client, ctx))
	expectLeaderValue("one")
	if _, err := elections.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: firstLeader, Value: []byte("more")}); err != nil {
		t.Fatal(err)
	}
	expectLeaderValue("more")

	// A second candidate is elected when the leader resigns.
	secondResult := make(chan *v3electionpb.LeaderKey)
	secondLease := grantLease(t, client, ctx)
	go func() { secondResult <- campaign("two", secondLease) }()
	waitForKeyCount(t, client, ctx, "election/", 2)
	if _, err := elections.Resign(ctx, &v3electionpb.ResignRequest{Leader: firstLeader}); err != nil {
		t.Fatal(err)
	}
	secondLeader := <-secondResult
	expectLeaderValue("two")
	leader, err := elections.Leader(ctx, &v3electionpb.LeaderRequest{Name: name})
	if err != nil || secondLeader == nil || string(leader.Kv.Key) != string(secondLeader.Key) || leader.Kv.Lease != secondLease {
		t.Fatalf("leader %v %v, won %v", leader, err, secondLeader)
	}

	_, err = elections.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: firstLeader, Value: []byte("late")})
	if err == nil || !strings.Contains(err.Error(), "election: not leader") {
		t.Fatalf("proclaiming after resigning must fail: %v", err)
	}
	if _, err := elections.Resign(ctx, &v3electionpb.ResignRequest{}); err == nil {
		t.Fatal("resigning without a leader key must fail")
	}
}
