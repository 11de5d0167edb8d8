# The long checks. `cargo xtask evidence` runs them in this order. For a release, it copies their texts
# to docs/development/evidence-plan.json, from which it generates docs/development/evidence.md.
#
#   name     selects the check on the command line
#   claim    what a pass shows, in words that an operator of etcd knows
#   command  runs in bash, in the root of the repository. If it changes, the check counts as not run
#   needs    keys of `requirements`. If the command of one fails, the check is shown as not run
#   work     for each unit, in the plural, a regular expression for the output. A match counts as the
#            number in its first group, or else as one. A check fails if the count of any unit is zero
#   repeat_if_changed
#            paths of frozen code. A pass also counts for later versions, until one of them changes
#
# A check should take at most about 100 minutes on two cores, so that an interruption loses little.
# The texts must not state results, because nothing would update them.

introduction: |
  This page helps you decide whether to trust Mainstay with your data. It lists the long checks that ran before the latest release, in addition to the [tests of every change](testing.md#what-ci-runs). It is generated from [the record of their runs](evidence.jsonl), including those that failed.

gaps: |
  - **Production.** No production use is known, and we ran every check ourselves, including the suites of other projects.
  - **Time.** No check keeps a cluster running for days. The check `endurance` advances the clocks instead, so it cannot reveal a leak of a few bytes per request.
  - **Real hardware and networks.** The members of a cluster share one amd64 machine. Network faults are injected, and power cuts happen in a virtual machine.
  - **Some of upstream's tests.** We do not run etcd's unit and integration tests, or Kubernetes' end-to-end tests.
  - **Cloud storage.** Backups to Amazon S3, Google Cloud Storage and NFS are untested.
  - **Other Kubernetes hosts.** The operator is [not tested](../kubernetes/operator.md#tests) with systemd, cgroup v2 or an upgrade to another version of Kubernetes.

  Another page lists [the cases that the simulator does not reach](../../crates/check/sim/BUGS.md#cases-that-the-seeds-do-not-reach).

instructions: |
  Use a disposable machine, because the checks install tools. Most need root on Debian 12, Rust, Go 1.27, Java 25, Maven 3.10, Node.js 26, Python 3.15, `micromamba` and up to 8 GB of memory. In a clone with the full Git history, name a check from the last column of a table:

  ```sh
  cargo xtask evidence kills
  ```

  This runs the check on your commit, prints the result, and appends it to your copy of the record. A check that reports no work fails.

  To test the same code as we did, check out the commit that is listed below, and run the command. `.ci/shipped` builds the binaries of a release, and prints their checksum. Durations include any compilation, and are longer where checks ran side by side.

requirements:
  root: '[ "$EUID" = 0 ]'
  Debian: test -e /etc/debian_version
  Go: command -v go
  Python: python3 -c "import ensurepip"
  micromamba: command -v micromamba
  curl and iproute2: command -v curl && command -v ip
  cargo-nextest: . .ci/require && require_tools cargo-nextest
  a C++ compiler: command -v c++
  cgroup v1: test -d /sys/fs/cgroup/cpu
  a kernel for kubeadm hosts: crates/check/kubeadm-testbed/realkube/realkube check

sections:
  - title: Upstream's suites
    authors: etcd's, Kubernetes' and OpenStack's
    text: |
      Other projects wrote these tests for upstream etcd, except for the test of lists, which is ours. The counts are those that pass; [a few fail or are omitted](upstream-suites.md#results), mostly because they expect etcd's internals. etcd's suites run on a build with failpoints. The robustness suite and the storage tests run through drivers of ours.
    checks:
      - name: upstream-e2e
        claim: etcd's end-to-end tests of flags, tools, upgrades and downgrades pass
        command: .ci/shipped --failpoints .ci/upstream e2e
        needs: &go [root, Go, curl and iproute2]
        work: &suite {tests: '^[a-z2-]+ +(\d+) \(\d+\)'}
      - name: upstream-common
        claim: etcd's tests of the API pass
        command: .ci/shipped --failpoints .ci/upstream common
        needs: *go
        work: *suite
      - name: upstream-robustness
        claim: etcd's robustness suite finds requests linearizable and watches correct during its faults
        command: .ci/shipped --failpoints .ci/upstream robustness
        needs: *go
        work: *suite
      - name: upstream-storage
        claim: Kubernetes' tests of its storage layer pass
        command: .ci/shipped .ci/upstream kubernetes-storage
        needs: *go
        work: *suite
      - name: upstream-apiserver
        claim: Kubernetes' API servers return consistent lists while members are killed
        command: .ci/shipped .ci/upstream kubernetes-apiserver
        needs: *go
        work: {lists: '(\d+) lists matched'}
      - name: upstream-crds
        claim: Kubernetes' integration tests of custom resources and their conversion pass
        command: .ci/shipped .ci/upstream 'kubernetes-c*'
        needs: *go
        work: *suite
      - name: upstream-openstack
        claim: The tests of OpenStack's etcd3gw and tooz pass through the JSON gateway
        # The driver reports each class as a test, and the real tests as its subtests.
        command: .ci/shipped .ci/upstream openstack
        needs: [root, Go, Python, curl and iproute2]
        work: {tests: '^openstack +\d+ \((\d+)\)'}

  - title: Compatibility
    authors: Ours, with other projects' programs
    text: |
      We wrote these tests, but upstream etcd, a published client or another implementation decides what is correct.
    checks:
      - name: differential
        claim: Random requests get the same responses and events as from etcd 3.7
        command: .ci/shipped .ci/bin differential --ops 100000
        needs: [Go]
        work: {operations: '^(\d+) operations over'}
      - name: mixed-3.7
        claim: Members and data directories are interchangeable with etcd 3.7
        command: ".ci/shipped .ci/test soak --test end-to-end mixed:: swap:: -- --skip between_mainstay_releases"
        needs: &tools [root, Debian, Go, micromamba]
        work: &tests {tests: 'Summary .* run: (\d+) passed'}
      - name: mixed-3.6
        claim: Members and data directories are interchangeable with etcd 3.6
        command: "MAINSTAY_MIXED_WITH=3.6 .ci/shipped .ci/test soak --test end-to-end mixed:: swap:: -- --skip between_mainstay_releases --skip etcd_3_5"
        needs: *tools
        work: *tests
      - name: mixed-3.5
        claim: Members and data directories are interchangeable with etcd 3.5, within [some limits](../design/mixed-clusters.md)
        command: "MAINSTAY_MIXED_WITH=3.5 .ci/shipped .ci/test soak --test end-to-end mixed:: swap:: -- --skip between_mainstay_releases --skip etcd_3_5"
        needs: *tools
        work: *tests
      - name: upgrade
        claim: A cluster upgrades from Mainstay 0.3.0 and back under load
        command: .ci/shipped .ci/test soak --test end-to-end between_mainstay_releases --no-capture
        needs: *tools
        work: {writes: '(\d+) writes survived the upgrade from 0\.3\.0 '}
      - name: clients
        claim: Published clients for Go, Node, Python and Rust work
        # The skipped tests run only upstream etcd. They help to explain a failure of the others.
        command: ".ci/shipped .ci/test soak --test end-to-end go_clients:: node_client:: python_client:: rust_client:: -- --skip on_upstream --skip against_upstream"
        needs: *tools
        work: *tests
      - name: client-faults
        claim: During stalls, partitions and crashes, clients for Go, Java, Node and Python see no other symptoms than with etcd, apart from [known differences](../reference/compatibility.md#differences)
        command: ".ci/shipped .ci/test soak --test end-to-end client_faults::soak_"
        needs: *tools
        work: *tests
      - name: kube-apiserver
        claim: Three members with continuous backup serve kube-apiserver for 20 minutes while they are killed, and lose nothing
        # Every duration has the same number of faults. Growth fails the test only from 120 minutes on.
        command: "MAINSTAY_LONG_RUN_MINUTES=20 .ci/shipped .ci/test soak --test end-to-end long_run:: --no-capture"
        needs: *tools
        work: {kills: '(\d+) kills, ', requests: '(\d+) requests succeeded'}
      - name: certificates
        claim: No generated certificate chain is accepted that Go's TLS library rejects
        command: MAINSTAY_CERTIFICATE_CASES=8000 .ci/test tools certificate_chain_verification --no-capture
        needs: *tools
        work: {chains: '(\d+) chains of seed'}
      - name: raft-oracle
        claim: Mainstay's Raft agrees with the published `raft` crate, and forms clusters with it
        command: ".ci/test soak --test end-to-end raft_oracle::"
        needs: *tools
        work: *tests

  - title: Crashes and damage
    authors: Ours
    text: |
      For a power cut, a member runs on Debian's Linux 6.12 under QEMU, and the disk drops a random half of the 4 KiB blocks that it has not flushed. A bare copy of a database has no checksums, as in upstream etcd, so a flipped bit in it may go unnoticed.
    checks:
      - name: kills
        claim: A killed member keeps every write that it has acknowledged
        command: .ci/shipped .ci/bin kill --times 100 --seed 7
        work: {kills: 'survived (\d+) kills', writes: '(\d+) writes survived'}
      - name: power-cuts
        claim: Power cuts lose no acknowledged write on ext4, XFS and btrfs
        command: .ci/shipped .ci/test soak --test end-to-end soak_power_cuts_on --no-capture
        needs: *tools
        work: {cuts: 'survived (\d+) power cuts', writes: '(\d+) writes survived'}
      - name: power-cut-controls
        claim: The same cuts do lose writes that were not synced, so that check can fail
        command: .ci/shipped .ci/test soak --test end-to-end power_cuts_without_fsync power_cut_keeps_flushed_blocks
        needs: *tools
        work: *tests
      - name: bit-flips
        claim: A flipped bit in a file with checksums is detected or harmless
        command: .ci/bin flips --flips 10000
        work: {flips: '^(\d+) flips, seed'}
      - name: stalls
        claim: Members stay correct while their threads are suspended
        command: ".ci/shipped .ci/test soak --test end-to-end stalls::"
        needs: *tools
        work: *tests
      - name: archive
        claim: The [continuous backup](../guides/archive.md) survives kills, outages of its storage and the promotion of a standby
        command: ".ci/shipped .ci/test soak --test end-to-end archive::"
        needs: *tools
        work: *tests

  - title: Overload and hostile input
    authors: Ours
    text: |
      These checks try to crash a member, exhaust its memory or bypass its access control.
    checks:
      - name: memory
        claim: A member stays within its memory limit, and serves the workloads that etcd serves within that limit
        command: ".ci/shipped .ci/test soak --test end-to-end memory:: -- --skip memory::vm"
        needs: *tools
        work: *tests
      - name: vm-memory
        claim: A member withstands bursts in 256 MiB under cgroup v2, with 16 processors
        command: .ci/shipped .ci/test soak --test end-to-end memory::vm
        needs: *tools
        work: *tests
      - name: attacks
        claim: The known [attacks](../../crates/check/end-to-end/attacks.md) fail
        command: ".ci/shipped .ci/test soak --test end-to-end attacks::"
        needs: *tools
        work: *tests
      - name: fuzz
        claim: No generated input makes a parser panic, hang or exhaust memory
        command: .ci/fuzz 30
        needs: [a C++ compiler]
        work: {inputs: '^Done (\d+) runs', targets: '^Done \d+ runs'}

  - title: Simulation and models
    authors: Ours
    text: |
      These run Mainstay's real code against a simulated network, disk and clock, or through every state of a small scenario. A *seed* is one random run. To show that the checks can fail, we plant bugs that they must find.
    checks:
      - name: simulator
        claim: Clusters stay correct during five simulated minutes of faults per seed
        # These seeds must be enough for the rarest bug in crates/check/sim/BUGS.md.
        command: .ci/bin sim --seeds 0..1500 --threads all
        work: {seeds: '^(\d+) seeds in '}
      - name: planted-bugs
        claim: The simulator finds every [planted bug](../../crates/check/sim/BUGS.md)
        command: .ci/test basic soak_simulation_catches_every_planted_bug --run-ignored all --no-capture
        needs: [cargo-nextest]
        work: {bugs: 'caught all (\d+) planted bugs'}
      - name: raft-model
        claim: Mainstay's additions to Raft are safe in [small scenarios](../../crates/check/raft-model/raft-model.md)
        command: .ci/test basic -E 'package(mainstay-raft-model)' --run-ignored all --no-capture
        needs: [cargo-nextest]
        work: &states {states: 'checked (\d+) states'}
      - name: supervisor-model
        claim: The [supervisor](../design/hosts.md#the-model), which replaces failed members, keeps a cluster of three safe through any three faults of its model
        command: MAINSTAY_SOAK=1 .ci/test basic satisfy_all_properties --no-capture
        needs: [cargo-nextest]
        work: *states
      - name: loom
        claim: The model checker loom finds no race in the [protocols between threads](../design/writes.md#protocols-between-threads)
        command: MAINSTAY_SOAK=1 .ci/test basic -E 'package(mainstay-sync)'
        needs: [cargo-nextest]
        work: *tests
      - name: planted-races
        claim: Loom finds every planted race
        command: .ci/sync-bugs
        work: {detections: '^found '}
      - name: memory-seeds
        claim: The [memory budget](../design/memory.md#how-it-is-checked) keeps its promises to simulated clients
        command: MAINSTAY_SOAK=1 cargo test -p mainstay-connections --lib budget_keeps -- --nocapture
        work: {seeds: '^ +seeds: (\d+),'}
      - name: planted-memory-bugs
        claim: The simulation of the memory budget finds every planted bug
        command: .ci/memory-bugs
        work: {detections: '^found '}

  - title: Plain hosts
    authors: Ours
    text: |
      These follow the README and the [cluster](../guides/cluster.md) and [TLS](../guides/tls.md) guides in Debian containers.
    checks:
      - name: packages
        claim: The tarball and the packages replace Debian's etcd, and the image runs kubeadm's manifest
        command: .ci/shipped .ci/packages amd64
        needs: &hosts [root, Debian, micromamba]
        work: {assertions: '^ok: '}
      - name: hosts-chores
        claim: Routine changes to a cluster lose no write, even if the command is killed at each step
        command: .ci/hosts chores
        needs: [root, Debian, micromamba, Python]
        work: &assertions {assertions: '^\[\d+ s\] ok: ', scenarios: '^\[\d+ s\] passed: '}
      - name: hosts-disasters
        claim: Lost hosts and data are recovered, even if the command is killed at each step
        command: .ci/hosts disasters
        needs: *hosts
        work: *assertions
      - name: hosts-restores
        claim: Mistaken restores stop no member, drills are harmless, and hosts that hang block nothing
        command: .ci/shipped .ci/hosts restores accidents hangs archive
        needs: *hosts
        work: *assertions
      - name: hosts-undo
        claim: A restore, its abort and the way back end with the intended data, even if they are killed at each step
        command: .ci/hosts kills
        needs: *hosts
        work: *assertions
      - name: hosts-recoveries
        claim: The recovery of a quorum keeps the latest survivor's writes, and can be aborted, or killed at each step
        command: .ci/hosts recoveries
        needs: *hosts
        work: *assertions
      - name: hosts-mistakes
        claim: An administrator's mistakes lose no data
        command: .ci/shipped .ci/hosts mistakes
        needs: *hosts
        work: *assertions
      - name: hosts-emergencies
        claim: Emergency procedures work, and hosts that return do no harm
        command: .ci/shipped .ci/hosts returns emergencies
        needs: *hosts
        work: *assertions
      - name: hosts-variants
        claim: The guides work with IPv6, host names, Ansible, upstream etcd and existing units
        command: .ci/shipped .ci/hosts ipv6 names ansible upstream own_units
        needs: *hosts
        work: *assertions

  - title: Operator and Helm chart
    authors: Ours, on real Kubernetes
    text: |
      These scenarios run on hosts with kubeadm 1.34, kubelets and containerd. They need cgroup v1. The operator gets only fixes, so most of its checks are repeated only if its own code has changed.
    checks:
      - name: chart
        claim: The Helm chart keeps writes across resizing, upgrades and restores
        command: .ci/shipped .ci/test operator helm_chart_keeps
        needs: &kubeadm [root, Debian, Go, micromamba, curl and iproute2, a kernel for kubeadm hosts]
        work: &scenarios {scenarios: '\bPASSED '}
      - name: chart-bitnami
        claim: The chart replaces Bitnami's
        command: .ci/shipped .ci/test operator helm_chart_replaces
        needs: *kubeadm
        work: *scenarios
      - name: one-host
        claim: A kubeadm cluster migrates from etcd 3.5, is restored, reboots and migrates back
        command: .ci/shipped .ci/test operator one_host
        needs: *kubeadm
        work: *scenarios
      - name: kubeadm-archive
        claim: Undoing a deletion and `kubeadm upgrade` work without the operator
        command: .ci/shipped .ci/test operator archive_without_operator
        needs: *kubeadm
        work: *scenarios
      - name: objects
        claim: "`etcdctl` decodes Kubernetes' objects as the API server does"
        command: .ci/shipped .ci/test operator objects_of_kubernetes
        needs: *kubeadm
        work: *scenarios
      - name: prediction
        claim: A restore's summary predicts what the controllers and the kubelet then do
        command: .ci/shipped .ci/test operator summary_of_restore
        needs: *kubeadm
        work: *scenarios
      - name: three-hosts
        claim: Three hosts survive a rollout, encryption and a restore
        command: .ci/shipped .ci/test operator three_hosts
        needs: *kubeadm
        work: *scenarios
        repeat_if_changed: &operator
          - crates/check/kubeadm-testbed/src
          - crates/check/kubeadm-testbed/tests
          - crates/operator/etcd-admin
          - crates/operator/kubeadm
          - crates/operator/local-host
          - crates/operator/operator
          - crates/operator/operator-plan
          - crates/operator/restore
          - deploy/mainstay-operator.yaml
      - name: archive-and-keys
        claim: A restore reaches back to before a rotation of the encryption keys
        command: .ci/shipped .ci/test operator archive_and_keys
        needs: *kubeadm
        work: *scenarios
        repeat_if_changed: *operator
      - name: undo-encryption
        claim: Going back after a restore brings the encryption keys back, and works on three nodes
        command: .ci/shipped .ci/test operator going_back go_back
        needs: *kubeadm
        work: *scenarios
        repeat_if_changed: *operator
      - name: rollouts-killed
        claim: Rollouts lose no write while hosts fail and the operator is killed at each step
        # This test and the next have twins without kills, which make the same assertions.
        command: .ci/test operator rollouts_and_faults_killed
        needs: *kubeadm
        work: *scenarios
        repeat_if_changed: *operator
      - name: keys-killed
        claim: Secrets stay readable across key rotations, a restore and a lost host, while the operator is killed at each step
        command: .ci/test operator keys_and_recovery_killed
        needs: *kubeadm
        work: *scenarios
        repeat_if_changed: *operator
      - name: secrets
        claim: 10,000 Secrets are encrypted and stay readable, while the operator is killed ten times
        command: .ci/shipped .ci/test operator many_secrets_are_encrypted_and
        needs: *kubeadm
        work: *scenarios
        repeat_if_changed: *operator

  - title: Other tests and benchmarks
    authors: Ours
    text: |
      The tests of every change run again, with more random cases, and with those that are too slow for every change.
    checks:
      - name: other-integration
        claim: The remaining tests of running binaries pass
        command: ".ci/shipped .ci/test soak --test end-to-end -- --skip vm::power_cuts --skip long_run:: --skip endurance:: --skip mixed:: --skip swap:: --skip archive:: --skip memory:: --skip stalls:: --skip attacks:: --skip go_clients:: --skip node_client:: --skip python_client:: --skip rust_client:: --skip client_faults:: --skip raft_oracle:: --skip packages:: --skip attributed_to_cpu_limit"
        needs: *tools
        work: *tests
      - name: endurance
        claim: Memory, threads, descriptors, files and metrics level off while the members' clocks advance by 30 days
        # A preloaded library moves the clocks, which the static binaries of a release would ignore.
        command: ".ci/test soak --test end-to-end endurance:: --no-capture"
        needs: *tools
        work: {days: '(\d+) days in \d+ rounds', bases: '(\d+) new bases'}
      - name: cpu-limit
        claim: If a CPU limit delays a request, the diagnosis names that limit
        command: .ci/shipped .ci/test soak --test end-to-end attributed_to_cpu_limit
        needs: [root, Debian, Go, micromamba, cgroup v1]
        work: *tests
      - name: crates
        claim: The remaining tests of all libraries pass
        command: .ci/test soak -E 'not (binary(end-to-end) + package(mainstay-raft-model) + package(mainstay-sync))' -- --skip satisfy_all_properties --skip simulation_catches --skip budget_keeps
        needs: *tools
        work: *tests
      - name: library
        claim: The libraries work without their optional features
        command: cargo test --locked -p mainstay-embed -p mainstay-archive-store
        work: {tests: '^test result: ok\. (\d+) passed'}
      - name: bench
        claim: The benchmarks of [the performance page](../reference/performance.md) run to completion; they set no threshold
        # This comes last, because it rewrites documents, which must be committed before the next check.
        command: .ci/shipped .ci/bench
        needs: *tools
        work: {sections: '^# section .* took '}
