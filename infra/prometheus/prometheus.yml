# Scrapes the monitor, which exports the metrics of all jobs on its broker.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: reknit
    static_configs:
      - targets: ["monitor:8080"]
