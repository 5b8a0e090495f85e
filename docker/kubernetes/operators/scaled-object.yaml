# For KEDA: as many groups as the requests need. A group that is taken away costs no answer.
# Each `kubectl apply` of groups.yaml sets its `replicas` again, so remove them there.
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
        # Loading a model takes longer than a lull.
        scaleDown: {stabilizationWindowSeconds: 600, policies: [{type: Pods, value: 1, periodSeconds: 120}]}
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        # What runs and what waits. By what waits alone a group would go as soon as it has come.
        # Set the namespace to that of the frontends.
        query: >-
          sum(sglang_kevlar_group_requests{namespace="default"}) + sum(sglang_kevlar_held_requests{namespace="default"})
        # Without metrics KEDA reports an error, instead of taking the load for 0.
        ignoreNullValues: "false"
        # for each group; less than --max-running-requests
        threshold: "32"
