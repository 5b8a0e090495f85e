{{- if .Values.networkPolicy.enabled }}
{{- $app := include "kevlar.app" . -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "kevlar.metadata" (list . $app) }}
spec:
  podSelector:
    matchLabels: {{ include "kevlar.httpSelector" . }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - {key: app, operator: In, values: [{{ $app }}, {{ $app }}-test]}
    - ports:
        - {port: 30000}
      {{- include "kevlar.optional" (list (dict "from" .Values.networkPolicy.httpFrom) 6) }}
{{- end }}
