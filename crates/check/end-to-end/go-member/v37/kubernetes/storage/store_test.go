package storage

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	etcdfeature "k8s.io/apiserver/pkg/storage/feature"
	conformance "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/utils/clock"

	"mainstay.test/member/kubernetes/cluster"
)

// podPrefix is the prefix of the keys that the conformance functions use.
const podPrefix = "/pods/"

// testStore is Kubernetes' store on a new member, with the hooks that the conformance functions
// require.
type testStore struct {
	storage.Interface

	member          *cluster.Member
	client          *clientv3.Client
	recorder        *conformance.KubernetesRecorder
	codec           runtime.Codec
	transformer     *replaceableTransformer
	compactionCount int64
}

func newTestStore(t *testing.T) *testStore {
	member := cluster.Start(t, 1, "--watch-progress-notify-interval=1s")[0]
	client, err := kubernetes.New(member.ClientConfig())
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })

	recorder := conformance.NewKubernetesRecorder(client.Kubernetes)
	client.Kubernetes = recorder
	client.KV = conformance.NewKVRecorder(client.KV, recorder)

	// Without an interval, the compactor only watches for compactions.
	compactor := etcd3.NewCompactor(client.Client, 0, clock.RealClock{}, nil)
	t.Cleanup(compactor.Stop)

	scheme := runtime.NewScheme()
	require.NoError(t, example.AddToScheme(scheme))
	require.NoError(t, examplev1.AddToScheme(scheme))
	codec := serializer.NewCodecFactory(scheme).LegacyCodec(examplev1.SchemeGroupVersion)

	transformer := &replaceableTransformer{}
	transformer.replace(newPrefixTransformer())

	resource := schema.GroupResource{Resource: "pods"}
	versioner := storage.APIObjectVersioner{}
	store, err := etcd3.New(
		client,
		compactor,
		codec,
		func() runtime.Object { return &example.Pod{} },
		func() runtime.Object { return &example.PodList{} },
		conformance.PodReverseKeyFunc("/pods", true),
		"/",
		podPrefix,
		resource,
		transformer,
		etcd3.NewDefaultLeaseManagerConfig(),
		etcd3.NewDefaultDecoder(codec, versioner),
		versioner,
	)
	require.NoError(t, err)
	t.Cleanup(store.Close)

	return &testStore{
		Interface:   etcd3.NewStoreWithUnsafeCorruptObjectDeletion(store, resource),
		member:      member,
		client:      client.Client,
		recorder:    recorder,
		codec:       codec,
		transformer: transformer,
	}
}

// UpdateTransformer implements conformance.InterfaceWithTransformerOverride.
func (s *testStore) UpdateTransformer(modify conformance.TransformerModifier) func() {
	return s.transformer.replace(modify(newPrefixTransformer()))
}

// UnderlyingStorage implements conformance.InterfaceWithPrefixTransformer.
func (s *testStore) UnderlyingStorage() storage.Interface {
	return s.Interface
}

// UpdatePrefixTransformer implements conformance.InterfaceWithPrefixTransformer.
func (s *testStore) UpdatePrefixTransformer(modify conformance.PrefixTransformerModifier) func() {
	return s.transformer.replace(modify(newPrefixTransformer()))
}

// hasStreamed reports whether the member received a RangeStream call. The test fails if the member
// rejected it, which Kubernetes would hide by falling back to Range.
func (s *testStore) hasStreamed(t *testing.T) bool {
	isSupported := etcdfeature.DefaultFeatureSupportChecker.Supports(storage.RangeStream)
	require.True(t, isSupported, "Kubernetes fell back from RangeStream to Range")
	return s.member.StartedRangeStreams(t) > 0
}

// requireStoredPod checks that etcd has a valid pod under the key.
func (s *testStore) requireStoredPod(ctx context.Context, t *testing.T, key string) {
	response, err := s.client.Get(ctx, key)
	require.NoError(t, err)
	require.Len(t, response.Kvs, 1)

	storedValue := response.Kvs[0].Value
	encodedPod, _, err := s.transformer.TransformFromStorage(ctx, storedValue, value.DefaultContext(key))
	require.NoError(t, err)
	require.NoError(t, runtime.DecodeInto(s.codec, encodedPod, &example.Pod{}))
}

// compact compacts as another API server would, and waits until the store has noticed.
func (s *testStore) compact(ctx context.Context, t *testing.T, resourceVersion string) {
	revision, err := strconv.ParseInt(resourceVersion, 10, 64)
	require.NoError(t, err)

	_, _, _, err = etcd3.Compact(ctx, s.client, s.compactionCount, revision)
	require.NoError(t, err)
	s.compactionCount++

	cluster.Until(t, "the store notices the compaction", func() bool {
		return s.CompactRevision() == revision
	})
}

// advanceRevision creates a revision that changes no pod, and returns it.
func (s *testStore) advanceRevision(ctx context.Context, t *testing.T) int64 {
	response, err := s.client.Put(ctx, "/unrelated", "")
	require.NoError(t, err)
	return response.Header.Revision
}

func (s *testStore) listKeys(ctx context.Context) ([]string, error) {
	response, err := s.client.Get(ctx, podPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}

	var keys []string
	for _, entry := range response.Kvs {
		keys = append(keys, string(entry.Key))
	}
	return keys, nil
}

// replaceableTransformer lets a test change how a running store converts its values.
type replaceableTransformer struct {
	current   atomic.Pointer[value.Transformer]
	isFailing atomic.Bool
}

func (r *replaceableTransformer) replace(transformer value.Transformer) (restore func()) {
	previous := r.current.Swap(&transformer)
	return func() { r.current.Store(previous) }
}

func (r *replaceableTransformer) setFailing(isFailing bool) {
	r.isFailing.Store(isFailing)
}

func (r *replaceableTransformer) TransformFromStorage(ctx context.Context, data []byte, key value.Context) ([]byte, bool, error) {
	if r.isFailing.Load() {
		return nil, false, errors.New("the test made this value unreadable")
	}
	return (*r.current.Load()).TransformFromStorage(ctx, data, key)
}

func (r *replaceableTransformer) TransformToStorage(ctx context.Context, data []byte, key value.Context) ([]byte, error) {
	return (*r.current.Load()).TransformToStorage(ctx, data, key)
}

func newPrefixTransformer() *conformance.PrefixTransformer {
	return conformance.NewPrefixTransformer([]byte("stored:"), false)
}

// newCorruptObjectError provokes the store's error for a corrupt object, whose type is private.
func newCorruptObjectError(t *testing.T) error {
	transformer := etcd3.WithCorruptObjErrorHandlingTransformer(newPrefixTransformer())
	_, _, err := transformer.TransformFromStorage(t.Context(), []byte("corrupt"), value.DefaultContext{})
	require.Error(t, err)
	return err
}
