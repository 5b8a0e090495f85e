{{- if .Values.monitoring.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "kevlar.metadata" (list . (include "kevlar.app" .) .Values.monitoring.serviceMonitor.labels) }}
spec:
  selector:
    matchLabels: {{ include "kevlar.httpSelector" . }}
  endpoints:
    - port: http
      interval: {{ .Values.monitoring.serviceMonitor.interval }}
      relabelings:
        # The alerts in docker/monitoring select this job name.
        - {targetLabel: job, replacement: sglang-kevlar}
{{- end }}
