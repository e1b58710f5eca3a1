# Rule tests for promtool. In each, a label changes before the alert is due, and the alert must still fire on time.
rule_files: [../../../deploy/prometheus/alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'brickfs_set_state{volume="v",set="0",state="read-only"}', values: 1 0}
      - {series: 'brickfs_set_state{volume="v",set="0",state="stands-still"}', values: 0 1}
    promql_expr_test:
      - expr: count(ALERTS{alertname="BrickfsSetNotWritable",alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: "{}", value: 1}]
  - interval: 1m
    input_series:
      - {series: 'brickfs_problems{volume="v",cause="full",impact="read-only"}', values: 1 stale}
      - {series: 'brickfs_problems{volume="v",cause="disk-failed",impact="unavailable"}', values: _ 1}
      - {series: 'brickfs_problems{cause="no-leader",impact="degraded"}', values: 1 stale}
      - {series: 'brickfs_problems{cause="no-majority",impact="degraded"}', values: _ 1+0x5}
    alert_rule_test:
      - {alertname: BrickfsVolumeFailing, eval_time: 0m}
      - alertname: BrickfsVolumeFailing
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, volume: v}
            exp_annotations:
              summary: Some data of volume v is unreadable, unwritable or damaged
              description: "Causes: disk-failed no-majority. See 'brickctl volume status v'."
      - alertname: BrickfsClusterNotHealthy
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Raft or a node has a problem
              description: "Causes: no-majority. See 'brickctl cluster status'."
  - interval: 1m
    input_series:
      - {series: 'brickfs_heal_backlog_items{instance="a",volume="v",set="0",brick="c"}', values: 9+0x65 stale}
      - {series: 'brickfs_heal_backlog_items{instance="b",volume="v",set="0",brick="c"}', values: _x66 9+0x10}
      - {series: 'brickfs_brick_operation_errors_total{instance="a",volume="v",set="0"}', values: 0+1x4 4+0x8}
      - {series: 'brickfs_brick_operation_errors_total{instance="b",volume="v",set="0"}', values: 0+0x4 1+1x8}
    promql_expr_test:
      - expr: count(ALERTS{alertname="BrickfsHealNotShrinking",alertstate="firing"})
        eval_time: 75m
        exp_samples: [{labels: "{}", value: 1}]
      - expr: count(ALERTS{alertname="BrickfsOperationErrors",alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: "{}", value: 1}]
  - interval: 1m
    input_series:
      - {series: 'brickfs_snapshot_interval_seconds{volume="fresh"}', values: 3600+0x15}
      - {series: 'brickfs_snapshot_age_seconds{volume="fresh"}', values: 3000+60x15}
      - {series: 'brickfs_snapshot_interval_seconds{volume="old"}', values: 3600+0x15}
      - {series: 'brickfs_snapshot_age_seconds{volume="old"}', values: 7300+60x15}
      - {series: 'brickfs_snapshot_interval_seconds{volume="none"}', values: 3600+0x15}
      - {series: 'brickfs_snapshot_interval_seconds{volume="unscheduled"}', values: 0+0x15}
      - {series: 'brickfs_quota_used_bytes{volume="v",path="/a"}', values: 79 80}
      - {series: 'brickfs_quota_limit_bytes{volume="v",path="/a"}', values: 100 100}
      - {series: 'brickfs_quota_used_inodes{volume="v",path="/a"}', values: 5 5}
      - {series: 'brickfs_quota_limit_inodes{volume="v",path="/a"}', values: 0 0}
    promql_expr_test:
      - expr: count by (volume) (ALERTS{alertname="BrickfsSnapshotOverdue",alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{volume="old"}', value: 1}, {labels: '{volume="none"}', value: 1}]
      - expr: count(ALERTS{alertname="BrickfsQuotaNearlyFull",alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count(ALERTS{alertname="BrickfsQuotaNearlyFull",alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: "{}", value: 1}]
  - interval: 1m
    input_series:
      - {series: 'brickfs_mirror_age_seconds{instance="a",volume="v",mirror="late"}', values: 0+60x30}
      - {series: 'brickfs_mirror_interval_seconds{instance="a",volume="v",mirror="late"}', values: 300+0x30}
      - {series: 'brickfs_mirror_age_seconds{instance="a",volume="v",mirror="once"}', values: 0+60x30}
      - {series: 'brickfs_mirror_interval_seconds{instance="a",volume="v",mirror="once"}', values: 0+0x30}
    promql_expr_test:
      - expr: count by (mirror) (ALERTS{alertname="BrickfsMirrorOverdue",alertstate="firing"})
        eval_time: 25m
      - expr: count by (mirror) (ALERTS{alertname="BrickfsMirrorOverdue",alertstate="firing"})
        eval_time: 26m
        exp_samples: [{labels: '{mirror="late"}', value: 1}]
