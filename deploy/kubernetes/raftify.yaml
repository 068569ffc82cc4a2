# Three nodes. docs/operations/deployment.md describes the image and the secret.
apiVersion: v1
kind: Service
metadata:
  name: raftify-members
spec:
  clusterIP: None
  # A pod becomes ready only after it has found the others.
  publishNotReadyAddresses: true
  selector: {app: raftify}
  ports:
    - {name: grpc, port: 7171, targetPort: grpc}
    - {name: http, port: 7180, targetPort: http}
---
# For clients. It leads only to ready pods.
apiVersion: v1
kind: Service
metadata:
  name: raftify
spec:
  selector: {app: raftify}
  ports:
    - {name: grpc, port: 7171, targetPort: grpc}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftify
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftify}
---
# The probes of the kubelet need no rule.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftify
spec:
  podSelector:
    matchLabels: {app: raftify}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7171}]
      from:
        - podSelector:
            matchLabels: {app: raftify}
        - podSelector:
            matchLabels: {raftify-client: "true"}
    # The HTTP port has no authentication.
    - ports: [{port: 7180}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftify
spec:
  serviceName: raftify-members
  replicas: 3
  # With OrderedReady, the first pod would wait for the others forever.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {app: raftify}
  template:
    metadata:
      labels: {app: raftify}
    spec:
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: raftify}
      containers:
        - name: raftify
          image: raftify:local
          env:
            - name: NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: CLUSTER
              value: raftify-members.$(NAMESPACE).svc.cluster.local:7171
            - name: ADDRESS
              value: $(NAME).$(CLUSTER)
            # Only the first start uses it. Keep it when you add pods: a change restarts them all.
            - {name: INITIAL_SIZE, value: "3"}
            # Set it to --no-create after the first start.
            - {name: CREATE, value: ""}
            # For `kubectl exec ... raftify-cli`.
            - name: RAFTIFY_ADDRESS
              value: $(ADDRESS)
            - name: RAFTIFY_SECRET_FILE
              value: /etc/raftify/secret
          ports:
            - {name: grpc, containerPort: 7171}
            - {name: http, containerPort: 7180}
          # It passes as soon as the HTTP port is open, before the state is loaded.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 300
          # Not /readyz: a restart does not help a node without a leader.
          # Five minutes, because loading a large state can block the event loop.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
            failureThreshold: 30
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            # Time for the DNS caches to learn the new address, before the next pod stops.
            # With Parallel, many releases ignore minReadySeconds (kubernetes#119234).
            initialDelaySeconds: 30
            periodSeconds: 2
            timeoutSeconds: 2
          # No CPU limit: a throttled leader causes elections.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            # The need depends on the state and the clients; see docs/reference/performance.md.
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftify}
            # The working directory. Without this mount, only root could write to it.
            - {name: data, mountPath: /var/lib/raftify/home, subPath: home}
            - {name: tmp, mountPath: /tmp}
            - {name: secret, mountPath: /etc/raftify}
      volumes:
        - {name: tmp, emptyDir: {}}
        # 288 is mode 0440. The group is fsGroup.
        - {name: secret, secret: {secretName: raftify, defaultMode: 288}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
