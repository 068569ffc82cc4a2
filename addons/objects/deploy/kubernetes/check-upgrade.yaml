# Tries the image's class on a copy of the cluster's data. See addons/objects/docs/operations.md.
apiVersion: v1
kind: Pod
metadata:
  name: check-upgrade
  labels: {raftify-client: "true"}
spec:
  restartPolicy: Never
  enableServiceLinks: false
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: raftify
      image: raftify:local
      args: [sh, -c, "exec raftify-cli check-upgrade $CLASS $RAFTIFY_ADDRESS"]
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
