{{- /* Whether an autoscaler sets the number of pods, because replicas is a range. */}}
{{- define "celeriac.isScaled" }}
{{- if kindIs "map" . }}{{ if ne (int .min) (int .max) }}yes{{ end }}{{ end }}
{{- end }}
{{- define "celeriac.replicas" }}
{{- if kindIs "map" . }}{{ int .min }}{{ else }}{{ int . }}{{ end }}
{{- end }}
{{- /* The environment of every container. Variables are references to the secret. */}}
{{- define "celeriac.environment" }}
{{- range .Values.variables }}
- name: {{ .name }}
  valueFrom:
    secretKeyRef:
      name: {{ $.Values.secret | quote }}
      key: {{ .name }}
      optional: {{ .optional }}
{{- end }}
{{- range $name, $value := .Values.application }}
- name: {{ $name }}
  value: {{ $value | quote }}
{{- end }}
{{- with .Values.environment }}
- name: CELERIAC_ENV
  value: {{ . | quote }}
{{- end }}
{{- end }}
