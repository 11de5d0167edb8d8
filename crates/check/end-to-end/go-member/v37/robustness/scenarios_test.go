// Package robustness runs the scenarios, faults, traffic and checkers of etcd's robustness suite.
//
// Unlike upstream's own entry point, it runs every fault, confirms that the fault happened, and
// repeats a run that has no verdict. See docs/development/upstream-suites.md.
package robustness

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/scenarios"
)

var shouldListUnits = flag.Bool("list-units", false, "print the scenarios instead of running them")

func TestMain(m *testing.M) {
	e2e.InitFlags()
	m.Run()
}

// TestRegression runs the scenarios that reproduce past bugs of upstream etcd.
func TestRegression(t *testing.T) {
	for _, scenario := range scenarios.Regression(t) {
		t.Run(scenario.Name, func(t *testing.T) { expectVerdict(t, scenario, nil) })
	}
}

// TestExploratory runs each kind of traffic with a fault that upstream picks at random.
func TestExploratory(t *testing.T) {
	for _, scenario := range scenarios.Exploratory(t) {
		t.Run(scenario.Name, func(t *testing.T) { expectVerdict(t, scenario, nil) })
	}
}

// TestFault runs each fault with a random kind of traffic.
func TestFault(t *testing.T) {
	exploratory := scenarios.Exploratory(t)
	for _, group := range faultGroups {
		for _, size := range group.clusterSizes {
			for _, fault := range group.faults {
				scenario := pickScenario(exploratory, size)
				scenario.Failpoint = fault
				if group.configure != nil {
					group.configure(&scenario)
				}

				name := fmt.Sprintf("ClusterOfSize%d/%s", size, faultName(fault))
				t.Run(name, func(t *testing.T) { expectVerdict(t, scenario, nil) })
			}
		}
	}
}

// TestStaleReadsAreDetected proves the harness. It repeats a regression scenario that isolates a
// member, with members that serve reads without consulting the leader.
func TestStaleReadsAreDetected(t *testing.T) {
	for _, scenario := range scenarios.Regression(t) {
		if scenario.Name == "Issue15271" {
			scenario.Cluster.EnvVars = map[string]string{
				"GOFAIL_FAILPOINTS": "mainstaySkipReadIndex=return",
			}
			expectVerdict(t, scenario, errNotLinearizable)
			return
		}
	}
	t.Fatal("upstream no longer has the scenario")
}

func pickScenario(all []scenarios.TestScenario, clusterSize int) scenarios.TestScenario {
	candidates := slices.DeleteFunc(slices.Clone(all), func(scenario scenarios.TestScenario) bool {
		return scenario.Cluster.ClusterSize != clusterSize
	})
	return candidates[rand.N(len(candidates))]
}

// expectVerdict runs a scenario until it has a verdict, which must be the expected one. The verdict
// on a correct history is nil.
func expectVerdict(t *testing.T, scenario scenarios.TestScenario, expected error) {
	const maxAttempts = 3

	if *shouldListUnits {
		fmt.Println(t.Name())
		return
	}

	for range maxAttempts {
		verdict := runScenario(t, scenario)
		if errors.Is(verdict, errNoVerdict) {
			t.Logf("SUMMARY: %s: %v", t.Name(), verdict)
			continue
		}
		if !errors.Is(verdict, expected) {
			t.Fatalf("found violation: %v; expected: %v", verdict, expected)
		}
		return
	}
	t.Fatalf("no verdict after %d attempts", maxAttempts)
}
