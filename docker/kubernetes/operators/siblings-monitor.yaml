# For the Prometheus operator: scrapes each pod and router of ../siblings, also one that is not ready.
# kube-prometheus-stack ignores this object until you add the label `release: NAME_OF_ITS_HELM_RELEASE`.
# Generated from docker/helm by scripts/render_manifests.py. See docs/guides/kubernetes.md.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: kevlar-router
  labels: {app: kevlar-router}
spec:
  selector:
    # Each Service gives its pods their own label `service`, by which the alerts know who stands in for whom.
    matchExpressions:
      - {key: app, operator: In, values: [kevlar-router, llm]}
  endpoints:
    - port: http
      interval: 5s
      relabelings:
        # The alerts in docker/monitoring select this job name.
        - {targetLabel: job, replacement: sglang-kevlar}
