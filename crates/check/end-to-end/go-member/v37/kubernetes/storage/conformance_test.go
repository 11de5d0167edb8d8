// Package storage runs Kubernetes' storage conformance functions on its etcd3 store, which is
// connected to the etcd binary under test.
package storage

import (
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"log"
	"os"
	"path/filepath"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/apiserver/pkg/features"
	conformance "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/util/feature"
	"k8s.io/component-base/featuregate"
	featuretesting "k8s.io/component-base/featuregate/testing"
)

var shouldListUnits = flag.Bool("list-units", false, "print the tests that can run separately")

func TestMain(m *testing.M) {
	flag.Parse()
	if !*shouldListUnits {
		os.Exit(m.Run())
	}

	names, err := findExportedFunctions()
	if err != nil {
		log.Fatal(err)
	}
	for _, name := range names {
		fmt.Println("TestConformance/" + name)
	}
	fmt.Println("TestStatsWithSizeEstimation")
}

// TestConformance has a subtest for each Run function in Kubernetes' source. A function that is
// missing from conformanceFunctions fails, unless the expected results omit it with a reason.
func TestConformance(t *testing.T) {
	names, err := findExportedFunctions()
	require.NoError(t, err)

	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			index := slices.IndexFunc(conformanceFunctions, func(function any) bool {
				return strings.HasSuffix(describeFunction(function).Name(), "."+name)
			})
			if index < 0 {
				t.Fatalf("add %s to conformanceFunctions, or omit it in the expected results", name)
			}
			if name == "RunTestGetListWithoutErrorAggregation" {
				setFeature(t, features.AllowUnsafeMalformedObjectDeletion, false)
			}

			hasStreamed := runInEachListMode(t, func(t *testing.T, store *testStore) {
				callWithMatchingArguments(t, conformanceFunctions[index], store)
			})
			if hasStreamed {
				t.Log("SUMMARY: conformance function ran with and without RangeStream")
			}
		})
	}
}

// TestStatsWithSizeEstimation covers the variant of RunTestStats that lists keys instead of
// counting them. It is known to list objects, so it also proves that RangeStream is detected.
func TestStatsWithSizeEstimation(t *testing.T) {
	hasStreamed := runInEachListMode(t, func(t *testing.T, store *testStore) {
		require.NoError(t, store.EnableResourceSizeEstimation(store.listKeys))
		conformance.RunTestStats(t.Context(), t, store, store.codec, store.transformer, true)
	})
	require.True(t, hasStreamed, "the member's metrics show no RangeStream call")
}

// runInEachListMode runs a test with Kubernetes' defaults. If the member's metrics then show a
// RangeStream call, it runs the test again on a new member with that feature disabled.
func runInEachListMode(t *testing.T, test func(*testing.T, *testStore)) (hasStreamed bool) {
	t.Run("default", func(t *testing.T) {
		store := newTestStore(t)
		// Only a cleanup function waits for parallel subtests.
		t.Cleanup(func() { hasStreamed = store.hasStreamed(t) })
		test(t, store)
	})
	if !hasStreamed {
		return false
	}

	t.Run("withoutRangeStream", func(t *testing.T) {
		setFeature(t, features.EtcdRangeStream, false)
		store := newTestStore(t)
		t.Cleanup(func() { require.False(t, store.hasStreamed(t), "RangeStream is disabled") })
		test(t, store)
	})
	return true
}

// callWithMatchingArguments calls a conformance function, and selects each argument by its type.
func callWithMatchingArguments(t *testing.T, function any, store *testStore) {
	candidates := []any{
		t.Context(),
		t,
		store,
		store.client,
		store.recorder,
		store.codec,
		store.transformer,
		store.transformer.setFailing,
		newCorruptObjectError(t),
		conformance.KeyValidation(store.requireStoredPod),
		conformance.Compaction(store.compact),
		conformance.IncreaseRVFunc(store.advanceRevision),
		// These optional hooks check which requests Kubernetes sends, not etcd's responses.
		conformance.CallsValidation(nil),
		(*conformance.WatchRecorder)(nil),
		// The store has no watch cache, which this would drive.
		(func())(nil),
		// Each boolean asks for an option such as the watch cache or size estimation.
		false,
		// The store adds no prefix to its keys.
		"",
	}

	var arguments []reflect.Value
	for parameter := range reflect.TypeOf(function).Ins() {
		index := slices.IndexFunc(candidates, func(candidate any) bool {
			return reflect.TypeOf(candidate).AssignableTo(parameter)
		})
		if index < 0 {
			t.Fatalf("the driver has no argument of type %s", parameter)
		}
		arguments = append(arguments, reflect.ValueOf(candidates[index]))
	}
	reflect.ValueOf(function).Call(arguments)
}

// findExportedFunctions returns the names of the Run functions in the source from which the
// conformance package was compiled.
func findExportedFunctions() ([]string, error) {
	knownFunction := describeFunction(conformance.RunTestCreate)
	knownPath, _ := knownFunction.FileLine(knownFunction.Entry())
	sourceDir := filepath.Dir(knownPath)
	entries, err := os.ReadDir(sourceDir)
	if err != nil {
		return nil, err
	}

	var names []string
	for _, entry := range entries {
		path := filepath.Join(sourceDir, entry.Name())
		if !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			continue
		}

		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		for _, declaration := range file.Decls {
			function, isFunction := declaration.(*ast.FuncDecl)
			if isFunction && function.Recv == nil && strings.HasPrefix(function.Name.Name, "Run") {
				names = append(names, function.Name.Name)
			}
		}
	}
	return names, nil
}

func describeFunction(function any) *runtime.Func {
	return runtime.FuncForPC(reflect.ValueOf(function).Pointer())
}

func setFeature(t *testing.T, name featuregate.Feature, isEnabled bool) {
	featuretesting.SetFeatureGateDuringTest(t, feature.DefaultFeatureGate, name, isEnabled)
}
