{{- if .Values.monitoring.prometheusRule.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "kevlar.metadata" (list . (include "kevlar.app" .) .Values.monitoring.prometheusRule.labels) }}
spec:
  {{- include "kevlar.monitoringFile" (list . "alerts.yml") | nindent 2 }}
{{- end }}
