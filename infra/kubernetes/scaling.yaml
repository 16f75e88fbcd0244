# The RBAC permissions that the monitor needs for autoscaling (see docs/how-to/kubernetes.md). Apply this file separately.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: monitor
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: monitor-scales
rules:
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [patch]
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: monitor-scales
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: monitor-scales
subjects:
  - kind: ServiceAccount
    name: monitor
