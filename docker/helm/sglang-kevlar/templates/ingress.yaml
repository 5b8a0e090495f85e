{{- $ingress := .Values.ingress }}
{{- if $ingress.enabled }}
{{- $app := include "kevlar.app" . -}}
apiVersion: networking.k8s.io/v1
kind: Ingress
{{ include "kevlar.metadata" (list . $app) }}
  {{- include "kevlar.optional" (list (pick $ingress "annotations") 2) }}
spec:
  {{- include "kevlar.optional" (list (dict "ingressClassName" $ingress.className) 2) }}
  {{- with $ingress.tlsSecret }}
  tls:
    - {hosts: [{{ quote $ingress.host }}], secretName: {{ quote . }}}
  {{- end }}
  rules:
    - host: {{ quote $ingress.host }}
      http:
        paths:
          {{- range $ingress.paths }}
          - {path: {{ quote . }}, pathType: Prefix, backend: {service: {name: {{ $app }}, port: {name: http}}}}
          {{- end }}
{{- end }}
