# Three nodes as a Deployment. Every pod has a generated name, which is also its node name.
# It fits examples/server.rs, on IPv4 and IPv6. It has not been run on a Kubernetes cluster: tests/api/rollouts/mod.rs plays
# its probes against a model of the kubelet and the controller. Create the secrets of the mesh and of the
# clients' tokens first. Your login service signs the tokens with the second.
#
#   kubectl create secret generic chat-mesh --from-literal=mesh="$(openssl rand -hex 32)" \
#     --from-literal=tokens="$(openssl rand -hex 32)"
#
# One crash, and a rollout, need no operator. But a new pod proves nothing about the absent ones, which may be running
# across a network split. So if two pods are lost at once, or one of the first two that open a new history, the others
# refuse calls to it. Their check `majority` names the pods for which they wait. Once those have certainly stopped, run
#
#   kubectl exec deploy/chat -- /proc/1/exe accept-loss
#
# With ACCEPT_REPLACEMENTS=true, the pods continue by themselves a minute after the new ones have started. Both sides of
# a split can then accept messages. The pods of statefulset.yaml need neither, because they restart under their names.
apiVersion: v1
kind: Service
metadata: { name: chat-mesh }
spec:
  clusterIP: None
  # Without this, DNS lists only ready pods, and a cold start deadlocks.
  publishNotReadyAddresses: true
  selector: { app: chat }
  ports: [{ name: mesh, port: 7001 }]
---
apiVersion: v1
kind: Service
metadata: { name: chat }
spec:
  selector: { app: chat }
  ports: [{ name: http, port: 80, targetPort: 8080 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: chat }
spec:
  replicas: 3
  # Above the 15 minutes of the startup probe.
  progressDeadlineSeconds: 1020
  strategy:
    type: RollingUpdate
    # Add one pod, wait until it has its share of the data, and only then remove an old one.
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  selector: { matchLabels: { app: chat } }
  template:
    metadata:
      labels: { app: chat }
      # With the Prometheus Operator, select the port `metrics` in a PodMonitor instead.
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "9090" }
    spec:
      # Above the sum of STOP_DELAY_SECS, 5 s for the clients and API requests, and 20 s for `graceful_shutdown`,
      # which hands the history over.
      terminationGracePeriodSeconds: 35
      # Replicas on one machine or in one zone fail together.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          # Counts only the pods of one revision. Otherwise two new pods can end up on one machine.
          matchLabelKeys: [pod-template-hash]
          labelSelector: { matchLabels: { app: chat } }
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector: { matchLabels: { app: chat } }
      containers:
        - name: chat
          image: chat:1
          ports: [{ name: metrics, containerPort: 9090 }]
          env:
            - { name: NODE, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            # Keeps a partition's replicas on different hosts. For availability zones, use the fieldPath
            # "metadata.labels['topology.kubernetes.io/zone']", which pods have since Kubernetes 1.35.
            - { name: ZONE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: MESH, value: "$(POD_IP):7001" }
            # All addresses, because `kubectl port-forward` and sidecars connect to loopback.
            - { name: HTTP, value: ":8080" }
            # The name of the headless service resolves to all pods.
            - { name: SEEDS, value: "chat-mesh:7001" }
            # It needs no token, so no Service exposes this port.
            - { name: METRICS, value: ":9090" }
            # For `kubectl exec POD -- /proc/1/exe accept-loss`, which sends `POST /accept-loss` to this address.
            - { name: ADMIN, value: "127.0.0.1:8081" }
            - { name: STOP_DELAY_SECS, value: "5" }
            - { name: SECRET_FILE, value: /secret/mesh }
            - { name: TOKEN_SECRET_FILE, value: /secret/tokens }
          volumeMounts: [{ name: secret, mountPath: /secret, readOnly: true }]
          # A rollout continues when the new pod is ready, and readiness is probed only after
          # the startup probe has passed. So the rollout waits for the cache hand-over, once.
          # It allows 15 minutes: taking over many actors can take several, and one that is inside a message gets five.
          startupProbe: { httpGet: { path: /started, port: 8080 }, periodSeconds: 1, failureThreshold: 900 }
          readinessProbe: { httpGet: { path: /serving, port: 8080 }, periodSeconds: 2, failureThreshold: 2 }
          livenessProbe: { httpGet: { path: /live, port: 8080 }, periodSeconds: 10 }
      volumes: [{ name: secret, secret: { secretName: chat-mesh } }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: chat }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: chat } }
