# Two workers of the image's class. See addons/objects/docs/operations.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftify-worker
spec:
  replicas: 2
  selector:
    matchLabels: {app: raftify-worker}
  template:
    metadata:
      labels: {app: raftify-worker, raftify-client: "true"}
    spec:
      # The time of --grace, and 10 s to return the remaining jobs.
      terminationGracePeriodSeconds: 70
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: raftify
          image: raftify:local
          args: [sh, -c, "exec raftify-cli work $CLASS --grace 60"]
          env:
            - {name: RAFTIFY_ADDRESS, value: "raftify:7171"}
            - {name: RAFTIFY_SECRET_FILE, value: /etc/raftify/secret}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: home, mountPath: /var/lib/raftify/home}
            - {name: tmp, mountPath: /tmp}
            - {name: secret, mountPath: /etc/raftify}
      volumes:
        - {name: home, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        - {name: secret, secret: {secretName: raftify, defaultMode: 288}}
