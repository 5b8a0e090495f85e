# Two routers in relay mode, in front of SGLang servers that run already, such as those of a Deployment.
# docs/guides/kubernetes.md says more, and ../router-token-mode has the changes for token mode.
# Set --selector to the labels of their pods, and --service-discovery-port to their port.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kevlar-router
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kevlar-router
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kevlar-router
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kevlar-router}
subjects:
  - {kind: ServiceAccount, name: kevlar-router}
---
apiVersion: v1
kind: Service
metadata:
  name: kevlar-router
spec:
  selector: {app: kevlar-router}
  ports:
    - {name: http, port: 30000, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kevlar-router
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: kevlar-router}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kevlar-router
spec:
  replicas: 2
  selector:
    matchLabels: {app: kevlar-router}
  template:
    metadata:
      labels: {app: kevlar-router}
    spec:
      serviceAccountName: kevlar-router
      # A Service named sglang would set SGLANG_PORT to a URL.
      enableServiceLinks: false
      # The image's own user. Any other number does, too.
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile: {type: RuntimeDefault}
      # preStop, --drain-timeout, and some to end.
      terminationGracePeriodSeconds: 3630
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: kevlar-router}
      containers:
        - name: router
          image: sglang-kevlar:0.2.0-router
          # So `kubectl describe pod` says why it has ended.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          command: [python, -m, sglang_kevlar.launch_router]
          args:
            - --host=0.0.0.0
            - --port=30000
            - --service-discovery
            - --selector=app=sglang
            - --service-discovery-port=30000
            - --service-discovery-namespace=$(NAMESPACE)
            # A connection cannot move to another pod, so responses finish here, however long they take.
            - --drain-timeout=3600
            - --enable-metrics
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Without this key, any pod that reaches the port can add a worker, and so read all prompts. Create it with
            # kubectl create secret generic kevlar-router --from-literal=admin-key="$(openssl rand -hex 32)"
            - name: SGLANG_KEVLAR_ADMIN_API_KEY
              valueFrom: {secretKeyRef: {name: kevlar-router, key: admin-key, optional: true}}
          ports:
            - {name: http, containerPort: 30000}
          # Both probes ignore the workers: while none serves, requests wait in the router.
          readinessProbe:
            httpGet: {path: /liveness, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          # Nothing else restarts a router in relay mode that hangs.
          livenessProbe:
            httpGet: {path: /liveness, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          lifecycle:
            preStop:
              # Until no Service sends here any more. After SIGTERM the router exits with its last response.
              exec: {command: [sleep, "10"]}
          # The router uses one core at most. It keeps each request's body until the response ends, and refuses
          # bodies that the limit cannot hold. Raise the limit if many requests have large images or long prompts.
          resources:
            requests: {cpu: "1", memory: 256Mi}
            limits: {memory: 1Gi}
