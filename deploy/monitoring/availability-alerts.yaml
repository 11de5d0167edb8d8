# Prometheus alert rules for installations without etcd's mixin, which has similar ones. They assume
# that the name of the job contains "etcd".
groups:
- name: mainstay-availability
  rules:
  - alert: EtcdMemberDown
    expr: up{job=~".*etcd.*"} == 0
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.instance }} cannot be scraped.'
      description: Run etcdctl doctor and see the finding "member-down".
  - alert: EtcdNoLeader
    expr: etcd_server_has_leader == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.instance }} has no leader.'
      description: See "no leader" in docs/guides/troubleshooting.md.
  - alert: EtcdAlarm
    expr: etcd_debugging_server_alarms > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: '{{ $labels.instance }} rejects writes because of a {{ $labels.alarm_type }} alarm.'
      description: Run etcdctl doctor and see the finding "alarm".
