{{- if .Values.monitoring.dashboard.enabled -}}
apiVersion: v1
kind: ConfigMap
{{ include "kevlar.metadata" (list . (printf "%s-dashboard" (include "kevlar.app" .)) .Values.monitoring.dashboard.labels) }}
data:
  sglang-kevlar.json: |
    {{- include "kevlar.monitoringFile" (list . "dashboard.json") | nindent 4 }}
{{- end }}
