# Three nodes as a StatefulSet. A replaced pod keeps its name, which is also its node name.
# It fits examples/server.rs, on IPv4 and IPv6. It has not been run on a Kubernetes cluster: tests/api/rollouts/mod.rs plays
# its probes against a model of the kubelet and the controller. Create the secrets of the mesh and of the
# clients' tokens first. Your login service signs the tokens with the second.
#
#   kubectl create secret generic chat-mesh --from-literal=mesh="$(openssl rand -hex 32)" \
#     --from-literal=tokens="$(openssl rand -hex 32)"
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
kind: StatefulSet
metadata: { name: chat }
spec:
  serviceName: chat-mesh
  replicas: 3
  # The default waits for each pod to be ready, but the first waits for a peer.
  podManagementPolicy: Parallel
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
          labelSelector: { matchLabels: { app: chat } }
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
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
            - { name: SEEDS, value: "chat-0.chat-mesh:7001,chat-1.chat-mesh:7001,chat-2.chat-mesh:7001" }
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
          # `minReadySeconds` is no substitute: many releases ignore it under `Parallel`.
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
