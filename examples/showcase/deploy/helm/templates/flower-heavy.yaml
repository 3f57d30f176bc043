{{- if (index .Values.services "flower-heavy").enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: showcase-flower-heavy
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: showcase
    app.kubernetes.io/component: flower-heavy
    app.kubernetes.io/part-of: showcase
    app.kubernetes.io/managed-by: celeriac
spec:
  replicas: {{ int (index .Values.services "flower-heavy").replicas }}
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
      app.kubernetes.io/component: flower-heavy
  template:
    metadata:
      labels:
        app.kubernetes.io/name: showcase
        app.kubernetes.io/component: flower-heavy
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
              app.kubernetes.io/component: flower-heavy
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: showcase
              app.kubernetes.io/component: flower-heavy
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
          command: [celeriac, flower, heavy, --require-auth, --address, 0.0.0.0:5001]
          env:
{{ include "celeriac.environment" $ | trim | indent 12 }}
          ports:
            - name: http
              containerPort: 5001
          startupProbe:
            httpGet:
              path: {{ (index .Values.services "flower-heavy").health | quote }}
              port: http
            periodSeconds: 2
            failureThreshold: 60
            timeoutSeconds: 5
          livenessProbe:
            httpGet:
              path: {{ (index .Values.services "flower-heavy").health | quote }}
              port: http
            periodSeconds: 10
            failureThreshold: 3
            timeoutSeconds: 5
          readinessProbe:
            httpGet:
              path: {{ (index .Values.services "flower-heavy").health | quote }}
              port: http
            periodSeconds: 5
            failureThreshold: 2
            timeoutSeconds: 5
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
---
apiVersion: v1
kind: Service
metadata:
  name: showcase-flower-heavy
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: showcase
    app.kubernetes.io/component: flower-heavy
    app.kubernetes.io/part-of: showcase
    app.kubernetes.io/managed-by: celeriac
spec:
  selector:
    app.kubernetes.io/name: showcase
    app.kubernetes.io/component: flower-heavy
  ports:
    - name: http
      port: 5001
      targetPort: http
{{- end }}
