# For the Prometheus operator: it asks each frontend, also one that is not ready.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: kevlar
  # kube-prometheus-stack ignores a ServiceMonitor without the label `release: NAME_OF_ITS_HELM_RELEASE`. Add it here.
  labels: {app: kevlar}
spec:
  selector:
    matchLabels: {app: kevlar, role: frontend}
  endpoints:
    - port: http
      interval: 5s
      relabelings:
        # The job's name is that of docker/monitoring: alerts and dashboard.
        - {targetLabel: job, replacement: sglang-kevlar}
