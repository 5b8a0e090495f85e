# For the Prometheus operator: scrapes each frontend, also one that is not ready.
# kube-prometheus-stack ignores this object until you add the label `release: NAME_OF_ITS_HELM_RELEASE`.
# Generated from docker/helm by scripts/render_manifests.py. See docs/guides/kubernetes.md.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: kevlar
  labels: {app: kevlar}
spec:
  selector:
    matchLabels: {app: kevlar, role: frontend}
  endpoints:
    - port: http
      interval: 5s
      relabelings:
        # The alerts in docker/monitoring select this job name.
        - {targetLabel: job, replacement: sglang-kevlar}
