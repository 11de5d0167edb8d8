package robustness

import (
	"context"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/pkg/v3/proxy"
	"go.etcd.io/etcd/server/v3/etcdserver"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/scenarios"
)

// faultGroups contains every fault that upstream exports, grouped by what it needs to happen.
var faultGroups = []struct {
	clusterSizes []int
	configure    func(*scenarios.TestScenario)
	faults       []failpoint.Failpoint
}{
	{
		clusterSizes: []int{1, 3},
		faults: []failpoint.Failpoint{
			failpoint.AfterCommitPanic,
			failpoint.BackendAfterPreCommitHookPanic,
			failpoint.BackendAfterStartDBTxnPanic,
			failpoint.BackendAfterWritebackBufPanic,
			failpoint.BackendBeforePreCommitHookPanic,
			failpoint.BackendBeforeStartDBTxnPanic,
			failpoint.BackendBeforeWritebackBufPanic,
			failpoint.BeforeCommitPanic,
			failpoint.DefragBeforeCopyPanic,
			failpoint.DefragBeforeRenamePanic,
			failpoint.KillFailpoint,
			failpoint.RaftAfterSavePanic,
			failpoint.RaftAfterSaveSleep,
			failpoint.RaftBeforeLeaderSendPanic,
			failpoint.RaftBeforeSavePanic,
			failpoint.RaftBeforeSaveSleep,
			failpoint.SleepBeforeSendWatchResponse,
		},
	},
	{
		clusterSizes: []int{1, 3},
		// These faults request their own compaction, which must take several batches.
		configure: func(scenario *scenarios.TestScenario) {
			scenario.Profile.Compaction = nil
			scenario.Cluster.PeerProxy = false
			scenario.Cluster.ServerConfig.CompactionBatchLimit = 10
		},
		faults: []failpoint.Failpoint{
			failpoint.BatchCompactBeforeSetFinishedCompactPanic,
			failpoint.CompactAfterCommitBatchPanic,
			failpoint.CompactAfterCommitScheduledCompactPanic,
			failpoint.CompactAfterSetFinishedCompactPanic,
			failpoint.CompactBeforeCommitBatchPanic,
			failpoint.CompactBeforeCommitScheduledCompactPanic,
			failpoint.CompactBeforeSetFinishedCompactPanic,
		},
	},
	{
		clusterSizes: []int{1, 3},
		// Upstream's previous release must catch up without a snapshot (etcd issue 19147).
		configure: func(scenario *scenarios.TestScenario) {
			config := &scenario.Cluster.ServerConfig
			config.SnapshotCatchUpEntries = etcdserver.DefaultSnapshotCatchUpEntries
		},
		faults: []failpoint.Failpoint{failpoint.MemberDowngrade, failpoint.MemberDowngradeUpgrade},
	},
	{
		clusterSizes: []int{3},
		faults: []failpoint.Failpoint{
			failpoint.BeforeApplyOneConfChangeSleep,
			failpoint.BlackholePeerNetwork,
			failpoint.DelayPeerNetwork,
			failpoint.DropPeerNetwork,
			failpoint.MemberReplace,
			failpoint.RaftBeforeFollowerSendPanic,
		},
	},
	{
		clusterSizes: []int{3},
		configure: func(scenario *scenarios.TestScenario) {
			scenario.Cluster.ServerConfig.SnapshotCount = 50
			scenario.Cluster.ServerConfig.SnapshotCatchUpEntries = 100
		},
		faults: snapshotFaults,
	},
}

// snapshotFaults isolate a member until it needs a snapshot.
var snapshotFaults = []failpoint.Failpoint{
	failpoint.ApplyBeforeOpenSnapshot,
	failpoint.BlackholeUntilSnapshot,
	failpoint.RaftAfterApplySnapPanic,
	failpoint.RaftAfterSaveSnapPanic,
	failpoint.RaftAfterWALReleasePanic,
	failpoint.RaftBeforeApplySnapPanic,
	failpoint.RaftBeforeSaveSnapPanic,
}

// faultName returns upstream's name of a fault, unless two faults share that name.
func faultName(fault failpoint.Failpoint) string {
	switch fault {
	case failpoint.BlackholeUntilSnapshot:
		return "blackholeUntilSnapshot"
	case failpoint.BatchCompactBeforeSetFinishedCompactPanic:
		return "batchCompactBeforeSetFinishedCompact=panic"
	default:
		return fault.Name()
	}
}

// logConfirmsFault reports whether a member's log shows that the fault happened. Faults that the
// test causes from outside, such as a kill, need no confirmation.
func logConfirmsFault(log string, fault failpoint.Failpoint) bool {
	const triggerPrefix = "failpoint triggered: "

	if fault == failpoint.BlackholeUntilSnapshot {
		_, logAfterIsolation, _ := strings.Cut(log, triggerPrefix+dropMessagesFailpoint)
		return strings.Contains(logAfterIsolation, "applied snapshot")
	}
	name, _, usesFailpoint := strings.Cut(fault.Name(), "=")
	return !usesFailpoint || strings.Contains(log, triggerPrefix+name)
}

// changeMembership commits a membership change that has no effect.
func changeMembership(ctx context.Context, cluster *e2e.EtcdProcessCluster) error {
	client, err := clientv3.NewFromURLs(cluster.EndpointsGRPC())
	if err != nil {
		return err
	}
	defer client.Close()

	list, err := client.MemberList(ctx)
	if err != nil {
		return err
	}
	member := list.Members[0]
	_, err = client.MemberUpdate(ctx, member.ID, member.PeerURLs)
	return err
}

const dropMessagesFailpoint = "mainstayDropRaftMessages"

// prepareIsolation makes sure that the member which a snapshot fault isolates needs a snapshot.
//
// Upstream's proxy blocks only the connections that a member accepts. A follower receives entries
// on connections that it dials, so it can keep up. A failpoint therefore drops those as well.
func prepareIsolation(t *testing.T, cluster *e2e.EtcdProcessCluster, fault failpoint.Failpoint) {
	if !slices.Contains(snapshotFaults, fault) {
		return
	}
	for index, member := range cluster.Procs {
		cluster.Procs[index] = isolatableMember{EtcdProcess: member, t: t}
	}
}

// isolatableMember is a member with an isolatingProxy.
type isolatableMember struct {
	e2e.EtcdProcess
	t *testing.T
}

func (m isolatableMember) PeerProxy() proxy.Server {
	return isolatingProxy{Server: m.EtcdProcess.PeerProxy(), failpoints: m.Failpoints(), t: m.t}
}

// isolatingProxy also makes its member drop all Raft messages while it blocks traffic. It only logs
// errors, because the fault may have crashed the member already.
type isolatingProxy struct {
	proxy.Server
	failpoints *e2e.BinaryFailpoints
	t          *testing.T
}

func (p isolatingProxy) BlackholeTx() {
	p.Server.BlackholeTx()
	if err := p.failpoints.SetupHTTP(p.t.Context(), dropMessagesFailpoint, "return"); err != nil {
		p.t.Logf("isolating the member: %v", err)
	}
}

func (p isolatingProxy) UnblackholeTx() {
	if err := p.failpoints.DeactivateHTTP(p.t.Context(), dropMessagesFailpoint); err != nil {
		p.t.Logf("reconnecting the member: %v", err)
	}
	p.Server.UnblackholeTx()
}
