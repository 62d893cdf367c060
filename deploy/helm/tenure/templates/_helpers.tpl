{{/* The name is limited to 52 characters. Kubernetes appends a hash to it in a label, which is limited to 63. */}}
{{- define "tenure.name" -}}
{{- ternary .Release.Name (printf "%s-tenure" .Release.Name) (contains "tenure" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "tenure.selector" -}}
app.kubernetes.io/name: tenure
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "tenure.labels" -}}
{{ include "tenure.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}
