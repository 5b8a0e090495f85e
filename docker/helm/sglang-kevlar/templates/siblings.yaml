{{- /* What mode=siblings adds to the pods of groups.yaml. */}}
{{- if eq .Values.mode "siblings" }}
{{- $name := include "kevlar.replicasName" . }}
{{- $selector := include "kevlar.replicasSelector" . -}}
# The pods find each other under this name. It is not for clients, who would lose their connection with the pod.
apiVersion: v1
kind: Service
{{ include "kevlar.metadata" (list . (printf "%s-siblings" $name)) }}
spec:
  clusterIP: None
  selector: {{ $selector }}
  ports:
    # Routers and siblings connect to a pod's address, which Istio matches only on a TCP port.
    - {name: http, port: 30000, appProtocol: tcp}
{{- end }}

{{/* Continues the rules of the pods' NetworkPolicy. */}}
{{- define "kevlar.sibling.ingress" }}
    # For the routers, and for Prometheus.
    - ports:
        - {port: 30000}
      {{- with .Values.networkPolicy.httpFrom }}
      from:
        - podSelector:
            matchLabels: {{ include "kevlar.httpSelector" $ }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}

{{/* Continues the pod's `affinity`. Values that place the pods also choose their zones. */}}
{{- define "kevlar.sibling.affinity" }}
{{- $pod := .Values.groups }}
{{- if not (or $pod.topologySpreadConstraints (hasKey ($pod.affinity | default dict) "podAffinity")) }}
        # A pod's KV holder is in its own zone, so the pods gather in one. The lower weight keeps them on separate
        # nodes. To survive the loss of a zone, spread them instead, with two or more in each zone.
        podAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 60
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {{ include "kevlar.replicasSelector" . }}
{{- end }}
{{- end }}

{{- define "kevlar.sibling.args" }}
            - --host=0.0.0.0
            - --port=30000
            - --worker-groups=1
            - --siblings={{ include "kevlar.replicasName" . }}-siblings:30000
            - --enable-metrics
            # How long a deleted pod keeps serving the responses that no other pod takes.
{{- end }}

{{- define "kevlar.sibling.env" }}
            - name: SGLANG_KEVLAR_HOST_LABEL
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # Pods have this label from Kubernetes 1.35 on.
            - name: SGLANG_KEVLAR_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- include "kevlar.adminKeyEnv" . }}
{{- end }}

{{/* There is no preStop hook: the routers see a deletion at once, and a hook would only delay the handover. */}}
{{- define "kevlar.sibling.probes" }}
          ports:
            - {name: http, containerPort: 30000}
          startupProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 720
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 2
          # It passes while the replica restarts. SGLang's own server (--stock) lacks this route, and needs /health.
          livenessProbe:
            {{- $isStock := has "--stock" (concat (.Values.model.args | default list) (.Values.groups.extraArgs | default list)) }}
            httpGet: {path: {{ ternary "/health" "/ready/frontend" $isStock }}, port: http}
            periodSeconds: 10
            timeoutSeconds: 30
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
{{- end }}
