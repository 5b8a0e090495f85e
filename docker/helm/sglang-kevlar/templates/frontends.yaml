{{- if eq .Values.mode "server" }}
{{- $pod := .Values.frontend }}
{{- $name := printf "%s-frontend" (include "kevlar.name" .) }}
{{- $selector := include "kevlar.httpSelector" . -}}
{{ include "kevlar.service" . }}
---
# Groups join the frontends under this name. It includes pods that are not ready, which wait for their first group.
apiVersion: v1
kind: Service
{{ include "kevlar.metadata" (list . $name (dict "role" "frontend")) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $selector }}
  ports:
    - {name: http, port: 30000, targetPort: http}
    - {name: cluster, port: 31000, targetPort: cluster}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "kevlar.metadata" (list . $name (dict "role" "frontend")) }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $pod.replicas }}
  # Otherwise the second frontend would wait for the first to be ready, and the first waits for a group.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $selector }}
  template:
    {{- include "kevlar.podTemplate" (list . "frontend") }}
{{- include "kevlar.disruptionBudget" (list . $name $selector) }}
{{- end }}

{{- define "kevlar.pod.frontend" }}
{{- $pod := .Values.frontend }}
{{- $name := printf "%s-frontend" (include "kevlar.name" .) }}
{{- $selector := include "kevlar.httpSelector" . }}
{{- $resources := deepCopy ($pod.resources | default dict) }}
{{- $defaults := dict "requests" (dict "cpu" "4" "memory" "8Gi") "limits" (dict "memory" "8Gi") }}
{{- include "kevlar.resolveResources" (list $resources $defaults) }}
    {{- include "kevlar.pod" (list . $pod $selector 100) | nindent 4 }}
      {{- if not $pod.topologySpreadConstraints }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $selector }}
      {{- end }}
      # Give frontends a priorityClassName, and groups a lower one: any pod with a higher priority may preempt these.
      tolerations:
        {{- include "kevlar.nodeLossTolerations" . | nindent 8 }}
        {{- include "kevlar.append" (list $pod.tolerations 8) }}
      # preStop, --drain-timeout, and time to exit.
      terminationGracePeriodSeconds: {{ add $pod.drainTimeoutSeconds 30 }}
      containers:
        - name: frontend
          {{- include "kevlar.container" (list . $pod dict) | nindent 10 }}
          command: [python, -m, sglang_kevlar.launch_server]
          args:
            {{- include "kevlar.modelArgs" . }}
            - --host=0.0.0.0
            - --port=30000
            - --worker-groups=0
            - --listen=0.0.0.0:31000
            # Frontends resume each other's streams. The Service's name resolves to all of them.
            - --frontend-name=$(POD_NAME)
            - --peers={{ $name }}:31000
            - --host-label=$(NODE_NAME)
            {{- include "kevlar.httpArgs" (list . $pod) }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: SGLANG_KEVLAR_CLUSTER_KEY
              valueFrom: {secretKeyRef: {name: {{ include "kevlar.secretName" . }}, key: key}}
            # For admin routes, such as drains. Without it, clients could abort requests and flush caches.
            {{- include "kevlar.adminKeyEnv" . }}
            {{- include "kevlar.env" (list . $pod) }}
          ports:
            - {name: http, containerPort: 30000}
            - {name: cluster, containerPort: 31000}
          # Not /ready: while no group serves, the Service would have no frontend, and clients no connection.
          readinessProbe:
            httpGet: {path: /ready/frontend, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          {{- include "kevlar.preStop" . | nindent 10 }}
          resources:
            {{- toYaml $resources | nindent 12 }}
          {{- include "kevlar.volumes" (list . $pod $pod.shmSize) }}
{{- end }}
