# Alert rules for one Tenure cluster. docs/operate/monitor.md gives the first step for each alert.
groups:
  - name: tenure
    rules:
      - alert: FlowsDoNotRun
        for: 5m
        expr: 'sum(max by (state) (tenure_cluster_flows{state=~"pending|starting|waiting|unknown"})) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Flows should be running but are not: {{ $value }}'
      - alert: ClusterDegraded
        for: 5m
        expr: 'max(tenure_cluster_complaints) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'The cluster reports a problem; run `tenure cluster status`'
      - alert: NoServer
        for: 1m
        expr: 'absent(tenure_cluster_nodes)'
        labels: { severity: critical }
        annotations:
          summary: 'Prometheus cannot scrape any server'
      - alert: NoQuorum
        for: 1m
        expr: 'max(tenure_cluster_quorum) == 0'
        labels: { severity: critical }
        annotations:
          summary: 'The store accepts no writes, so flows cannot start or move'
      - alert: NoCoordinator
        for: 1m
        expr: 'sum(tenure_coordinator) != 1'
        labels: { severity: critical }
        annotations:
          summary: 'The cluster has {{ $value }} coordinators instead of one'
      - alert: NodeWithoutSession
        for: 1m
        expr: 'tenure_session_live == 0'
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} has no live session'
      # Replace 3 with the number of nodes that you run.
      - alert: NodeMissing
        for: 5m
        expr: 'max(tenure_cluster_nodes) < 3'
        labels: { severity: warning }
        annotations:
          summary: 'The cluster has only {{ $value }} nodes'
      - alert: NodeNotScraped
        for: 5m
        expr: 'up{job="tenure"} == 0'
        labels: { severity: warning }
        annotations:
          summary: 'Prometheus cannot scrape {{ $labels.instance }}'
      - alert: StoreUnreachable
        for: 1m
        expr: 'tenure_store_up == 0'
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} cannot reach the store'
      - alert: StoreSlow
        for: 10m
        expr: 'histogram_quantile(0.99, sum by (instance, le) (rate(tenure_store_request_duration_seconds_bucket{operation="lease"}[5m]))) > 0.5'
        labels: { severity: warning }
        annotations:
          summary: 'The store is slow to renew the session of {{ $labels.instance }}'
      - alert: CommitsSlow
        for: 10m
        expr: 'histogram_quantile(0.99, sum by (instance, le) (rate(tenure_commit_duration_seconds_bucket[5m]))) > 5'
        labels: { severity: warning }
        annotations:
          summary: 'Sinks are slow to commit the records of {{ $labels.instance }}'
      - alert: OpenFilesNearLimit
        for: 5m
        expr: 'process_open_fds{job="tenure"} / process_max_fds{job="tenure"} > 0.9'
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} is close to its open file limit'
      - alert: CatalogNotRead
        for: 5m
        expr: 'min by (catalog) (tenure_catalog_read_age_seconds) > 300'
        labels: { severity: warning }
        annotations:
          summary: 'Catalog {{ $labels.catalog }} cannot be read'
      - alert: CatalogNeedsApproval
        expr: 'max by (catalog) (tenure_catalog_held) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Catalog {{ $labels.catalog }} is waiting for approval'
      - alert: RecordsRejected
        expr: 'increase(tenure_records_rejected_total[10m]) > 0'
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} has rejected records'
      - alert: RecordsMissing
        expr: 'max(tenure_cluster_data_problems{reason="records_missing"}) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Flows have lost records in the last 24 hours: {{ $value }}'
      - alert: DataProblem
        for: 5m
        expr: 'max by (reason) (tenure_cluster_data_problems{reason!="records_missing"}) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Flows have the data problem {{ $labels.reason }}: {{ $value }}'
      - alert: FlowNotice
        for: 15m
        expr: 'max by (kind) (tenure_cluster_flow_problems{reason="notice"}) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Flows have the notice {{ $labels.kind }}: {{ $value }}'
      # Each start, move and takeover leaves a flow without a standby for a few seconds.
      - alert: StandbyMissing
        for: 10m
        expr: 'max(tenure_cluster_standbys_wanted - tenure_cluster_standbys_ready) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Flows have no ready standby: {{ $value }}'
      - alert: BacklogOld
        for: 1m
        expr: 'tenure_backlog_age_seconds > 300'
        labels: { severity: warning }
        annotations:
          summary: 'Records on {{ $labels.instance }} have waited {{ $value | humanizeDuration }} for their sink'
      - alert: BacklogNearlyFull
        for: 30s
        expr: 'tenure_backlog_full_in_seconds < 900'
        labels: { severity: critical }
        annotations:
          summary: 'A backlog on {{ $labels.instance }} will be full in {{ $value | humanizeDuration }}'
      - alert: RecordsDropped
        expr: 'increase(tenure_records_dropped_total[10m]) > 0'
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} has dropped records of live feeds'
      - alert: SpoolFailing
        for: 1m
        expr: 'tenure_spool_failing == 1'
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} cannot write its spool, and keeps backlogs only in memory'
      # Most damage is found at startup, so Prometheus may never see the counter at 0.
      - alert: SpoolDamaged
        expr: 'increase(tenure_spool_damaged_bytes_total[10m]) > 0 or (tenure_spool_damaged_bytes_total > 0 and time() - process_start_time_seconds < 600)'
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} has found damage in its spool'

  # These rules need `--metric-labels customer` on every node. Most of them raise one alert for each customer.
  - name: tenure-customers
    rules:
      # Add up the states first, because a failing flow alternates between waiting and starting.
      - alert: CustomerFlowsDoNotRun
        for: 5m
        expr: 'max by (customer, overflow) (sum by (instance, customer, overflow) (tenure_cluster_labelled_flows{state=~"pending|starting|waiting|unknown"})) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Flows of {{ if $labels.customer }}customer {{ $labels.customer }}{{ else if $labels.overflow }}customers above the label limit{{ else }}no customer{{ end }} are not running: {{ $value }}'
      # Replace 900 with the longest silence, in seconds, that is normal for your feeds.
      - alert: CustomerFeedStale
        for: 1m
        expr: 'max by (customer, overflow) (tenure_labelled_stalest_feed_age_seconds) > 900'
        labels: { severity: warning }
        annotations:
          summary: 'A feed of {{ if $labels.customer }}customer {{ $labels.customer }}{{ else if $labels.overflow }}customers above the label limit{{ else }}no customer{{ end }} has sent no record for {{ $value | humanizeDuration }}'
      - alert: CustomerRecordsRejected
        expr: 'sum by (customer, overflow) (increase(tenure_labelled_records_rejected_total[10m])) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Records of {{ if $labels.customer }}customer {{ $labels.customer }}{{ else if $labels.overflow }}customers above the label limit{{ else }}no customer{{ end }} were rejected'
      - alert: CustomerDataProblem
        for: 1m
        expr: 'max by (customer, overflow, reason) (tenure_cluster_labelled_data_problems) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Flows of {{ if $labels.customer }}customer {{ $labels.customer }}{{ else if $labels.overflow }}customers above the label limit{{ else }}no customer{{ end }} have the data problem {{ $labels.reason }}: {{ $value }}'
      - alert: MetricLabelsOverflow
        for: 15m
        expr: 'count(tenure_cluster_labelled_flows{overflow="true"} or tenure_labelled_stalest_feed_age_seconds{overflow="true"}) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'Some customers have no metrics of their own; raise --metric-label-limit or shorten their labels'
