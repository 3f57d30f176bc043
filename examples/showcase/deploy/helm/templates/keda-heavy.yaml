{{- with index .Values.pools "heavy" }}
{{- if and $.Values.keda.enabled (include "celeriac.isScaled" .replicas | trim) }}
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: showcase-heavy
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: showcase
    app.kubernetes.io/component: heavy
    app.kubernetes.io/part-of: showcase
    app.kubernetes.io/managed-by: celeriac
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: showcase-heavy
  pollingInterval: 30 # [queues.heavy].max_wait is 5m
  cooldownPeriod: {{ int (default 300 .cooldownPeriod) }}
  minReplicaCount: {{ int .replicas.min }}
  maxReplicaCount: {{ int .replicas.max }}
  # Keep the current pods while the metric is unavailable.
  fallback:
    failureThreshold: 3
    replicas: {{ max 1 (int .replicas.min) }}
    behavior: currentReplicasIfHigher
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleUp:
          stabilizationWindowSeconds: 0
          selectPolicy: Max
          policies:
            - type: Percent
              value: 100
              periodSeconds: 15
            - type: Pods
              value: 4
              periodSeconds: 15
        scaleDown:
          stabilizationWindowSeconds: {{ min 3600 (int (default 300 .cooldownPeriod)) }}
          selectPolicy: Max
          policies:
            - type: Percent
              value: 25
              periodSeconds: 60
            - type: Pods
              value: 1
              periodSeconds: 60
  triggers:
    - type: metrics-api
      metadata:
        url: http://showcase-metrics.{{ $.Release.Namespace }}.svc:9541/scale/heavy
        valueLocation: workers
        targetValue: "1"
        activationTargetValue: "0"
      metricType: AverageValue
{{- end }}
{{- end }}
