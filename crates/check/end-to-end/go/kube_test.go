package clients

import (
	"context"
	"fmt"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// This file imitates how kube-apiserver uses etcd: transactions on the mod revision to create and
// update objects, paginated lists at a fixed revision, watches with previous values and progress
// notifications, and the protocol by which API servers coordinate compaction.

// objectCount returns the number of objects to create. TEST_KUBE_OBJECTS overrides the default.
func objectCount() int {
	if n, err := strconv.Atoi(os.Getenv("TEST_KUBE_OBJECTS")); err == nil {
		return n
	}
	return 100_000
}

// randomObject returns a value of the typical stored size for its kind, such as 3 kB for a pod.
func randomObject(rng *rand.Rand, kind string, i int) string {
	size := map[string]int{"pods": 3000, "configmaps": 1500, "leases": 400, "minions": 8000}[kind]
	var b strings.Builder
	fmt.Fprintf(&b, "k8s\x00\n\x0c\n\x02v1\x12\x06%s name:%06d uid:%016x ", kind, i, rng.Uint64())
	for b.Len() < size {
		fmt.Fprintf(&b, "label-%d=%x;", rng.Intn(100), rng.Uint64())
	}
	return b.String()[:size]
}

func objectKey(i int) string {
	switch {
	case i%100 == 0:
		return fmt.Sprintf("/registry/minions/node-%06d", i)
	case i%10 == 1:
		return fmt.Sprintf("/registry/leases/kube-node-lease/node-%06d", i)
	case i%10 == 2:
		return fmt.Sprintf("/registry/configmaps/ns-%03d/cm-%06d", i%500, i)
	default:
		return fmt.Sprintf("/registry/pods/ns-%03d/pod-%06d", i%500, i)
	}
}

func createObject(ctx context.Context, client *clientv3.Client, key, value string) (int64, error) {
	resp, err := client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", 0)).
		Then(clientv3.OpPut(key, value)).Commit()
	if err != nil {
		return 0, err
	}
	if !resp.Succeeded {
		return 0, fmt.Errorf("%s exists", key)
	}
	return resp.Header.Revision, nil
}

// updateObject imitates GuaranteedUpdate: it writes only if the mod revision is knownRev, and
// otherwise retries with the current mod revision.
func updateObject(ctx context.Context, client *clientv3.Client, key, value string, knownRev int64) (rev int64, conflicts int, err error) {
	for {
		resp, err := client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", knownRev)).
			Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			return 0, conflicts, err
		}
		if resp.Succeeded {
			return resp.Header.Revision, conflicts, nil
		}
		conflicts++
		knownRev = resp.Responses[0].GetResponseRange().Kvs[0].ModRevision
	}
}

// listObjects returns the mod revision of each key under prefix. It reads all pages at the revision
// of the first one.
func listObjects(ctx context.Context, client *clientv3.Client, prefix string, limit int64) (keys map[string]int64, rev int64, err error) {
	keys = map[string]int64{}
	startKey := prefix
	rangeEnd := clientv3.GetPrefixRangeEnd(prefix)
	for {
		opts := []clientv3.OpOption{clientv3.WithRange(rangeEnd), clientv3.WithLimit(limit)}
		if rev != 0 {
			opts = append(opts, clientv3.WithRev(rev))
		}
		page, err := client.Get(ctx, startKey, opts...)
		if err != nil {
			return nil, 0, err
		}

		if rev == 0 {
			rev = page.Header.Revision
		}
		if page.Count < int64(len(page.Kvs)) {
			return nil, 0, fmt.Errorf("count %d below %d", page.Count, len(page.Kvs))
		}

		for _, kv := range page.Kvs {
			if _, isDuplicate := keys[string(kv.Key)]; isDuplicate {
				return nil, 0, fmt.Errorf("%s twice", kv.Key)
			}
			keys[string(kv.Key)] = kv.ModRevision
		}

		if !page.More {
			return keys, rev, nil
		}
		startKey = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

func TestKubernetesWorkloadKeepsListAndWatchConsistent(t *testing.T) {
	client := newClient(t)
	ctx, cancel := context.WithTimeout(context.Background(), 40*time.Minute)
	defer cancel()
	total := objectCount()

	// An informer lists, then watches from that revision. Its final state must match a new list.
	cache := &informer{modRevs: map[string]int64{}}
	_, startRev, err := listObjects(ctx, client, "/registry/", 500)
	if err != nil {
		t.Fatal(err)
	}
	watch := client.Watch(clientv3.WithRequireLeader(ctx), "/registry/", clientv3.WithPrefix(),
		clientv3.WithRev(startRev+1), clientv3.WithPrevKV(), clientv3.WithProgressNotify())
	informerErr := make(chan error, 1)
	go func() { informerErr <- cache.consumeEvents(watch) }()

	revisions := make([]int64, total)
	runInParallel(t, 16, total, func(rng *rand.Rand, i int) error {
		key := objectKey(i)
		rev, err := createObject(ctx, client, key, randomObject(rng, strings.Split(key, "/")[2], i))
		revisions[i] = rev
		return err
	})
	if _, err := createObject(ctx, client, objectKey(3), "again"); err == nil {
		t.Fatal("an object was created twice")
	}

	// Update a third of the objects. A stale update conflicts once and then succeeds.
	var conflicts atomic.Int64
	runInParallel(t, 16, total/3, func(rng *rand.Rand, i int) error {
		key, knownRev := objectKey(i), revisions[i]
		if i%7 == 0 {
			knownRev-- // simulate a stale cache
		}
		rev, conflictCount, err := updateObject(ctx, client, key, randomObject(rng, strings.Split(key, "/")[2], i), knownRev)
		conflicts.Add(int64(conflictCount))
		revisions[i] = rev
		return err
	})
	if want := int64((total/3 + 6) / 7); conflicts.Load() != want {
		t.Fatalf("%d conflicts, %d stale updates", conflicts.Load(), want)
	}

	// Delete 5% of the objects.
	runInParallel(t, 8, total/20, func(_ *rand.Rand, i int) error {
		key := objectKey(i)
		resp, err := client.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revisions[i])).
			Then(clientv3.OpDelete(key)).Else(clientv3.OpGet(key)).Commit()
		if err == nil && !resp.Succeeded {
			err = fmt.Errorf("%s was modified unexpectedly", key)
		}
		revisions[i] = 0
		return err
	})

	listedRevs, rev, err := listObjects(ctx, client, "/registry/", 500)
	if err != nil {
		t.Fatal(err)
	}
	if want := total - total/20; len(listedRevs) != want {
		t.Fatalf("%d listed, %d exist", len(listedRevs), want)
	}
	for i := range revisions {
		if listedRevs[objectKey(i)] != revisions[i] {
			t.Fatalf("%s at %d, written at %d", objectKey(i), listedRevs[objectKey(i)], revisions[i])
		}
	}

	count, err := client.Get(ctx, "/registry/pods/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil || count.Count == 0 {
		t.Fatalf("count %v %v", count, err)
	}

	// The informer stops at this marker, when it has received all earlier events.
	markerResp, err := client.Put(ctx, "/registry/zz-marker", "end")
	if err != nil {
		t.Fatal(err)
	}
	cache.markerRev.Store(markerResp.Header.Revision)
	select {
	case err := <-informerErr:
		if err != nil {
			t.Fatal(err)
		}
	case <-ctx.Done():
		t.Fatal("the informer did not see the marker")
	}

	delete(cache.modRevs, "/registry/zz-marker")
	if len(cache.modRevs) != len(listedRevs) {
		t.Fatalf("the informer holds %d, the list %d", len(cache.modRevs), len(listedRevs))
	}
	for key, modRev := range listedRevs {
		if cache.modRevs[key] != modRev {
			t.Fatalf("informer: %s at %d, listed %d", key, cache.modRevs[key], modRev)
		}
	}

	t.Logf("%d objects, %d conflicts, %d events, list at %d", total, conflicts.Load(), cache.eventCount, rev)
	checkCompactionProtocol(t, ctx, client, markerResp.Header.Revision)
}

// An informer tracks the mod revision of each key from a watch, like a Kubernetes informer cache.
type informer struct {
	modRevs    map[string]int64
	eventCount int
	markerRev  atomic.Int64
}

func (inf *informer) consumeEvents(watch clientv3.WatchChan) error {
	var lastRev int64
	for resp := range watch {
		if err := resp.Err(); err != nil {
			return err
		}
		for _, event := range resp.Events {
			inf.eventCount++
			if event.Kv.ModRevision < lastRev {
				return fmt.Errorf("went back from %d to %d", lastRev, event.Kv.ModRevision)
			}
			lastRev = event.Kv.ModRevision

			key := string(event.Kv.Key)
			knownRev, isCached := inf.modRevs[key]
			if isCached != (event.PrevKv != nil) || isCached && event.PrevKv.ModRevision != knownRev {
				return fmt.Errorf("%s: previous value %v, known %d", key, event.PrevKv, knownRev)
			}

			if event.Type == clientv3.EventTypeDelete {
				delete(inf.modRevs, key)
			} else {
				inf.modRevs[key] = event.Kv.ModRevision
			}
			if key == "/registry/zz-marker" {
				return nil
			}
		}
	}
	return fmt.Errorf("the watch ended")
}

// checkCompactionProtocol imitates how API servers decide which of them compacts: they compete to
// update a key whose version serves as a logical clock.
func checkCompactionProtocol(t *testing.T, ctx context.Context, client *clientv3.Client, rev int64) {
	const key = "compact_rev_key"
	tryClaim := func(version int64) (won bool, currentVersion int64) {
		resp, err := client.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "=", version)).
			Then(clientv3.OpPut(key, strconv.FormatInt(rev, 10))).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			t.Fatal(err)
		}
		if resp.Succeeded {
			return true, version + 1
		}
		return false, resp.Responses[0].GetResponseRange().Kvs[0].Version
	}

	if won, _ := tryClaim(0); !won {
		t.Fatal("the first apiserver must win")
	}
	won, version := tryClaim(0)
	if won || version != 1 {
		t.Fatalf("the second apiserver must lose and learn version 1: %v %d", won, version)
	}
	if won, _ := tryClaim(version); !won {
		t.Fatal("with the right version it must win")
	}

	if _, err := client.Compact(ctx, rev); err != nil {
		t.Fatal(err)
	}
	if _, err := client.Get(ctx, "/registry/", clientv3.WithPrefix(), clientv3.WithLimit(1), clientv3.WithRev(rev-1)); err == nil {
		t.Fatal("a continue token from before the compaction must fail")
	}
	if _, _, err := listObjects(ctx, client, "/registry/", 500); err != nil {
		t.Fatal(err)
	}
}

// runInParallel calls work for each index below n, and fails the test with the first error.
func runInParallel(t *testing.T, workers, n int, work func(*rand.Rand, int) error) {
	t.Helper()
	var nextIndex atomic.Int64
	var wg sync.WaitGroup
	var once sync.Once
	var firstErr error

	for w := 0; w < workers; w++ {
		wg.Add(1)
		go func() {
			defer wg.Done()
			rng := rand.New(rand.NewSource(int64(w)))
			for i := int(nextIndex.Add(1)) - 1; i < n; i = int(nextIndex.Add(1)) - 1 {
				if err := work(rng, i); err != nil {
					once.Do(func() { firstErr = err })
					return
				}
			}
		}()
	}

	wg.Wait()
	if firstErr != nil {
		t.Fatal(firstErr)
	}
}
