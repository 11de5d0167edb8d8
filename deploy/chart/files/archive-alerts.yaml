# Prometheus alert rules for members with --archive-url (docs/guides/archive.md). They assume that
# the `job` label identifies the cluster. etcdctl archive status and etcdctl doctor report the same
# problems, without the delays that these rules add for scrapes and restarts.
groups:
- name: mainstay-archive
  rules:
  - alert: EtcdArchiveBehind
    # Only the member that writes the archive reads it back, so its result takes precedence.
    expr: >-
      time() - (
      max by (job) (mainstay_archive_restorable_timestamp_seconds and mainstay_archive_active == 1)
      or max by (job) (mainstay_archive_restorable_timestamp_seconds)
      ) > 120
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: Recent writes of {{ $labels.job }} are not known to be restorable.
      description: Run etcdctl archive status, and search the members' logs for "archive".
  - alert: EtcdArchiveAbsent
    expr: >-
      group by (job) (last_over_time(mainstay_archive_restorable_timestamp_seconds[7d]))
      unless group by (job) (mainstay_archive_restorable_timestamp_seconds)
      or absent(mainstay_archive_restorable_timestamp_seconds)
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: No member of {{ or $labels.job "any cluster" }} reports an archive.
      description: The members that write it are down, or no longer have --archive-url set.
  - alert: EtcdArchiveConflict
    expr: max by (job) (mainstay_archive_conflict) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Another timeline in the archive of {{ $labels.job }} blocks a restore with --latest.
      description: Run etcdctl archive status. Prune an abandoned timeline, or give another cluster its own URL.
  - alert: EtcdArchiveBaseOld
    expr: time() - max by (job) (mainstay_archive_base_timestamp_seconds) > 2 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: The archive of {{ $labels.job }} has had no new base for two days, so it keeps growing.
      description: Search the members' logs for "failed to write a base".
  - alert: EtcdArchiveNotVerified
    expr: >-
      time() - (max by (job) (mainstay_archive_verified_timestamp_seconds) > 0) > 3 * 86400
      or (
      time() - (max by (job) (mainstay_archive_oldest_base_timestamp_seconds) > 0) > 86400
      and max by (job) (mainstay_archive_verified_timestamp_seconds) == 0
      )
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: A verification of the archive of {{ $labels.job }} is overdue.
      description: Run etcdctl archive verify.
