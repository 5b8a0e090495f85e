{{- $app := include "kevlar.app" . }}
{{- $pod := ternary .Values.frontend .Values.router (eq .Values.mode "server") }}
{{- $security := deepCopy (.Values.podSecurityContext | default dict) }}
{{- include "kevlar.reconcileSecurity" $security -}}
# `helm test` generates some tokens through the Service.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $app }}-test
  namespace: {{ quote .Release.Namespace }}
  labels: {app: {{ $app }}-test}
  annotations: {helm.sh/hook: test, helm.sh/hook-delete-policy: "before-hook-creation,hook-succeeded"}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext: {{ toJson $security }}
  {{- include "kevlar.optional" (list (pick .Values "imagePullSecrets" "serviceAccountName") 2) }}
  {{- include "kevlar.optional" (list (pick $pod "nodeSelector" "tolerations") 2) }}
  containers:
    - name: generate
      {{- include "kevlar.container" (list . (pick $pod "imageTag") (dict "readOnlyRootFilesystem" true)) | nindent 6 }}
      command:
        - python
        - -c
        - |
          import json, os, urllib.request
          body = json.dumps({"text": "Hello", "sampling_params": {"max_new_tokens": 4}}).encode()
          headers = {"Content-Type": "application/json", "Authorization": "Bearer " + os.environ.get("API_KEY", "none")}
          request = urllib.request.Request("http://{{ $app }}:{{ .Values.service.port }}/generate", body, headers)
          print(json.load(urllib.request.urlopen(request, timeout=120))["meta_info"])
      {{- if .Values.auth.requireApiKey }}
      env:
        - name: API_KEY
          valueFrom: {secretKeyRef: {name: {{ include "kevlar.secretName" . }}, key: api-key}}
      {{- end }}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
        limits: {memory: 128Mi}
