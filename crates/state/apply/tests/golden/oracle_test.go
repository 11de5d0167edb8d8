// Runs requests through the appliers of upstream etcd 3.7.1, and records their responses and the
// resulting database rows. See ../upstream_3_7.rs for how to run it.
package apply

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/auth"
	"go.etcd.io/etcd/server/v3/etcdserver/api/membership"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3alarm"
	"go.etcd.io/etcd/server/v3/etcdserver/cindex"
	"go.etcd.io/etcd/server/v3/lease"
	"go.etcd.io/etcd/server/v3/storage/backend"
	betesting "go.etcd.io/etcd/server/v3/storage/backend/testing"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
)

// summarizeResult returns the error message, or a short hash of the response without its header.
func summarizeResult(result *Result) string {
	if result.Err != nil {
		return result.Err.Error()
	}
	if result.Resp == nil {
		return "done"
	}

	message := proto.Clone(result.Resp).ProtoReflect()
	if header := message.Descriptor().Fields().ByName("header"); header != nil {
		message.Clear(header)
	}
	data, err := proto.MarshalOptions{Deterministic: true}.Marshal(message.Interface())
	if err != nil {
		panic(err)
	}
	return fmt.Sprintf("%x", sha256.Sum256(data))[:12]
}

// summarizeBucket returns the name of the bucket, its row count and a hash of its rows.
func summarizeBucket(tx backend.ReadTx, bucket backend.Bucket) string {
	hash := sha256.New()
	count := 0
	err := tx.UnsafeForEach(bucket, func(k, v []byte) error {
		count++
		for _, part := range [][]byte{k, v} {
			_ = binary.Write(hash, binary.BigEndian, uint64(len(part)))
			hash.Write(part)
		}
		return nil
	})
	if err != nil {
		panic(err)
	}
	return fmt.Sprintf("%s %d %x", bucket, count, hash.Sum(nil)[:8])
}

func TestOracle(t *testing.T) {
	data, err := os.ReadFile(os.Getenv("ORACLE_REQUESTS"))
	require.NoError(t, err)

	lg := zap.NewNop()
	be, _ := betesting.NewDefaultTmpBackend(t)
	defer betesting.Close(t, be)
	cluster := membership.NewCluster(lg)
	cluster.SetBackend(schema.NewMembershipBackend(lg, be))
	cluster.AddMember(&membership.Member{ID: memberID}, true)
	lessor := lease.NewLessor(lg, be, cluster, lease.LessorConfig{MinLeaseTTL: 2})
	kv := mvcc.NewStore(lg, be, lessor, mvcc.StoreConfig{})
	alarmStore, err := v3alarm.NewAlarmStore(lg, schema.NewAlarmBackend(lg, be))
	require.NoError(t, err)
	tokenProvider, err := auth.NewTokenProvider(lg, "simple", dummyIndexWaiter, 300*time.Second)
	require.NoError(t, err)
	index := cindex.NewConsistentIndex(be)
	index.SetConsistentIndex(1, 1)

	applier := NewUberApplier(ApplierOptions{
		Logger:               lg,
		KV:                   kv,
		AlarmStore:           alarmStore,
		AuthStore:            auth.NewAuthStore(lg, schema.NewAuthBackend(lg, be), tokenProvider, 4),
		Lessor:               lessor,
		Cluster:              cluster,
		RaftStatus:           &fakeRaftStatusGetter{},
		SnapshotServer:       &fakeSnapshotServer{},
		ConsistentIndex:      index,
		Backend:              be,
		QuotaBackendBytesCfg: -1,
		WarningApplyDuration: time.Hour,
	})

	// Each request is preceded by its length as a big-endian uint32.
	var out strings.Builder
	for entryIndex := uint64(2); len(data) > 0; entryIndex++ {
		size := binary.BigEndian.Uint32(data)
		var request pb.InternalRaftRequest
		require.NoError(t, proto.Unmarshal(data[4:4+size], &request))
		data = data[4+size:]

		wrapper := &InternalRaftRequestWrapper{InternalRaftRequest: &request}
		result := applier.Apply(wrapper, membership.ApplyBoth)
		if result.Physc != nil {
			<-result.Physc
		}
		index.SetConsistentIndex(entryIndex, 1)
		fmt.Fprintf(&out, "%d %s\n", kv.Rev(), summarizeResult(result))
	}

	be.ForceCommit()
	tx := be.ReadTx()
	tx.RLock()
	for _, bucket := range []backend.Bucket{
		schema.Alarm, schema.Auth, schema.AuthRoles, schema.AuthUsers,
		schema.Cluster, schema.Key, schema.Lease, schema.Members,
	} {
		fmt.Fprintln(&out, summarizeBucket(tx, bucket))
	}
	tx.RUnlock()
	require.NoError(t, os.WriteFile(os.Getenv("ORACLE_ANSWERS"), []byte(out.String()), 0o644))
}
