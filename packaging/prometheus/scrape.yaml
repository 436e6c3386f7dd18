# Example configuration for Prometheus: scrape yrnode, the ranks and the routers, and load the alerts beside this file.
#
# By default, yrnode listens on 127.0.0.1:8470. Set `api.listen` in the cluster file to an address that Prometheus can
# reach (it serves read-only data). Every node lists all targets, with the jobs `yrnode`, `vllm` and `vllm-router`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

# Prometheus itself sends no message. With an Alertmanager:
# alerting:
#   alertmanagers:
#     - static_configs: [{targets: ["10.0.0.9:9093"]}]

scrape_configs:
  - job_name: yrnode
    # With two nodes, Prometheus still learns of changes while one is down.
    http_sd_configs:
      - url: http://10.0.0.1:8470/prometheus/targets
      - url: http://10.0.0.2:8470/prometheus/targets
    # yrnode's own series already have the label `node`. That of the target is for `up`, when yrnode does not respond.
    honor_labels: true
