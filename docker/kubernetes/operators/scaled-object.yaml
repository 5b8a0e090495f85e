# For KEDA: scales the groups with the load. The requests of a removed group migrate.
# Set the frontends' namespace in the query. Remove `replicas` from groups.yaml, or each apply resets it.
# Generated from docker/helm by scripts/render_manifests.py. See docs/guides/kubernetes.md.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: kevlar-group
  labels: {app: kevlar}
spec:
  scaleTargetRef: {name: kevlar-group}
  minReplicaCount: 2
  maxReplicaCount: 8
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # Loading a model takes longer than a short dip in the load.
        scaleDown: {stabilizationWindowSeconds: 600, policies: [{type: Pods, value: 1, periodSeconds: 120}]}
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        # Running and waiting requests. By waiting requests alone, a new group would be removed as soon as it serves.
        query: >-
          sum(sglang_kevlar_group_requests{namespace="default"}) + sum(sglang_kevlar_held_requests{namespace="default"})
        # Without metrics KEDA reports an error, instead of taking the load for 0.
        ignoreNullValues: "false"
        # For each group; less than --max-running-requests.
        threshold: "32"
