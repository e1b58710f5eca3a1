# An example Prometheus configuration for a BrickFS cluster. See "Scraping from another machine" in docs/monitoring.md.
#
# 1. On every node, set metrics = "0.0.0.0:24181" in /etc/brickfs/brickd.toml and restart brickd.
# 2. On one node, run: brickctl client add prometheus --metrics --out brickfs.bundle
# 3. Put brickfs.bundle and alerts.yml next to this file. The user that runs Prometheus must own the bundle.
# 4. The certificate lasts 90 days, so run this daily: brickctl client renew /etc/prometheus/brickfs.bundle

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The alert rules expect this job name.
  - job_name: brickfs
    scheme: https
    tls_config:
      cert_file: brickfs.bundle
      key_file: brickfs.bundle
      # Node certificates contain IDs, not host names.
      insecure_skip_verify: true
    static_configs:
      - targets: ["node1:24181", "node2:24181", "node3:24181"]
