# Prometheus alert rules: add this file to `rule_files`. docs/guides/monitoring.md shows the scrape configuration.
# Only the leader exports the status of nodes and services. The rules use `max by` so that a leader change does not start a
# new series.
groups:
  - name: orca
    rules:
      - alert: OrcaServiceDown
        expr: max by (project, service) (orca_replicas_ready) == 0 and max by (project, service) (orca_replicas_wanted) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.project }}/{{ $labels.service }} has no ready replica"
          description: "`orca why {{ $labels.project }}/{{ $labels.service }}` shows the cause."
      - alert: OrcaServiceDegraded
        expr: max by (project, service) (orca_replicas_ready) < max by (project, service) (orca_replicas_wanted)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.project }}/{{ $labels.service }} has {{ $value }} ready replicas, fewer than desired"
          description: "`orca why {{ $labels.project }}/{{ $labels.service }}` shows the cause."
      - alert: OrcaServiceErrors
        expr: >
          sum by (project, service) (rate(orca_requests_total{status="5xx"}[5m]))
          / sum by (project, service) (rate(orca_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.project }}/{{ $labels.service }} fail"
          description: "`orca logs {{ $labels.project }}/{{ $labels.service }}` shows its output."
      - alert: OrcaServiceSlow
        expr: >
          histogram_quantile(0.99, sum by (project, service, le) (rate(orca_request_duration_seconds_bucket[5m]))) > 2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency of {{ $labels.project }}/{{ $labels.service }} is above 2 s"
      - alert: OrcaProblem
        expr: max by (code, severity) (orca_health_findings) > 0
        for: 2m
        annotations:
          summary: "Orca has found a problem: {{ $labels.code }}"
          description: "`orca status` shows the cause and the fix."
      - alert: OrcaNoLeader
        expr: sum(orca_raft_is_leader) == 0 or absent(orca_raft_is_leader)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no leader: services keep running, but changes are refused"
          description: "`orca doctor` shows which servers are reachable."
      - alert: OrcaNodeLost
        expr: max by (node) (orca_node_alive) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.node }} is unreachable"
          description: "Check `orca nodes` and `orca doctor`."
      - alert: OrcaDiskFull
        expr: max by (node) (orca_node_disk_free_bytes) < 2 * 1024 ^ 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Only {{ $value | humanize1024 }}B are free on the disk of node {{ $labels.node }}"
          description: "`orca df` shows what uses the disk."
      - alert: OrcaCertificateExpires
        expr: max by (host) (orca_certificate_expiry_timestamp_seconds) - time() < 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.host }} expires in {{ $value | humanizeDuration }} and was not renewed"
          description: "`orca certs` shows the cause."
      - alert: OrcaOwnCertificateExpires
        expr: max by (project, service) (orca_service_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.project }}/{{ $labels.service }} expires in {{ $value | humanizeDuration }}"
          description: "Store a new certificate and key in the secrets that its `tls` setting names."
      # A node renews its certificate 56 hours before the expiry.
      - alert: OrcaNodeCertificateExpires
        expr: max by (node) (orca_node_certificate_expiry_timestamp_seconds) - time() < 36 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of node {{ $labels.node }} expires in {{ $value | humanizeDuration }} and was not renewed"
          description: "Check the node's clock, and look for renewal errors in its log."
      - alert: OrcaCaExpires
        expr: max by (ca) (orca_ca_certificate_expiry_timestamp_seconds) - time() < 90 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.ca }} CA expires in {{ $value | humanizeDuration }}"
      - alert: OrcaJobFailed
        expr: max by (project, service) (orca_job_last_run_success) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last run of {{ $labels.project }}/{{ $labels.service }} failed"
          description: "`orca why {{ $labels.project }}/{{ $labels.service }}` shows the cause."
      - alert: OrcaReplicaRestarts
        expr: sum by (project, service) (increase(orca_replica_restarts_total[15m])) > 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The replicas of {{ $labels.project }}/{{ $labels.service }} restart repeatedly"
          description: "`orca why {{ $labels.project }}/{{ $labels.service }}` shows the cause."
      - alert: OrcaReplicaMemoryHigh
        expr: max by (project, service) (orca_replica_memory_usage_bytes / orca_replica_memory_limit_bytes) > 0.95
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A replica of {{ $labels.project }}/{{ $labels.service }} uses {{ $value | humanizePercentage }} of its memory limit"
          description: "Raise `memory` in [service.resources], and deploy."
      - alert: OrcaNodeMemoryHigh
        expr: max by (node) (orca_node_memory_usage_bytes / orca_node_memory_bytes) > 0.95
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} uses {{ $value | humanizePercentage }} of its memory"
          description: "`orca top` shows the use of each service."
      - alert: OrcaBackupFailed
        expr: max by (project, volume) (orca_backup_failing) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last backup of {{ $labels.project }}/{{ $labels.volume }} failed, or cannot be restored"
          description: "`orca backup list` shows the cause."
      # Assumes daily backups.
      - alert: OrcaBackupOld
        expr: time() - max by (project, volume) (orca_backup_last_success_timestamp_seconds) > 2 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The newest backup of {{ $labels.project }}/{{ $labels.volume }} is {{ $value | humanizeDuration }} old"
          description: "`orca backup list` lists all backups."
      - alert: OrcaLogLinesLost
        expr: increase(orca_log_lines_lost_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.collector }} missed log lines of {{ $labels.node }}"
          description: "`orca doctor` shows the cause."
