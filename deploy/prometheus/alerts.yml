# Alert rules for BrickFS. Add this file to rule_files in prometheus.yml, and scrape every node in a job named "brickfs".
# Every node reports the state of all replica sets, so those alerts also fire when the affected node is down. If one
# Prometheus scrapes several clusters, give each a "cluster" label.
# An alert's timer restarts when its labels change, so the rules drop the state, the cause and the primary's node.
groups:
  - name: brickfs
    rules:
      - alert: BrickfsVolumeFailing
        expr: max by (cluster, volume) (brickfs_problems{impact=~"read-only|damaged|unavailable"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Some data of volume {{ $labels.volume }} is unreadable, unwritable or damaged"
          description: >-
            Causes:{{ range printf "count by (cause) (brickfs_problems{cluster=%q,volume=~'%s|'})" $labels.cluster $labels.volume
            | query | sortByLabel "cause" }} {{ .Labels.cause }}{{ end }}. See 'brickctl volume status {{ $labels.volume }}'.
      - alert: BrickfsVolumeNotHealthy
        expr: min by (cluster, volume) (brickfs_volume_healthy) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} is not healthy"
          description: >-
            Causes:{{ range printf "count by (cause) (brickfs_problems{cluster=%q,volume=~'%s|'})" $labels.cluster $labels.volume
            | query | sortByLabel "cause" }} {{ .Labels.cause }}{{ end }}. See 'brickctl volume status {{ $labels.volume }}'.
      - alert: BrickfsClusterNotHealthy
        expr: max by (cluster) (brickfs_problems{volume=""}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Raft or a node has a problem"
          description: >-
            Causes:{{ range printf "count by (cause) (brickfs_problems{cluster=%q,volume=''})" $labels.cluster
            | query | sortByLabel "cause" }} {{ .Labels.cause }}{{ end }}. See 'brickctl cluster status'.
      - alert: BrickfsNodeDown
        expr: up{job="brickfs"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not serve its metrics"
          description: "brickd is stopped, unreachable or waiting for a disk. Run 'brickctl doctor' on the node."
      - alert: BrickfsNoLeader
        expr: brickfs_raft_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no Raft leader"
          description: "Failover and configuration changes need a majority of voters. See 'brickctl cluster status'."
      - alert: BrickfsPeerUnreachable
        expr: brickfs_peers_reachable < brickfs_cluster_nodes - 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach all other nodes"
          description: "See 'brickctl cluster status'."
      - alert: BrickfsSetNotWritable
        expr: max by (cluster, volume, set) (brickfs_set_state{state=~"read-only|stands-still|waiting"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Set {{ $labels.set }} of volume {{ $labels.volume }} accepts no writes"
          description: "See 'brickctl volume status {{ $labels.volume }}'."
      - alert: BrickfsSetDegraded
        expr: min by (cluster, volume, set) (brickfs_set_in_sync_replicas - brickfs_set_replicas) < 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Set {{ $labels.set }} of volume {{ $labels.volume }} has a replica that is out of sync"
          description: "See 'brickctl volume heal {{ $labels.volume }}'."
      - alert: BrickfsSpareUsed
        expr: max by (cluster) (brickfs_problems{cause="spare-used"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "A spare was taken to replace a failed brick"
          description: "See 'brickctl spare list'. Once it is filled, run 'brickctl spare remove' and add a new spare."
      - alert: BrickfsSpareUnusable
        expr: max by (cluster) (brickfs_problems{cause="spare-unusable"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A spare cannot be used"
          description: "'brickctl spare list' says why."
      - alert: BrickfsNoSpare
        expr: max by (cluster, volume) (brickfs_problems{cause="no-spare"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "No spare can replace a failed brick of volume {{ $labels.volume }}"
          description: "'brickctl volume status {{ $labels.volume }}' says why."
      - alert: BrickfsHealNotShrinking
        expr: >-
          max by (cluster, volume, set, brick, path) (brickfs_heal_backlog_items > 0)
          >= max by (cluster, volume, set, brick, path) (brickfs_heal_backlog_items offset 1h)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The heal backlog of {{ $labels.path }} in volume {{ $labels.volume }} has not shrunk in an hour"
          description: "See 'brickctl volume heal {{ $labels.volume }}'."
      - alert: BrickfsBrickOffline
        expr: brickfs_brick_online == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Brick {{ $labels.path }} on {{ $labels.instance }} is not served"
          description: "See 'brickctl volume status {{ $labels.volume }}'."
      - alert: BrickfsBrickDamaged
        expr: brickfs_brick_damaged > 0
        labels: {severity: critical}
        annotations:
          summary: "Brick {{ $labels.path }} on {{ $labels.instance }} has damaged items"
          description: "See 'brickctl volume status {{ $labels.volume }}'."
      - alert: BrickfsCorruptionNotRepaired
        expr: brickfs_brick_corrupt_bytes > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Brick {{ $labels.path }} on {{ $labels.instance }} has data that fails its checksums"
          description: "See 'brickctl volume scrub {{ $labels.volume }} status'."
      - alert: BrickfsCorruptionRepaired
        expr: increase(brickfs_brick_repaired_bytes_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Corrupt data on brick {{ $labels.path }} on {{ $labels.instance }} was repaired in the last day"
          description: "Check its disk, and look for more with 'brickctl volume scrub {{ $labels.volume }} start'."
      - alert: BrickfsScrubOverdue
        expr: brickfs_brick_scrub_age_seconds > (brickfs_brick_scrub_interval_seconds > 0) + 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The scrub of brick {{ $labels.path }} on {{ $labels.instance }} is a week overdue"
          description: "It is paused, failing or too slow. See 'brickctl volume scrub {{ $labels.volume }} status'."
      - alert: BrickfsQuotaNearlyFull
        expr: >
          brickfs_quota_used_bytes / (brickfs_quota_limit_bytes > 0) >= 0.8
          or brickfs_quota_used_inodes / (brickfs_quota_limit_inodes > 0) >= 0.8
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.path }} of volume {{ $labels.volume }} uses {{ $value | humanizePercentage }} of its quota"
          description: "Delete files there, or raise the limit with 'brickctl volume quota {{ $labels.volume }} set'."
      - alert: BrickfsSnapshotOverdue
        expr: >
          max by (volume) (brickfs_snapshot_interval_seconds > 0)
          unless max by (volume) (brickfs_snapshot_age_seconds <= 2 * brickfs_snapshot_interval_seconds)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} has no snapshot from the last two intervals of its schedule"
          description: "'brickctl snapshot list {{ $labels.volume }}' shows why the last attempt failed."
      - alert: BrickfsMirrorOverdue
        expr: max by (volume, mirror) (brickfs_mirror_age_seconds > 2 * (brickfs_mirror_interval_seconds > 0))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The last good copy of a mirror from or to volume {{ $labels.volume }} is older than two intervals"
          description: "'brickctl mirror status' on the mirror's host shows the last error."
      - alert: BrickfsBrickNearlyFull
        expr: (brickfs_brick_free_bytes - brickfs_brick_reserve_bytes) / (brickfs_brick_total_bytes > 0) < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Brick {{ $labels.path }} on {{ $labels.instance }} has less than 10% left above its reserve"
          description: "Delete files, or add bricks and rebalance."
      - alert: BrickfsBrickFull
        expr: brickfs_brick_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Brick {{ $labels.path }} on {{ $labels.instance }} has reached its reserve"
          description: "Its set refuses new data. Delete files, or add bricks and rebalance."
      - alert: BrickfsOperationErrors
        expr: sum by (cluster, volume, set) (rate(brickfs_brick_operation_errors_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Requests to set {{ $labels.set }} of volume {{ $labels.volume }} keep failing with EIO or ENOSPC"
          description: "See 'brickctl volume profile {{ $labels.volume }}' and the log of brickd."
      - alert: BrickfsRebalanceFailed
        expr: max by (cluster, volume) (brickfs_rebalance_state{state="failed"}) == 1
        labels: {severity: warning}
        annotations:
          summary: "Some files of volume {{ $labels.volume }} could not be moved"
          description: "See 'brickctl volume rebalance {{ $labels.volume }} status'."
      - alert: BrickfsNodeCertificateExpires
        expr: brickfs_certificate_left_seconds < 21 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 3 weeks"
          description: "It should have been renewed at 30 days. Run 'brickctl doctor' on the node."
      - alert: BrickfsClientCertificateExpires
        expr: max by (cluster, client) (brickfs_client_certificate_left_seconds) < 21 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of client {{ $labels.client }} expires within 3 weeks"
          description: "A client renews its certificate only while it has a volume mounted. See docs/security.md."
      - alert: BrickfsAuditLinesLost
        expr: increase(brickfs_audit_lines_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log"
          description: "Check the free space of its state directory."
