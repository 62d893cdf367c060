# Tests of alerts.yaml. `cargo xtask deploy` runs them with `promtool test rules`.
rule_files:
  - alerts.yaml
evaluation_interval: 1m

tests:
  - name: a failing flow alerts only its own customer, and is counted once although two servers report it
    interval: 1m
    input_series:
      - series: 'tenure_cluster_labelled_flows{instance="a", customer="acme", state="waiting", reason="source_closed"}'
        values: '1 stale 1 stale 1 stale 1 stale'
      - series: 'tenure_cluster_labelled_flows{instance="a", customer="acme", state="starting", reason="source_closed"}'
        values: '_ 1 stale 1 stale 1 stale stale'
      - series: 'tenure_cluster_labelled_flows{instance="b", customer="acme", state="waiting", reason="source_closed"}'
        values: '1 stale 1 stale 1 stale 1 stale'
      - series: 'tenure_cluster_labelled_flows{instance="b", customer="acme", state="starting", reason="source_closed"}'
        values: '_ 1 stale 1 stale 1 stale stale'
      - series: 'tenure_cluster_labelled_flows{instance="a", customer="globex", state="running"}'
        values: '3x10'
      - series: 'tenure_cluster_labelled_flows{instance="a", customer="globex", state="suspended"}'
        values: '3x10'
    alert_rule_test:
      - eval_time: 4m
        alertname: CustomerFlowsDoNotRun
        exp_alerts: []
      - eval_time: 6m
        alertname: CustomerFlowsDoNotRun
        exp_alerts:
          - exp_labels: { severity: warning, customer: acme }
            exp_annotations: { summary: 'Flows of customer acme are not running: 1' }
      - eval_time: 7m
        alertname: CustomerFlowsDoNotRun
        exp_alerts: []
      - eval_time: 10m
        alertname: MetricLabelsOverflow
        exp_alerts: []

  - name: flows above the label limit still raise alerts
    interval: 1m
    input_series:
      - series: 'tenure_cluster_labelled_flows{instance="a", overflow="true", state="waiting"}'
        values: '2x20'
      - series: 'tenure_cluster_labelled_flows{instance="a", state="waiting"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 16m
        alertname: CustomerFlowsDoNotRun
        exp_alerts:
          - exp_labels: { severity: warning, overflow: "true" }
            exp_annotations: { summary: 'Flows of customers above the label limit are not running: 2' }
          - exp_labels: { severity: warning }
            exp_annotations: { summary: 'Flows of no customer are not running: 1' }
      - eval_time: 16m
        alertname: MetricLabelsOverflow
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: 'Some customers have no metrics of their own; raise --metric-label-limit or shorten their labels' }

  - name: one stale feed on one node is enough
    interval: 1m
    input_series:
      - series: 'tenure_labelled_stalest_feed_age_seconds{instance="a", customer="acme"}'
        values: '0+60x20'
      - series: 'tenure_labelled_stalest_feed_age_seconds{instance="b", customer="acme"}'
        values: '1x20'
      - series: 'tenure_labelled_stalest_feed_age_seconds{instance="a", customer="globex"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 15m
        alertname: CustomerFeedStale
        exp_alerts: []
      - eval_time: 17m
        alertname: CustomerFeedStale
        exp_alerts:
          - exp_labels: { severity: warning, customer: acme }
            exp_annotations: { summary: 'A feed of customer acme has sent no record for 17m 0s' }

  - name: new rejected records raise an alert, but a move or a restart does not
    interval: 1m
    input_series:
      - series: 'tenure_labelled_records_rejected_total{instance="a", customer="acme"}'
        values: '0 0 0 4x20'
      - series: 'tenure_labelled_records_rejected_total{instance="a", customer="globex"}'
        values: '9 9 9 0x20'
      - series: 'tenure_labelled_records_rejected_total{instance="b", customer="globex"}'
        values: '_ _ 0x20'
      - series: 'tenure_records_rejected_total{instance="a"}'
        values: '0 0 0 4x20'
    alert_rule_test:
      - eval_time: 5m
        alertname: CustomerRecordsRejected
        exp_alerts:
          - exp_labels: { severity: warning, customer: acme }
            exp_annotations: { summary: 'Records of customer acme were rejected' }
      - eval_time: 5m
        alertname: RecordsRejected
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: 'a has rejected records' }
      - eval_time: 15m
        alertname: CustomerRecordsRejected
        exp_alerts: []
      - eval_time: 15m
        alertname: RecordsRejected
        exp_alerts: []

  - name: a cluster that is healthy for ten minutes and then fails
    interval: 1m
    input_series:
      - series: 'tenure_cluster_flows{instance="a", state="waiting"}'
        values: '0x10 2x10'
      - series: 'tenure_cluster_flows{instance="a", state="running"}'
        values: '5x10 3x10'
      - series: 'tenure_cluster_complaints{instance="a"}'
        values: '0x10 1x10'
      - series: 'tenure_cluster_quorum{instance="a"}'
        values: '1x10 0x10'
      - series: 'tenure_coordinator{instance="a"}'
        values: '1x10 0x10'
      - series: 'tenure_session_live{instance="a"}'
        values: '1x10 0x10'
      - series: 'tenure_cluster_nodes{instance="a"}'
        values: '3x10 2x10'
      - series: 'tenure_store_up{instance="a"}'
        values: '1x10 0x10'
      - series: 'process_open_fds{instance="a", job="tenure"}'
        values: '10x10 95x10'
      - series: 'process_max_fds{instance="a", job="tenure"}'
        values: '100x10 100x10'
      - series: 'tenure_catalog_read_age_seconds{instance="a", catalog="c"}'
        values: '5x10 400x10'
      - series: 'tenure_catalog_held{instance="a", catalog="c"}'
        values: '0x10 7x10'
    promql_expr_test:
      - eval_time: 10m
        expr: ALERTS
        exp_samples: []
    alert_rule_test:
      - eval_time: 20m
        alertname: FlowsDoNotRun
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: 'Flows should be running but are not: 2' }
      - eval_time: 20m
        alertname: ClusterDegraded
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: 'The cluster reports a problem; run `tenure cluster status`' }
      - eval_time: 20m
        alertname: NoQuorum
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: 'The store accepts no writes, so flows cannot start or move' }
      - eval_time: 20m
        alertname: NoCoordinator
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: 'The cluster has 0 coordinators instead of one' }
      - eval_time: 20m
        alertname: NodeWithoutSession
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: 'a has no live session' }
      - eval_time: 20m
        alertname: NodeMissing
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: 'The cluster has only 2 nodes' }
      - eval_time: 20m
        alertname: StoreUnreachable
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: 'a cannot reach the store' }
      - eval_time: 20m
        alertname: OpenFilesNearLimit
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, job: tenure }
            exp_annotations: { summary: 'a is close to its open file limit' }
      - eval_time: 20m
        alertname: CatalogNotRead
        exp_alerts:
          - exp_labels: { severity: warning, catalog: c }
            exp_annotations: { summary: 'Catalog c cannot be read' }
      - eval_time: 20m
        alertname: CatalogNeedsApproval
        exp_alerts:
          - exp_labels: { severity: warning, catalog: c }
            exp_annotations: { summary: 'Catalog c is waiting for approval' }

  - name: the only server stops responding
    interval: 1m
    input_series:
      - series: 'tenure_cluster_nodes{instance="a"}'
        values: '3 3 stale'
      - series: 'up{instance="a", job="tenure"}'
        values: '1 1 0x10'
    alert_rule_test:
      - eval_time: 1m
        alertname: NoServer
        exp_alerts: []
      - eval_time: 8m
        alertname: NoServer
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: 'Prometheus cannot scrape any server' }
      - eval_time: 8m
        alertname: NodeNotScraped
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, job: tenure }
            exp_annotations: { summary: 'Prometheus cannot scrape a' }

  - name: only the slow node raises latency alerts
    interval: 1m
    input_series:
      - series: 'tenure_commit_duration_seconds_bucket{instance="a", le="0.1"}'
        values: '0+50x20'
      - series: 'tenure_commit_duration_seconds_bucket{instance="a", le="10"}'
        values: '0+100x20'
      - series: 'tenure_commit_duration_seconds_bucket{instance="a", le="+Inf"}'
        values: '0+100x20'
      - series: 'tenure_commit_duration_seconds_bucket{instance="b", le="0.1"}'
        values: '0+100x20'
      - series: 'tenure_commit_duration_seconds_bucket{instance="b", le="10"}'
        values: '0+100x20'
      - series: 'tenure_commit_duration_seconds_bucket{instance="b", le="+Inf"}'
        values: '0+100x20'
      - series: 'tenure_store_request_duration_seconds_bucket{instance="a", operation="lease", le="0.1"}'
        values: '0+50x20'
      - series: 'tenure_store_request_duration_seconds_bucket{instance="a", operation="lease", le="1"}'
        values: '0+100x20'
      - series: 'tenure_store_request_duration_seconds_bucket{instance="a", operation="lease", le="+Inf"}'
        values: '0+100x20'
      - series: 'tenure_store_request_duration_seconds_bucket{instance="b", operation="lease", le="0.1"}'
        values: '0+100x20'
      - series: 'tenure_store_request_duration_seconds_bucket{instance="b", operation="lease", le="1"}'
        values: '0+100x20'
      - series: 'tenure_store_request_duration_seconds_bucket{instance="b", operation="lease", le="+Inf"}'
        values: '0+100x20'
    alert_rule_test:
      - eval_time: 15m
        alertname: CommitsSlow
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: 'Sinks are slow to commit the records of a' }
      - eval_time: 15m
        alertname: StoreSlow
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: 'The store is slow to renew the session of a' }

  - name: a long outage of a sink alerts before records are dropped, and a short one does not alert
    interval: 1m
    input_series:
      - series: 'tenure_backlog_age_seconds{instance="a"}'
        values: '0+60x20'
      - series: 'tenure_backlog_age_seconds{instance="b"}'
        values: '0x6 30 0x12'
      - series: 'tenure_backlog_full_in_seconds{instance="a"}'
        values: 'Inf 1140-60x19'
      - series: 'tenure_backlog_full_in_seconds{instance="b"}'
        values: 'Inf Inf Inf Inf Inf Inf Inf 600 Inf'
      - series: 'tenure_records_dropped_total{instance="a"}'
        values: '0x20 50x15'
      - series: 'tenure_records_dropped_total{instance="b"}'
        values: '0x35'
    alert_rule_test:
      - eval_time: 5m
        alertname: BacklogOld
        exp_alerts: []
      - eval_time: 7m
        alertname: BacklogOld
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: 'Records on a have waited 7m 0s for their sink' }
      - eval_time: 5m
        alertname: BacklogNearlyFull
        exp_alerts: []
      - eval_time: 7m
        alertname: BacklogNearlyFull
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: 'A backlog on a will be full in 13m 0s' }
      - eval_time: 21m
        alertname: RecordsDropped
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: 'a has dropped records of live feeds' }
      - eval_time: 32m
        alertname: RecordsDropped
        exp_alerts: []

  - name: problems of the spool alert, including damage that was found before the first scrape
    interval: 1m
    input_series:
      - series: 'tenure_spool_failing{instance="a"}'
        values: '0x30'
      - series: 'tenure_spool_failing{instance="b"}'
        values: '1x30'
      - series: 'process_start_time_seconds{instance="a"}'
        values: '0x30'
      - series: 'process_start_time_seconds{instance="b"}'
        values: '0x30'
      - series: 'tenure_spool_damaged_bytes_total{instance="a"}'
        values: '4096x30'
      - series: 'tenure_spool_damaged_bytes_total{instance="b"}'
        values: '0x15 4096x14'
    alert_rule_test:
      - eval_time: 2m
        alertname: SpoolFailing
        exp_alerts:
          - exp_labels: { severity: warning, instance: b }
            exp_annotations: { summary: 'b cannot write its spool, and keeps backlogs only in memory' }
      - eval_time: 2m
        alertname: SpoolDamaged
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: 'a has found damage in its spool' }
      - eval_time: 17m
        alertname: SpoolDamaged
        exp_alerts:
          - exp_labels: { severity: warning, instance: b }
            exp_annotations: { summary: 'b has found damage in its spool' }
      - eval_time: 28m
        alertname: SpoolDamaged
        exp_alerts: []

  - name: each data problem has its own alert, is counted once although two servers report it, and ends when it clears
    interval: 1m
    input_series:
      - series: 'tenure_cluster_data_problems{instance="a", reason="records_missing"}'
        values: '0 2x19'
      - series: 'tenure_cluster_data_problems{instance="b", reason="records_missing"}'
        values: '0 2x19'
      - series: 'tenure_cluster_data_problems{instance="a", reason="rejected_waiting"}'
        values: '1x9 0x10'
      - series: 'tenure_cluster_data_problems{instance="a", reason="lagging"}'
        values: '0x4 1 1 1 0x12'
      - series: 'tenure_cluster_labelled_data_problems{instance="a", customer="acme", reason="records_missing"}'
        values: '_ 2x19'
      - series: 'tenure_cluster_labelled_data_problems{instance="b", customer="acme", reason="records_missing"}'
        values: '_ 2x19'
      - series: 'tenure_cluster_labelled_data_problems{instance="a", customer="acme", reason="rejected_waiting"}'
        values: '1x9 stale'
    alert_rule_test:
      - eval_time: 0m
        alertname: RecordsMissing
        exp_alerts: []
      - eval_time: 1m
        alertname: RecordsMissing
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: 'Flows have lost records in the last 24 hours: 2' }
      - eval_time: 7m
        alertname: DataProblem
        exp_alerts:
          - exp_labels: { severity: warning, reason: rejected_waiting }
            exp_annotations: { summary: 'Flows have the data problem rejected_waiting: 1' }
      - eval_time: 11m
        alertname: DataProblem
        exp_alerts: []
      - eval_time: 3m
        alertname: CustomerDataProblem
        exp_alerts:
          - exp_labels: { severity: warning, customer: acme, reason: records_missing }
            exp_annotations: { summary: 'Flows of customer acme have the data problem records_missing: 2' }
          - exp_labels: { severity: warning, customer: acme, reason: rejected_waiting }
            exp_annotations: { summary: 'Flows of customer acme have the data problem rejected_waiting: 1' }
      - eval_time: 11m
        alertname: CustomerDataProblem
        exp_alerts:
          - exp_labels: { severity: warning, customer: acme, reason: records_missing }
            exp_annotations: { summary: 'Flows of customer acme have the data problem records_missing: 2' }

  - name: each kind of notice has its own alert, and is counted once although two servers report it
    interval: 1m
    input_series:
      - series: 'tenure_cluster_flow_problems{instance="a", kind="unlogged_table", reason="notice"}'
        values: '2x19'
      - series: 'tenure_cluster_flow_problems{instance="b", kind="unlogged_table", reason="notice"}'
        values: '2x19'
      - series: 'tenure_cluster_flow_problems{instance="a", kind="out_of_order", reason="notice"}'
        values: '1x19'
      - series: 'tenure_cluster_flow_problems{instance="a", kind="old_snapshot", reason="notice"}'
        values: '1x9 stale'
      - series: 'tenure_cluster_flow_problems{instance="a", kind="quiet", reason="quiet"}'
        values: '1x19'
    alert_rule_test:
      - eval_time: 9m
        alertname: FlowNotice
        exp_alerts: []
      - eval_time: 16m
        alertname: FlowNotice
        exp_alerts:
          - exp_labels: { severity: warning, kind: unlogged_table }
            exp_annotations: { summary: 'Flows have the notice unlogged_table: 2' }
          - exp_labels: { severity: warning, kind: out_of_order }
            exp_annotations: { summary: 'Flows have the notice out_of_order: 1' }

  - name: only a lasting lack of standbys raises an alert, and is counted once although two servers report it
    interval: 1m
    input_series:
      - series: 'tenure_cluster_standbys_wanted{instance="a"}'
        values: '5x29'
      - series: 'tenure_cluster_standbys_wanted{instance="b"}'
        values: '5x29'
      - series: 'tenure_cluster_standbys_ready{instance="a"}'
        values: '0 5x4 3x14 5x8'
      - series: 'tenure_cluster_standbys_ready{instance="b"}'
        values: '0 5x4 3x14 5x8'
    alert_rule_test:
      - eval_time: 12m
        alertname: StandbyMissing
        exp_alerts: []
      - eval_time: 18m
        alertname: StandbyMissing
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: 'Flows have no ready standby: 2' }
      - eval_time: 23m
        alertname: StandbyMissing
        exp_alerts: []
