{{- if not .Values.auth.existingSecret }}
{{- /* A cluster returns a list object even if the list is empty. */}}
{{- if not (lookup "v1" "Service" .Release.Namespace "") }}
{{- fail "auth.existingSecret is required without a connection to the cluster (helm template, Argo CD), because each rendering would generate different keys. For a preview, use --dry-run=server" }}
{{- end }}
{{- $name := include "kevlar.secretName" . }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict -}}
apiVersion: v1
kind: Secret
{{ include "kevlar.metadata" (list . $name) }}
  # Clients keep their key through a reinstallation, and auth.existingSecret can take this Secret over.
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- /* Any 40 letters and digits are valid Z85, which the cluster key has to be. */}}
  {{- range list "key" "admin-key" "api-key" }}
  {{ . }}: {{ get $stored . | default (randAlphaNum 40 | b64enc) | quote }}
  {{- end }}
{{- end }}
