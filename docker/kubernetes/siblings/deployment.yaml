# An ordinary Deployment of SGLang, whose pods cover for each other. To do the same with yours, copy the three parts
# that are marked "siblings". To apply this file, first create an admin key:
#   kubectl create secret generic kevlar-cluster --from-literal=admin-key="$(openssl rand -hex 32)"
# This example is for those who keep their router. For production, see Kustomization, which does not use this file.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: llm
spec:
  replicas: 3
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app: llm}
  template:
    metadata:
      labels: {app: llm}
    spec:
      # preStop, and time for the last responses
      terminationGracePeriodSeconds: 300
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: llm}
      containers:
        - name: sglang
          image: sglang-kevlar:0.6.0-sglang1.0-drop-in  # siblings: in place of SGLang's image
          command: [python3, -m, sglang.launch_server]
          args:
            - --model-path=/models/model
            - --host=0.0.0.0
            - --port=30000
          env:
            - {name: SGLANG_KEVLAR_SIBLINGS, value: "llm-siblings:30000"}  # siblings
            - name: SGLANG_KEVLAR_ADMIN_API_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: admin-key}}
            # With a cluster key, pods prove who they are and replicate their KV to each other.
            # - name: SGLANG_KEVLAR_CLUSTER_KEY
            #   valueFrom: {secretKeyRef: {name: kevlar-cluster, key: key}}
            # That copy goes to another node, and stays in the zone. Pods have the zone's label from Kubernetes 1.35 on.
            - name: SGLANG_KEVLAR_HOST_LABEL
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: SGLANG_KEVLAR_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: http, containerPort: 30000}
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 360
          readinessProbe:
            httpGet: {path: /health_generate, port: http}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 2
          livenessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 3
          lifecycle:
            preStop:
              # Wait until the Service no longer routes here.
              exec: {command: [sleep, "10"]}
          resources:
            limits: {nvidia.com/gpu: 1}
          volumeMounts:
            - {name: models, mountPath: /models, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: models
          persistentVolumeClaim: {claimName: kevlar-models, readOnly: true}
        - name: shm
          emptyDir: {medium: Memory}
---
# For clients, or for your router. A Service named `sglang` would set SGLANG_PORT in the pods, which SGLang refuses.
apiVersion: v1
kind: Service
metadata:
  name: llm
spec:
  selector: {app: llm}
  ports:
    - {name: http, port: 30000}
---
# siblings: this name resolves to the address of each ready pod.
apiVersion: v1
kind: Service
metadata:
  name: llm-siblings
spec:
  clusterIP: None
  selector: {app: llm}
  ports:
    - {name: http, port: 30000}
