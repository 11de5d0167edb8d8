package robustness

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/scenarios"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"
)

const (
	trafficBeforeFault = 2 * time.Second
	trafficAfterFault  = 2 * time.Second
	// How long a member may take to deliver the last event after the traffic has stopped.
	catchUpTimeout = time.Minute
	// The time limit of the search for a linearization.
	searchTimeout = time.Minute
)

// scenarioRun is one attempt at a scenario, on its own cluster.
type scenarioRun struct {
	t        *testing.T
	logger   *zap.Logger
	scenario scenarios.TestScenario
	cluster  *e2e.EtcdProcessCluster
	// The output of the members' processes. A restarted member has several.
	logs []e2e.LogsExpect
	// The requests, responses and events of all clients.
	history []report.ClientReport
	// Successful requests per second before the fault.
	requestRate float64
}

// runScenario returns the verdict on one run. Other errors, such as a member that does not restart,
// fail the test.
func runScenario(t *testing.T, scenario scenarios.TestScenario) error {
	run := scenarioRun{t: t, logger: zaptest.NewLogger(t), scenario: scenario}
	run.startCluster()
	defer run.stopAndSaveReport()

	if scenario.Failpoint == nil {
		fault, err := failpoint.PickRandom(run.cluster, scenario.Profile)
		require.NoError(t, err)
		run.scenario.Failpoint = fault
	}
	fault := run.scenario.Failpoint
	t.Logf("scenario %s, fault %s", scenario.Name, faultName(fault))
	prepareIsolation(t, run.cluster, fault)

	run.recordHistory()
	assert.NoError(t, client.CheckEndOfTestHashKV(t.Context(), run.cluster))

	verdict := observations{
		checks:           run.checkHistory(),
		requestRate:      run.requestRate,
		minRequestRate:   scenario.Profile.KeyValue.MinimalQPS,
		isFaultConfirmed: run.isFaultConfirmed(),
	}.verdict()
	if verdict == nil && !t.Failed() {
		t.Logf("SUMMARY: passed with fault %s", faultName(fault))
	}
	return verdict
}

func (r *scenarioRun) startCluster() {
	config := r.scenario.Cluster
	config.Logger = r.logger
	config.GoFailEnabled = true
	// Undo the options for mixed clusters, because the previous release has no failpoints.
	config.Version = e2e.CurrentVersion
	config.InitialLeaderIndex = -1

	defer func() {
		if r.t.Skipped() {
			r.t.Error("etcd has no failpoints: build it with `--features mainstay-etcd/failpoints`")
		}
	}()
	cluster, err := e2e.NewEtcdProcessCluster(r.t.Context(), r.t, e2e.WithConfig(&config))
	require.NoError(r.t, err)
	r.cluster = cluster
	r.collectLogs()
}

// recordHistory sends traffic before, during and after the fault, and watches every member.
func (r *scenarioRun) recordHistory() {
	ctx := r.t.Context()
	ids := identity.NewIDProvider()
	start := time.Now()

	watchers := client.NewSet(ids, start)
	finalRevision := make(chan int64, 1)
	watchResult := make(chan error, 1)
	go func() {
		// This call outlives a failed test, so it uses neither its context nor its logger.
		watchResult <- client.CollectClusterWatchEvents(context.Background(),
			client.CollectClusterWatchEventsParam{
				Lg:              zap.NewNop(),
				Endpoints:       r.cluster.EndpointsGRPC(),
				MaxRevisionChan: finalRevision,
				ClientSet:       watchers,
			})
	}()

	var injection *report.FailpointReport
	stopTraffic := make(chan report.FailpointInjection, 1)
	time.AfterFunc(trafficBeforeFault, func() {
		defer close(stopTraffic)

		var err error
		fault := r.scenario.Failpoint
		injection, err = failpoint.Inject(ctx, r.t, r.logger, r.cluster, fault, start, ids)
		if err == nil && fault == failpoint.BeforeApplyOneConfChangeSleep {
			// Upstream reaches this failpoint by reapplying old changes at startup. Mainstay does not.
			err = changeMembership(ctx, r.cluster)
		}
		if assert.NoError(r.t, err) {
			r.collectLogs()
			time.Sleep(trafficAfterFault)
			stopTraffic <- injection.FailpointInjection
		}
	})

	// Upstream would fail the test for a low request rate. Here, the verdict takes it into account.
	profile := r.scenario.Profile
	rates := *profile.KeyValue
	rates.MinimalQPS = 0
	profile.KeyValue = &rates

	requests := traffic.SimulateTraffic(ctx, r.t, r.logger, r.cluster, profile, r.scenario.Traffic,
		stopTraffic, client.NewSet(ids, start))
	statsBeforeFault := traffic.CalculateStats(requests, 0, injection.Start)
	r.requestRate = statsBeforeFault.QPS()
	r.history = slices.Concat(requests, injection.Client)

	finalRevision <- report.OperationsMaxRevision(requests)
	select {
	case err := <-watchResult:
		assert.NoError(r.t, err)
	case <-time.After(catchUpTimeout):
		r.t.Fatal("a member did not deliver the last event")
	}
	r.history = append(r.history, watchers.Reports()...)
}

// checkHistory compares the history with upstream's model of etcd, and with the members' WALs.
func (r *scenarioRun) checkHistory() validate.RobustnessResult {
	// Upstream ignores an unreadable WAL as long as another member has the entries.
	for _, dataDir := range report.ServerDataPaths(r.cluster) {
		_, _, err := report.ReadWAL(r.logger, dataDir)
		assert.NoError(r.t, err, dataDir)
	}
	walRequests, err := report.PersistedRequestsCluster(r.logger, r.cluster)
	require.NoError(r.t, err)

	config := validate.Config{ExpectRevisionUnique: r.scenario.Traffic.ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(r.logger, config, r.history, walRequests, searchTimeout)
	if !hasSearchTimedOut(result) {
		return result
	}

	r.t.Logf("SUMMARY: %s: repeated the search with the order of the WAL", r.t.Name())
	history, err := delayFailedWrites(r.history, walRequests)
	require.NoError(r.t, err)
	return validate.ValidateAndReturnVisualize(r.logger, config, history, walRequests, searchTimeout)
}

// collectLogs keeps the logs of the running processes, which the cluster forgets when they exit.
func (r *scenarioRun) collectLogs() {
	for _, member := range r.cluster.Procs {
		if member.IsRunning() && !slices.Contains(r.logs, member.Logs()) {
			r.logs = append(r.logs, member.Logs())
		}
	}
}

func (r *scenarioRun) isFaultConfirmed() bool {
	return slices.ContainsFunc(r.logs, func(log e2e.LogsExpect) bool {
		return logConfirmsFault(strings.Join(log.Lines(), ""), r.scenario.Failpoint)
	})
}

// stopAndSaveReport kills the members, and saves their data, their logs and the history.
func (r *scenarioRun) stopAndSaveReport() {
	r.collectLogs()
	for _, member := range r.cluster.Procs {
		assert.NoError(r.t, member.Kill())
	}
	assert.NoError(r.t, r.cluster.Stop())

	directory, err := os.MkdirTemp(os.Getenv("RESULTS_DIR"), "report-")
	require.NoError(r.t, err)
	detail := report.TrafficDetail{ExpectUniqueRevision: r.scenario.Traffic.ExpectUniqueRevision()}
	files, err := report.NewTestReport(zap.NewNop(), directory, report.ServerDataPaths(r.cluster), &detail)
	require.NoError(r.t, err)
	files.SetClientReports(r.history)
	assert.NoError(r.t, files.SaveEtcdData())

	for index, log := range r.logs {
		path := filepath.Join(directory, fmt.Sprintf("process-%d.log", index))
		assert.NoError(r.t, os.WriteFile(path, []byte(strings.Join(log.Lines(), "")), 0o600))
	}
}
