apiVersion: v1
kind: ServiceAccount
metadata:
  name: showcase
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/part-of: showcase
    app.kubernetes.io/managed-by: celeriac
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: showcase-plan
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/part-of: showcase
    app.kubernetes.io/managed-by: celeriac
data:
  celeriac.toml: {{ .Files.Get "files/celeriac.toml" | toJson }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: showcase-media
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/part-of: showcase
    app.kubernetes.io/managed-by: celeriac
  annotations:
    helm.sh/resource-policy: keep # keeps the files when the Helm release is uninstalled
spec:
  accessModes: [ReadWriteMany] # the storage class must support mounting on several nodes
  resources:
    requests:
      storage: 20480Mi # [deploy.shared] media
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: showcase
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/part-of: showcase
    app.kubernetes.io/managed-by: celeriac
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: showcase
      app.kubernetes.io/managed-by: celeriac
  policyTypes: [Ingress]
  ingress:
    # Prometheus, in any namespace
    - from:
        - namespaceSelector: {}
      ports:
        - protocol: TCP
          port: 9541
    - from:
        - podSelector: {}
      ports:
        - protocol: TCP
          port: 5001
