{{- if ne .Values.mode "server" }}
{{- $pod := .Values.router }}
{{- $workers := $pod.workers }}
{{- $name := include "kevlar.app" . }}
{{- $selector := include "kevlar.httpSelector" . -}}
{{ include "kevlar.service" . }}
{{- if include "kevlar.discoversWorkers" . }}
{{- if not .Values.serviceAccountName }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "kevlar.metadata" (list . $name) }}
{{- end }}
{{- /* Releases of one name in several namespaces may watch the same workers. */}}
{{- $role := ternary $name (printf "%s-%s" .Release.Namespace $name) (empty $workers.namespace) }}
{{- $metadata := include "kevlar.metadata" (list . $role dict ($workers.namespace | default .Release.Namespace)) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ $metadata }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ .Values.serviceAccountName | default $name }}
    {{- if not .Values.plainManifests }}, namespace: {{ quote .Release.Namespace }}{{ end }}}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
{{ include "kevlar.metadata" (list . $name) }}
spec:
  replicas: {{ $pod.replicas }}
  {{- if eq $pod.antiAffinity "required" }}
  strategy:
    # There may be no node for an additional router.
    rollingUpdate: {maxUnavailable: 1}
  {{- end }}
  selector:
    matchLabels: {{ $selector }}
  template:
    {{- include "kevlar.podTemplate" (list . "router") }}
{{- include "kevlar.disruptionBudget" (list . $name $selector) }}
{{- end }}

{{- define "kevlar.pod.router" }}
{{- $pod := .Values.router }}
{{- $workers := $pod.workers }}
{{- $relay := eq $pod.mode "relay" }}
{{- $hasSiblings := eq .Values.mode "siblings" }}
{{- /* The root context. In relay mode, a router must not depend on the siblings' volumes. */}}
{{- $own := dict "Release" .Release "Values" (deepCopy .Values) }}
{{- if $hasSiblings }}
  {{- $workers = dict "selector" (include "kevlar.replicasSelector" . | fromYaml) "port" 30000 "apiKey" dict }}
  {{- if $relay }}{{ $_ := set $own.Values "model" (dict "hfToken" dict) }}{{ end }}
{{- end }}
{{- $selector := include "kevlar.httpSelector" . }}
    {{- include "kevlar.pod" (list . $pod $selector 1) | nindent 4 }}
      {{- include "kevlar.optional" (list (pick $pod "tolerations") 6) }}
      # preStop, --drain-timeout, and time to exit.
      terminationGracePeriodSeconds: {{ add $pod.drainTimeoutSeconds 30 }}
      containers:
        - name: router
          {{- /* In token mode, SGLang writes caches and sockets. */}}
          {{- include "kevlar.container" (list . $pod (dict "readOnlyRootFilesystem" $relay)) | nindent 10 }}
          command: [python, -m, sglang_kevlar.launch_router]
          args:
            - --host=0.0.0.0
            - --port=30000
            {{- if not .Values.plainManifests }}
            - --router-mode={{ $pod.mode }}
            {{- end }}
            {{- if $workers.urls }}
            - --worker-urls
            {{- toYaml $workers.urls | nindent 12 }}
            {{- else }}
            - --service-discovery
            {{- if $workers.prefillSelector }}
            - --pd-disaggregation
            {{- end }}
            {{- range $key, $labels := pick $workers "selector" "prefillSelector" "decodeSelector" }}
            {{- $pairs := list }}
            {{- range $label, $value := $labels }}{{ $pairs = append $pairs (printf "%s=%s" $label $value) }}{{ end }}
            {{- if eq (len $pairs) 1 }}
            - --{{ kebabcase $key }}={{ first $pairs }}
            {{- else if $pairs }}
            - --{{ kebabcase $key }}
            {{- toYaml $pairs | nindent 12 }}
            {{- end }}
            {{- end }}
            - --service-discovery-port={{ $workers.port }}
            - --service-discovery-namespace={{ $workers.namespace | default "$(NAMESPACE)" }}
            {{- end }}
            {{- include "kevlar.httpArgs" (list . $pod) }}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # For admin routes, such as adding a worker. Without it, clients could abort requests and flush caches.
            {{- include "kevlar.adminKeyEnv" . }}
            {{- if $hasSiblings }}
            - name: SGLANG_KEVLAR_WORKER_ADMIN_API_KEY
              valueFrom: {secretKeyRef: {name: {{ include "kevlar.secretName" . }}, key: admin-key}}
            {{- end }}
            {{- if $workers.apiKey.name }}
            - name: SGLANG_KEVLAR_WORKER_API_KEY
              valueFrom: {secretKeyRef: {{ toJson $workers.apiKey }}}
            {{- end }}
            {{- include "kevlar.env" (list $own $pod) }}
          ports:
            - {name: http, containerPort: 30000}
          # The probes ignore the workers: while none serves, requests wait in the router.
          readinessProbe:
            httpGet: {path: /liveness, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          {{- if $relay }}
          # Nothing else restarts a router in relay mode that hangs.
          livenessProbe:
            httpGet: {path: /liveness, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          {{- end }}
          {{- include "kevlar.preStop" . | nindent 10 }}
          resources:
            {{- if $pod.resources }}
            {{- toYaml $pod.resources | nindent 12 }}
            {{- else if $relay }}
            # The router uses one core at most. It keeps each request's body until the response ends, and refuses
            # bodies that the limit cannot hold. Raise the limit if many requests have large images or long prompts.
            requests: {cpu: "1", memory: 256Mi}
            limits: {memory: 1Gi}
            {{- else }}
            requests: {cpu: "2", memory: 4Gi}
            limits: {memory: 4Gi}
            {{- end }}
          {{- include "kevlar.volumes" (list $own $pod (ternary "" "1Gi" $relay)) }}
{{- end }}
