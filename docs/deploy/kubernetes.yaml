# What the nodes of a cluster share. Each node is a copy of kubernetes-node.yaml: docs/deployment.md.
apiVersion: v1
kind: Service
metadata:
  name: kvnode
spec:
  clusterIP: None # gives each pod a name: kvnode-n1-0.kvnode.default.svc
  publishNotReadyAddresses: true # nodes must reach each other to become ready
  selector: {app: kvnode}
  ports:
    - {name: kvnode, port: 7001}
    - {name: http, port: 8001}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvnode
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kvnode}
