# The node n1 and its disk. For another node, replace every "n1" with its id.
# See docs/operate/deployment.md.
# Each node has a StatefulSet of its own because all pods of one StatefulSet mount the same secrets,
# and a pod must not have the private key of another node.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvnode-n1
spec:
  serviceName: kvnode
  replicas: 1
  selector:
    matchLabels: {app: kvnode, node: n1}
  template:
    metadata:
      labels: {app: kvnode, node: n1}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: kvnode}
      containers:
        - name: kvnode
          image: localhost/kvnode:0.10.0
          args:
            - serve
            - --node=n1
            - --listen=0.0.0.0:7001
            - --config=/etc/kvnode/cluster.toml
            - --data=/var/lib/kvnode/node
            - --log=json
          # A node needs a whole core. Do not set a lower CPU limit; see docs/operate/capacity.md.
          resources:
            requests: {cpu: "1", memory: 1Gi}
          # /live succeeds while the node starts, rebuilds its store or waits to join, so Kubernetes
          # does not kill it however long that takes. /ready succeeds once it has caught up.
          startupProbe:
            httpGet: {path: /live, port: 8001, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: 8001, scheme: HTTPS}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /ready, port: 8001, scheme: HTTPS}
            periodSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvnode}
            - {name: settings, mountPath: /etc/kvnode, readOnly: true}
      volumes:
        - name: settings
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret: {name: kvnode}
              - secret:
                  name: kvnode-n1
                  items:
                    - {key: ca.crt, path: certs/ca.crt}
                    - {key: n1.crt, path: certs/n1.crt}
                    - {key: n1.key, path: certs/n1.key}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
