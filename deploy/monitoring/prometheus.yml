# Use one job for each cluster. The targets are the ports of `raftify-cli serve --http`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: raftify
    static_configs:
      - targets: ["10.0.0.1:7180", "10.0.0.2:7180", "10.0.0.3:7180"]
