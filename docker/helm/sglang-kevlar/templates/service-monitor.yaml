{{- if .Values.monitoring.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "kevlar.metadata" (list . (include "kevlar.app" .) .Values.monitoring.serviceMonitor.labels) }}
spec:
  selector:
    {{- if eq .Values.mode "siblings" }}
    # Each Service gives its pods their own label `service`, by which the alerts know who stands in for whom.
    matchExpressions:
      - {key: app, operator: In, values: [{{ include "kevlar.app" . }}, {{ include "kevlar.replicasName" . }}]}
    {{- else }}
    matchLabels: {{ include "kevlar.httpSelector" . }}
    {{- end }}
  endpoints:
    - port: http
      interval: {{ .Values.monitoring.serviceMonitor.interval }}
      relabelings:
        # The alerts in docker/monitoring select this job name.
        - {targetLabel: job, replacement: sglang-kevlar}
{{- end }}
