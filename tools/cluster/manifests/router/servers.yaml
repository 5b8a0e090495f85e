# SGLang's own servers, as people have them.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sglang
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app: sglang}
  template:
    metadata:
      labels: {app: sglang}
    spec:
      containers:
        - name: sglang
          image: sglang-kevlar:0.6.0-sglang1.0
          command: [python, -m, sglang.launch_server]
          args:
            - --model-path=/models/model
            - --host=0.0.0.0
            - --port=30000
            - --dtype=float32
            - --random-seed=7
            - --max-total-tokens=200000
          env:  # without crash dumps, a server exits as soon as its scheduler has crashed
            - {name: SGLANG_PYSPY_DUMP_BEFORE_CRASH, value: "0"}
            - {name: SGLANG_CUDA_COREDUMP_BEFORE_CRASH, value: "0"}
          ports:
            - {name: http, containerPort: 30000}
          readinessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: models, mountPath: /models, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: models
          persistentVolumeClaim: {claimName: kevlar-models, readOnly: true}
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 1Gi}
