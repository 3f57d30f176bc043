{{- if (index .Values.services "recorder").enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: showcase-recorder
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: showcase
    app.kubernetes.io/component: recorder
    app.kubernetes.io/part-of: showcase
    app.kubernetes.io/managed-by: celeriac
spec:
  replicas: {{ int (index .Values.services "recorder").replicas }}
  revisionHistoryLimit: 5
  minReadySeconds: 10
  progressDeadlineSeconds: 600
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: showcase
      app.kubernetes.io/component: recorder
  template:
    metadata:
      labels:
        app.kubernetes.io/name: showcase
        app.kubernetes.io/component: recorder
        app.kubernetes.io/part-of: showcase
        app.kubernetes.io/managed-by: celeriac
      annotations:
        checksum/plan: {{ $.Files.Get "files/celeriac.toml" | sha256sum | quote }}
    spec:
      serviceAccountName: showcase
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 15 # 10s grace period, plus 5s
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: showcase
              app.kubernetes.io/component: recorder
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: showcase
              app.kubernetes.io/component: recorder
      initContainers:
        # The first pod of a version runs `python manage.py migrate --no-input`, and the others wait for it.
        - name: release
          image: {{ $.Values.image | quote }}
          command: [celeriac, release]
          env:
{{ include "celeriac.environment" $ | trim | indent 12 }}
          resources:
            requests:
              cpu: 10m
              memory: 96Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: state
              mountPath: /app/.celeriac
            - name: tmp
              mountPath: /tmp
            - name: media
              mountPath: /app/media
            - name: logs
              mountPath: /app/logs
            - name: plan
              mountPath: /app/celeriac.toml
              subPath: celeriac.toml
              readOnly: true
      containers:
        - name: celeriac
          image: {{ $.Values.image | quote }}
          command: [celeriac, recorder]
          env:
{{ include "celeriac.environment" $ | trim | indent 12 }}
          resources:
            # Idle usage. Pods without requests are the first to be evicted from a full node.
            requests:
              cpu: 10m
              memory: 96Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: state
              mountPath: /app/.celeriac
            - name: tmp
              mountPath: /tmp
            - name: media
              mountPath: /app/media
            - name: logs
              mountPath: /app/logs
            - name: plan
              mountPath: /app/celeriac.toml
              subPath: celeriac.toml
              readOnly: true
      volumes:
        - name: state
          emptyDir: {}
        - name: tmp
          emptyDir: {}
        - name: media
          persistentVolumeClaim:
            claimName: showcase-media
        - name: logs
          # logs/ is deleted with its pod. To keep its files, add it to [deploy.shared].
          emptyDir: {}
        - name: plan
          configMap:
            name: showcase-plan
{{- end }}
