apiVersion: v1
kind: Pod
metadata:
  name: showcase-test
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/part-of: showcase
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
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
  containers:
    - name: celeriac
      image: {{ $.Values.image | quote }}
      env:
{{ include "celeriac.environment" $ | trim | indent 8 }}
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
      command: [celeriac, queues, --strict]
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
