{{- $scaling := .Values.groups.autoscaling }}
{{- if $scaling.enabled }}
{{- $name := include "kevlar.replicasName" . }}
{{- $service := printf "%s-%s" (include "kevlar.name" .) (ternary "frontend" "router" (eq .Values.mode "server")) }}
{{- $series := printf "namespace=%q" .Release.Namespace }}
{{- if not .Values.plainManifests }}{{ $series = printf "%s,service=%q" $series $service }}{{ end -}}
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
{{ include "kevlar.metadata" (list . $name) }}
spec:
  scaleTargetRef: {name: {{ $name }}}
  minReplicaCount: {{ $scaling.minReplicas }}
  maxReplicaCount: {{ $scaling.maxReplicas }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # Loading a model takes longer than a short dip in the load.
        scaleDown: {stabilizationWindowSeconds: 600, policies: [{type: Pods, value: 1, periodSeconds: 120}]}
  triggers:
    - type: prometheus
      metadata:
        serverAddress: {{ $scaling.prometheusUrl }}
        # Running and waiting requests. By waiting requests alone, a new group would be removed as soon as it serves.
        query: >-
          sum(sglang_kevlar_group_requests{ {{- $series -}} }) + sum(sglang_kevlar_held_requests{ {{- $series -}} })
        # Without metrics KEDA reports an error, instead of taking the load for 0.
        ignoreNullValues: "false"
        # For each group; less than --max-running-requests.
        threshold: {{ quote $scaling.requestsPerReplica }}
{{- end }}
