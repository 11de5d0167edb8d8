# Alert rules of Prometheus for members with --archive-url (docs/archive.md). They take `job` for
# the label that tells clusters apart.
groups:
- name: mainstay-archive
  rules:
  - alert: EtcdArchiveBehind
    expr: min by (job) (mainstay_archive_lag_seconds) > 60
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: The archive of {{ $labels.job }} lacks the last {{ $value | humanizeDuration }}.
      description: Search the log of the members for "failed to write the archive".
  - alert: EtcdArchiveConflict
    expr: max by (job) (mainstay_archive_conflict) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: Another cluster writes to the archive of {{ $labels.job }}.
      description: etcdutl archive status lists both timelines. Stop one cluster, or give it another URL.
  - alert: EtcdArchiveBaseOld
    expr: time() - max by (job) (mainstay_archive_base_timestamp_seconds) > 2 * 86400
    for: 1h
    labels: {severity: critical}
    annotations:
      summary: The archive of {{ $labels.job }} has no base of the last two days.
      description: Search the log of the members for "failed to write a base".
  - alert: EtcdArchiveNotVerified
    expr: time() - max by (job) (mainstay_archive_verified_timestamp_seconds) > 3 * 86400
    for: 25h
    labels: {severity: warning}
    annotations:
      summary: The archive of {{ $labels.job }} was not verified for days.
      description: Run etcdutl archive verify.
