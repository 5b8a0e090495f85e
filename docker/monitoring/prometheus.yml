# prometheus --config.file=prometheus.yml, beside alerts.yml. The server needs --enable-metrics.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  # The alerts and the Grafana dashboard select this job name.
  - job_name: sglang-kevlar
    static_configs:
      # One target per frontend, on its --admin-port if it has one. SGLang serves /metrics without an API key.
      - targets: ["localhost:30000"]
      # Targets that stand in for each other share a service, so that the loss of one pages nobody.
      # - {targets: ["pod-1:30000", "pod-2:30000"], labels: {service: llm}}
      # - {targets: ["router-1:30000", "router-2:30000"], labels: {service: llm-router}}
