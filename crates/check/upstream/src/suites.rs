//! The table of suites.

use std::time::Duration;

/// A package of tests, and how to run it. Its expected results are in `expected/NAME.txt`.
///
/// A *unit* is a test or subtest that runs in its own process. In the patterns that select units,
/// `*` matches any text.
pub(crate) struct Suite {
    pub(crate) name: &'static str,
    pub(crate) language: Language,
    /// The directory of the Go module or of Python's `requirements.txt`, relative to the repository.
    pub(crate) module: &'static str,
    /// An import path, or a directory of the module such as `./driver`. For Python, the names
    /// of the test modules, separated by commas.
    pub(crate) package: &'static str,
    /// Go build tags, separated by commas.
    pub(crate) tags: &'static str,
    /// The argument that makes the test binary print one unit per line. Go lists only top-level
    /// tests, so a driver whose units are subtests defines its own flag.
    pub(crate) list_flag: &'static str,
    /// The number of units that run concurrently.
    pub(crate) concurrency: usize,
    /// The time limit of one unit.
    pub(crate) timeout: Duration,
    /// Whether the tests expect a running member at the default address.
    pub(crate) needs_member: bool,
    /// Whether a full run provides etcd's previous minor release.
    pub(crate) needs_previous_release: bool,
    /// The units that need an idle machine.
    pub(crate) alone: &'static [&'static str],
    /// The units that `--quick` selects.
    pub(crate) quick: &'static [&'static str],
    pub(crate) variables: &'static [UnitVariable],
}

#[derive(Clone, Copy)]
pub(crate) enum Language {
    Go,
    Python,
}

/// An environment variable that configures some units or their members.
pub(crate) struct UnitVariable {
    pub(crate) units: &'static [&'static str],
    pub(crate) name: &'static str,
    pub(crate) value: &'static str,
}

/// The module that pins the etcd release which Mainstay implements.
pub(crate) const CURRENT_MODULE: &str = "crates/check/end-to-end/go-member/v37";
/// The module whose test binary is the server of etcd's previous minor release.
pub(crate) const PREVIOUS_MODULE: &str = "crates/check/end-to-end/go-member/v36";

const DEFAULTS: Suite = Suite {
    name: "",
    language: Language::Go,
    module: CURRENT_MODULE,
    package: "",
    tags: "",
    list_flag: "-test.list=^Test",
    concurrency: 1,
    timeout: Duration::from_mins(10),
    needs_member: false,
    needs_previous_release: false,
    alone: &[],
    quick: &["*"],
    variables: &[],
};

/// The settings of a suite that connects to a running member, and that CI has no time for.
const CLIENT_DEFAULTS: Suite = Suite { concurrency: 4, needs_member: true, quick: &[], ..DEFAULTS };

pub(crate) const SUITES: &[Suite] = &[
    Suite {
        name: "e2e",
        package: "go.etcd.io/etcd/tests/v3/e2e",
        concurrency: 4,
        needs_previous_release: true,
        alone: &[
            "TestCtlV3AuthCertCNWithWithConcurrentOperation",
            "TestCtlV3Elect",
            "TestCtlV3Lock",
            "TestEtcdHealthyWithTinySnapshotCatchupEntries",
            "TestFailoverOnDefrag",
            "TestRecoverSnapshotBackend",
            "TestWatchDelayFor*",
        ],
        quick: &[
            "TestAuth*",
            "TestClusterOf*Discovery*",
            "TestConnectionMultiplexing",
            "TestCtlV3Get*",
            "TestCtlV3Lease*",
            "TestCtlV3MakeMirror*",
            "TestCtlV3MemberList*",
            "TestCtlV3MemberUpdate*",
            "TestCtlV3Put*",
            "TestCtlV3Snapshot*",
            "TestCtlV3Watch",
            "TestCurlV3Auth*",
            "TestCurlV3C*",
            "TestCurlV3KV*",
            "TestCurlV3L*",
            "TestCurlV3Maintenance*",
            "TestCurlV3Watch",
            "TestDefragNoSpace",
            "TestDeleteEventDrop*",
            "TestEtcdPeer*Auth",
            "TestForceNewCluster_*",
            "TestGateway",
            "TestGrpc*",
            "TestMemberReplace*",
            "TestPeriodicCheckDetectsCorruption",
            "TestReproduce17780",
            "TestRestoreCompactionRevBump",
            "TestResumeCompactionOnTombstone",
            "TestStartWatcherFromCompactedRevision",
            "TestTxnRangeConsistency",
            "TestV3Metrics*",
        ],
        variables: &[
            // These tests silence the streams from a follower, and wait until it lags. After the
            // read timeout, Mainstay would fall back to other connections, and keep up.
            UnitVariable {
                units: &["TestRecoverSnapshotBackend", "TestSnapDB*"],
                name: "ETCD_RAFT_READ_TIMEOUT",
                value: "1m",
            },
            // This test reads old snapshots, which upstream etcd removes only every 30 seconds.
            UnitVariable {
                units: &["TestV2DeprecationSnapshotMatches"],
                name: "ETCD_MAX_SNAPSHOTS",
                value: "0",
            },
        ],
        ..DEFAULTS
    },
    Suite {
        name: "common",
        package: "go.etcd.io/etcd/tests/v3/common",
        tags: "e2e",
        concurrency: 4,
        needs_previous_release: true,
        quick: &[
            "TestAlarm*",
            "TestAuth*",
            "TestCompact",
            "TestEndpoint*",
            "TestKV*",
            "TestLeaseGrantRevoke",
            "TestLeaseGrantTimeToLive",
            "TestMemberList",
            "TestRole*",
            "TestStatus",
            "TestTxn*",
            "TestUser*",
            "TestWatch",
        ],
        ..DEFAULTS
    },
    Suite {
        name: "robustness",
        package: "./robustness",
        list_flag: "-list-units",
        needs_previous_release: true,
        quick: &[
            "TestRegression/*",
            "TestStaleReadsAreDetected",
            "TestWeakRun*",
            "TestFault/ClusterOfSize3/MemberReplace",
            "TestFault/ClusterOfSize3/raftAfterSaveSnap=panic",
            "TestFault/ClusterOfSize3/raftBeforeLeaderSend=panic",
        ],
        ..DEFAULTS
    },
    Suite {
        name: "kubernetes-storage",
        package: "./kubernetes/storage",
        list_flag: "-list-units",
        concurrency: 4,
        ..DEFAULTS
    },
    Suite {
        name: "kubernetes-apiserver",
        package: "./kubernetes/apiserver",
        timeout: Duration::from_mins(20),
        quick: &[],
        ..DEFAULTS
    },
    Suite {
        name: "kubernetes-crds",
        package: "k8s.io/apiextensions-apiserver/test/integration",
        ..CLIENT_DEFAULTS
    },
    Suite {
        name: "kubernetes-conversion",
        package: "k8s.io/apiextensions-apiserver/test/integration/conversion",
        ..CLIENT_DEFAULTS
    },
    Suite {
        name: "openstack",
        language: Language::Python,
        module: "crates/check/upstream/python",
        package: "etcd3gw.tests.test_etcd3gw,tooz.tests.test_coordination,\
                  tooz.tests.test_partitioner",
        variables: &[UnitVariable {
            units: &["*"],
            name: "TOOZ_TEST_URL",
            value: "etcd3+http://127.0.0.1:2379?api_version=v3",
        }],
        ..CLIENT_DEFAULTS
    },
];
